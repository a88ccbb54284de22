//! Issues and renews agent certificates from the datacenter's built-in CA.
//!
//! | Module | Job |
//! |---|---|
//! | `joining` | Redeems a new agent's invitation |
//! | `renewal` | Renews a client agent's certificate |
//! | `site_client` | Joins a site as a client agent, with the hub's invitation |
//! | `reenrollment` | Gets a client agent a certificate from the CA of its new servers |
//! | `certificate_file` | Stores certificates |
//! | `creation` | Creates the CA on first use |
//! | `first_server` | Forms a cluster with the CA that `lictor init` generated |
//! | `server_certificate` | Issues and renews a server's own certificate |
//! | `policy` | Rejects revoked certificates and withdrawn CAs on a server |
//! | `rotation` | Replaces the CA, and revokes nodes |
//! | `gossip_key` | Replaces the gossip key after a revocation |
//! | `expulsion` | Keeps revoked nodes out of a server's gossip pool |
//! | `wan_port` | Creates the CA once the WAN port is needed |
//!
//! Any server can handle the certificate requests of other agents. The handler is in `agent_endpoints::enrollment`.
//!
//! The rules are in [`agent_core::ca::enrollment`]. Requests and responses are JSON, so that fields can be added.

pub mod certificate_file;
pub mod creation;
pub mod expulsion;
pub mod first_server;
pub mod gossip_key;
pub mod joining;
pub mod policy;
pub mod reenrollment;
pub mod renewal;
pub mod rotation;
pub mod server_certificate;
pub mod site_client;
mod timer;
pub mod wan_port;

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::ca::enrollment::AlternativeNames;
use agent_core::ca::identity::Principal;
use agent_core::ca::renewal::BACKDATING_MS;
use agent_core::state::tables::UnixMs;
use agent_tls::issue::{CertificateNames, Validity};
use serde::{Deserialize, Serialize};

pub use timer::RenewalTimer;

/// A request for a certificate. It has no `Debug`, because it contains secrets.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EnrollRequest {
    /// The agent's node name.
    pub node: String,
    /// Whether the agent is a server.
    pub server: bool,
    /// The agent's public key, as base64-encoded DER.
    pub public_key: String,
    /// The agent's invitation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<InvitationCredential>,
    /// The agent's current certificate, for a renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<RenewalCredential>,
    /// The agent token, for `auto_encrypt`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// The names for a second certificate, if the agent requests one for HTTPS. Both certificates use the same key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub https: Option<AlternativeNames>,
    /// The primary gossip key of an `auto_encrypt` client that cannot gossip. If a revocation has replaced that key, the
    /// response has the current keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_gossip_key: Option<String>,
}

/// A credential based on an invitation.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InvitationCredential {
    /// The invitation ID.
    pub id: u64,
    /// The secret from the invitation text.
    pub secret: [u8; 16],
}

impl std::fmt::Debug for InvitationCredential {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:x}", self.id)
    }
}

/// A credential based on a previously issued certificate.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RenewalCredential {
    /// The certificate as PEM. It may have expired.
    pub certificate: String,
    /// The base64-encoded signature of the new public key, made with the private key of `certificate`.
    pub signature: String,
    /// Always true. Without it, a server of version 0.11 signs with the CA of `certificate` instead of its successor.
    pub accepts_new_ca: bool,
}

/// The response to a certificate request.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EnrollResponse {
    /// The issued certificate.
    pub certificate: String,
    /// The signing CA, which all agents trust.
    pub authority: String,
    /// The gossip keys, primary key first; empty if gossip is not encrypted.
    #[serde(default)]
    pub gossip_keys: Vec<String>,
    /// The HTTPS certificate and its chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub https_chain: Option<String>,
    /// At a site, the fingerprint of each hub's CA, by hub name.
    #[serde(rename = "HubCAs", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hub_cas: BTreeMap<String, String>,
}

/// Returns the names in an agent's certificate.
pub fn agent_certificate_names(node: &str, is_server: bool, datacenter: &str, domain: &str) -> CertificateNames {
    let (role, who) = match is_server {
        true => ("server", Principal::Server { datacenter: datacenter.to_owned(), node: Some(node.to_owned()) }),
        false => ("client", Principal::Client { datacenter: datacenter.to_owned(), node: Some(node.to_owned()) }),
    };
    let common_name = format!("{role}.{datacenter}.{domain}");
    CertificateNames {
        dns_names: vec![common_name.clone(), "localhost".to_owned()],
        addresses: vec![[127, 0, 0, 1].into()],
        uris: who.uri(domain).into_iter().collect(),
        common_name,
    }
}

/// Returns the validity period of a certificate issued now.
pub fn validity_from_now(now_ms: UnixMs, lifetime: Duration) -> Validity {
    let lifetime_ms = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
    Validity { from_ms: now_ms.saturating_sub(BACKDATING_MS), until_ms: now_ms.saturating_add(lifetime_ms) }
}
