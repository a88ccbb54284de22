# Access control, encrypted gossip and TLS: the secrets must be there first.
global:
  gossipEncryption: { secretName: lictor-gossip, secretKey: key }
  tls: { enabled: true, caCert: { secretName: lictor-ca } }
  acls:
    manageSystemACLs: true
    bootstrapToken: { secretName: lictor-token, secretKey: token }
    dnsToken: { secretName: lictor-dns-token, secretKey: token }
server:
  serverCert: { secretName: lictor-server }
client:
  clientCert: { secretName: lictor-client }
  agentToken: { secretName: lictor-agent-token, secretKey: token }
ui:
  ingress: { enabled: true, hosts: [{ host: lictor.example.com }] }
