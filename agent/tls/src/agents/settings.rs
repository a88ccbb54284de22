//! The settings for TLS between agents, and the limits on incoming connections to the RPC port (8300).

use std::time::Duration;

use agent_core::ca::enrollment::AlternativeNames;

use crate::Protocols;

/// The settings for TLS between agents. An empty string means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentTlsSettings {
    /// The file with this agent's certificate and any intermediates.
    pub cert_file: String,
    /// The file with the private key.
    pub key_file: String,
    /// A file with the CA certificates for all agents.
    pub ca_file: String,
    /// A directory of CA certificate files.
    pub ca_path: String,
    /// Whether incoming connections must present a certificate from a trusted CA.
    pub verify_incoming: bool,
    /// Whether connections to servers must use TLS.
    pub verify_outgoing: bool,
    /// Whether a server's certificate must contain a server name such as `server.dc1.consul`. If false, any certificate
    /// from a trusted CA can identify a server.
    pub verify_server_name: bool,
    /// The allowed versions and cipher suites.
    pub protocols: Protocols,
    /// Limits on incoming connections.
    pub limits: RpcLimits,
    /// Whether health checks also use the agent's CAs and certificate (`enable_agent_tls_for_checks`).
    pub for_checks: bool,
    /// The server name that health checks expect unless they set `tls_server_name`. Comes from the `server_name`
    /// setting.
    pub check_server_name: String,
    /// The subject alternative names from `auto_encrypt.dns_san` and `auto_encrypt.ip_san`.
    pub alternative_names: AlternativeNames,
    /// Whether this agent is a server, which can issue its own certificate.
    pub is_server: bool,
    /// Whether this server issues certificates to client agents that have no invitation (`auto_encrypt.allow_tls`).
    pub gives_certificates: bool,
    /// Whether this client agent requests a certificate from the servers that it trusts.
    pub asks_for_certificate: bool,
    /// The datacenter name used in certificates.
    pub datacenter: String,
    /// The domain suffix of names in certificates.
    pub domain: String,
}

impl AgentTlsSettings {
    /// Returns the server name, such as `server.dc1.consul`, that the certificates of all servers in the datacenter
    /// share.
    pub fn server_name(&self) -> String {
        format!("server.{}.{}", self.datacenter, self.domain)
    }

    /// Whether any `verify_*` setting is enabled.
    pub fn has_any_verify_setting(&self) -> bool {
        self.verify_incoming || self.verify_outgoing || self.verify_server_name
    }

    /// Whether a server with these settings cannot work without the built-in CA.
    pub fn needs_built_in_ca(&self) -> bool {
        self.gives_certificates || self.has_verify_setting_without_files()
    }

    /// Whether a `verify_*` setting is enabled but no TLS files are configured, so that only the built-in CA can supply
    /// the certificate.
    pub fn has_verify_setting_without_files(&self) -> bool {
        self.has_any_verify_setting() && !self.uses_tls_files()
    }

    /// Whether any certificate, key or CA comes from a file.
    pub fn uses_tls_files(&self) -> bool {
        [&self.cert_file, &self.key_file, &self.ca_file, &self.ca_path].iter().any(|name| !name.is_empty())
    }
}

/// Limits on incoming RPC connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RpcLimits {
    /// The timeout for the TLS handshake and the first request (`limits.rpc_handshake_timeout`).
    pub handshake_timeout: Duration,
    /// The extra time for a caller that has begun TLS. On a slow link, one lost packet costs more than the default
    /// timeout. Zero if the timeout is configured.
    pub tls_allowance: Duration,
    /// The maximum number of open connections per IP address (`limits.rpc_max_conns_per_client`).
    pub connections_per_client_max: usize,
}

impl RpcLimits {
    /// The handshake timeout of a caller that has begun TLS.
    pub fn tls_timeout(self) -> Duration {
        self.handshake_timeout.saturating_add(self.tls_allowance)
    }
}

impl Default for RpcLimits {
    fn default() -> Self {
        RpcLimits {
            handshake_timeout: Duration::from_secs(5),
            tls_allowance: Duration::from_secs(25),
            connections_per_client_max: usize::MAX,
        }
    }
}
