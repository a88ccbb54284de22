//! The responses of `/v1/operator/ca` and `/v1/operator/revocation`.

use serde::{Deserialize, Serialize};

/// The built-in CAs of a datacenter, and the progress of their rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaList {
    /// The current CA, followed by the former CAs from newest to oldest.
    #[serde(rename = "CAs")]
    pub cas: Vec<CaView>,
    /// The agents that are in the catalog, but for which the servers have not recorded a key.
    pub unrecorded_nodes: Vec<String>,
}

/// One built-in CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaView {
    /// The fingerprint of the certificate.
    pub fingerprint: String,
    /// `current`, `trusted` or `withdrawn`.
    pub status: String,
    /// When a `trusted` CA will be withdrawn, in RFC 3339 format; empty if no time is set.
    pub trusted_until: String,
    /// The nodes whose latest certificate comes from this CA.
    pub nodes: Vec<String>,
    /// The sites that may not know this CA's successor, because they have been offline since before the rotation.
    pub sites: Vec<String>,
    /// The IDs of the usable invitations that pin this former CA.
    pub invitations: Vec<String>,
}

/// The outcome of a revocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RevocationView {
    /// The list of CAs after the rotation. Set only if the revoked node was a server, because revoking a server
    /// replaces the CA.
    pub rotation: Option<CaList>,
}

/// The whole response to a revocation. Only for the agent and its commands.
#[doc(hidden)]
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RevocationDetails {
    /// The CAs.
    #[serde(flatten)]
    pub view: RevocationView,
    /// Whether the gossip key was replaced. False if gossip is not encrypted.
    pub replaced_gossip_key: bool,
    /// Whether the secret of the shared DNS token was replaced. False if there is no such token.
    #[serde(rename = "ReplacedDNSToken")]
    pub replaced_dns_token: bool,
}
