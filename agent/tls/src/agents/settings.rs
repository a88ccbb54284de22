//! The configuration of TLS between agents, and of the limits of port 8300.

use std::time::Duration;

use agent_core::ca::enrollment::AlternativeNames;

use crate::Protocols;

/// TLS between agents as configured. Empty texts mean absent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentTlsSettings {
    /// The file with this agent's certificate, and those that lead from it to an authority.
    pub cert_file: String,
    /// The file with its key.
    pub key_file: String,
    /// A file with the authorities of all agents.
    pub ca_file: String,
    /// A folder of such files.
    pub ca_path: String,
    /// Whether others must have a certificate of these authorities.
    pub verify_incoming: bool,
    /// Whether servers are asked over TLS.
    pub verify_outgoing: bool,
    /// Whether a server's certificate must name it as one, such as `server.dc1.consul`: otherwise any certificate of these
    /// authorities is a server's.
    pub verify_server_name: bool,
    /// The allowed versions and cipher suites.
    pub protocols: Protocols,
    /// Limits on incoming connections.
    pub limits: RpcLimits,
    /// Whether health checks use these CAs and this certificate (`enable_agent_tls_for_checks`).
    pub for_checks: bool,
    /// The name that those checks expect unless they set `tls_server_name` (`server_name`).
    pub check_server_name: String,
    /// `auto_encrypt.dns_san` and `auto_encrypt.ip_san`.
    pub alternative_names: AlternativeNames,
    /// Whether this agent is a server, which can make a certificate for itself.
    pub is_server: bool,
    /// Whether this server issues client certificates without an invitation (`auto_encrypt.allow_tls`).
    pub gives_certificates: bool,
    /// Whether this client asks the servers that it trusts for one.
    pub asks_for_certificate: bool,
    /// The data centre, which certificates name.
    pub datacenter: String,
    /// What names in certificates end in.
    pub domain: String,
}

impl AgentTlsSettings {
    /// The name that every server of the data centre proves.
    pub fn server_name(&self) -> String {
        format!("server.{}.{}", self.datacenter, self.domain)
    }

    /// Whether anything is to be proven.
    pub fn verifies(&self) -> bool {
        self.verify_incoming || self.verify_outgoing || self.verify_server_name
    }

    /// Whether a server with these settings cannot work without the built-in CA.
    pub fn needs_built_in_ca(&self) -> bool {
        self.gives_certificates || self.relies_on_built_in_ca()
    }

    /// Whether connections are verified, and only the built-in CA can supply the certificate.
    pub fn relies_on_built_in_ca(&self) -> bool {
        self.verifies() && !self.has_files()
    }

    /// Whether any certificate, key or CA comes from a file.
    pub fn has_files(&self) -> bool {
        [&self.cert_file, &self.key_file, &self.ca_file, &self.ca_path].iter().any(|name| !name.is_empty())
    }
}

/// Limits on incoming RPC connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RpcLimits {
    /// The time for the TLS handshake and the first request (`limits.rpc_handshake_timeout`).
    pub handshake_timeout: Duration,
    /// Open connections per IP address (`limits.rpc_max_conns_per_client`).
    pub connections_per_client_max: usize,
}

impl Default for RpcLimits {
    fn default() -> Self {
        RpcLimits { handshake_timeout: Duration::from_secs(5), connections_per_client_max: usize::MAX }
    }
}
