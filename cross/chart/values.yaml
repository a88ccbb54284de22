# The names are those of Consul's chart where it has the same setting.
global:
  # What every object's name begins with; otherwise that of the release.
  name: ""
  datacenter: dc1
  # The domain of DNS.
  domain: consul
  # Image and tag; the tag is that of the chart where it is missing.
  image: lictor
  imagePullSecrets: []
  logLevel: info
  # The key that gossip is encrypted with (`lictor keygen`), from a secret.
  gossipEncryption: { secretName: "", secretKey: "" }
  tls:
    # HTTPS on port 8501, and certificates between agents.
    enabled: false
    # The certificate authority, from a secret. Every agent is verified by it.
    caCert: { secretName: "", secretKey: tls.crt }
    # No HTTP besides.
    httpsOnly: true
  acls:
    # Everything is denied that no token allows.
    manageSystemACLs: false
    # The first token, which may do everything, from a secret: a UUID.
    bootstrapToken: { secretName: "", secretKey: "" }
    # The token for DNS queries, from a secret: a UUID. Without it, DNS finds no services. After the installation, run
    # `lictor acl token create -templated-policy=builtin/dns -secret=UUID`.
    dnsToken: { secretName: "", secretKey: "" }

server:
  replicas: 3
  storage: 10Gi
  # The cluster's default where it is empty.
  storageClass: ""
  # A secret with tls.crt and tls.key, where TLS is enabled.
  serverCert: { secretName: "" }
  # Further configuration, in JSON or HCL.
  extraConfig: "{}"
  # The agent itself stays 32 MiB below the memory limit.
  resources: { requests: { cpu: 50m, memory: 64Mi }, limits: { memory: 256Mi } }
  disruptionBudget: { enabled: true, maxUnavailable: 1 }
  annotations: {}
  nodeSelector: {}
  tolerations: []
  # Otherwise servers prefer nodes of their own.
  affinity: {}

client:
  # An agent on every node, which pods reach at their node's address.
  enabled: true
  # A secret with tls.crt and tls.key, where TLS is enabled.
  clientCert: { secretName: "" }
  # Where ACLs are managed: a token that may write nodes and read services, from a secret. Pods wait until it is there.
  agentToken: { secretName: "", secretKey: "" }
  # A directory on each node, such as /var/lib/lictor-client, in which the agent keeps the services that pods register.
  # Without it, those services are lost whenever the agent's pod is replaced, as in most upgrades.
  dataDirectoryHostPath: ""
  extraConfig: "{}"
  resources: { requests: { cpu: 10m, memory: 24Mi }, limits: { memory: 48Mi } }
  annotations: {}
  nodeSelector: {}
  tolerations: []

dns:
  # A service that the cluster's DNS can forward the domain to.
  enabled: true
  type: ClusterIP
  clusterIP: ""

ui:
  enabled: true
  service: { enabled: true, type: ClusterIP, annotations: {} }
  ingress:
    enabled: false
    ingressClassName: ""
    annotations: {}
    hosts: []
    tls: []
