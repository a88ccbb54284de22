//! Cluster peering: independent clusters that export services to each other.
//!
//! A peer is not a federated datacenter. A peer's CA authenticates only the peer's servers, and the peer's datacenter
//! may have the same name as the local datacenter. To establish a peering, one cluster generates a [`Token`] and the
//! other cluster redeems the token. The `exported-services` config entry lists the services that a peer may query.

mod admission;
mod disconnect;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use serde::{Deserialize, Serialize};

use crate::authority::MeshCaRecords;
use crate::instances::MeshInstances;

pub use admission::{AdmissionError, PeerAdmission, PeerAdmissionRules};
pub use disconnect::DisconnectReason;

use agent_core::acl::rules::{Grant, ResourceKind, Rule};
use agent_core::acl::{DefaultPolicy as ByDefault, ResolvedToken};
use agent_core::ca::enrollment::PEER_PREFIX;
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::catalog::SERVER_SERVICE;
use agent_core::state::document::DocumentBody;
use agent_core::state::tables::{Collection, Document, DocumentOp, Index};

use crate as mesh;
use crate::Entry;

/// The error returned for any peer operation while peering is disabled.
pub const PEERING_DISABLED_MESSAGE: &str = "peering must be enabled to use this endpoint: set peering.enabled = true";

/// The kind and name of the config entry that lists the exported services.
const EXPORTED_SERVICES_ENTRY: (mesh::Kind, &str) = (mesh::Kind::ExportedServices, "default");

/// The stored fields of a peering.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Peer {
    /// The local ID of the peering, a UUID. The peering token contains this ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The peer's ID for the peering.
    #[serde(rename = "PeerID")]
    pub peer_id: String,
    /// The CA certificate of the peer's servers, as Base64 DER. Empty until the peering is established.
    pub authority: String,
    /// The name in the peer's server certificates, such as `server.dc1.consul`.
    pub server_name: String,
    /// The peer's server addresses; empty if the peer dials this cluster.
    pub addresses: Vec<String>,
    /// The peer's datacenter.
    pub datacenter: String,
    /// The trust domain of the peer's mesh; empty if the peer has no mesh.
    pub trust_domain: String,
    /// The digest of the peering token's secret, as long as the token has not been redeemed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<Digest>,
    /// User-defined metadata.
    pub meta: BTreeMap<String, String>,
}

/// A peering with its name and Raft indexes.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredPeering {
    /// The local name of the peer.
    pub name: String,
    /// The peering's stored fields, such as its IDs and the peer's CA and addresses.
    pub content: DocumentBody<Peer>,
    /// The Raft index at which the peering was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

/// The handshake message of the dialing cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHandshake {
    /// The ID that the accepting cluster assigned to the peering.
    pub to: String,
    /// The dialing cluster's ID for the peering.
    pub from: String,
    /// The token's secret; empty on a reconnection.
    pub secret: String,
    /// The CA certificate of the dialing servers, as DER.
    pub authority: Vec<u8>,
    /// The name in the dialing servers' certificates.
    pub server_name: String,
    /// The dialing cluster's description of itself.
    pub about: PeerInfo,
}

impl fmt::Debug for PeerHandshake {
    /// Formats the handshake without the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} of {:?}", self.from, self.to, self.about)
    }
}

/// A cluster's description of itself, exchanged in the handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerInfo {
    /// The datacenter.
    pub datacenter: String,
    /// The trust domain of the cluster's mesh; empty if the cluster has no mesh.
    pub trust_domain: String,
}

/// A single-use peering token, encoded as Base64 JSON.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Token {
    /// The CA certificates of the accepting servers, as PEM.
    #[serde(rename = "CA")]
    pub authorities: Vec<String>,
    /// The addresses of the accepting servers.
    pub server_addresses: Vec<String>,
    /// The name in the accepting servers' certificates, such as `server.dc1.consul`.
    pub server_name: String,
    /// The accepting cluster's ID for the peering.
    #[serde(rename = "PeerID")]
    pub peer_id: String,
    /// The secret that authorizes the first connection.
    pub establishment_secret: String,
    /// The location of the accepting cluster.
    pub remote: ClusterLocation,
    /// The peering protocol. Consul's tokens lack this field.
    pub protocol: String,
}

impl fmt::Debug for Token {
    /// Formats the token without the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "peering token (server name {}, addresses {:?}, peer ID {})",
            self.server_name, self.server_addresses, self.peer_id
        )
    }
}

/// The `Remote` field of a peering token: the datacenter of the cluster that generated the token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterLocation {
    /// The datacenter.
    pub datacenter: String,
}

/// The protocol name in generated tokens.
pub const PEERING_PROTOCOL: &str = "lictor/1";

/// Why a peering token cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is truncated or corrupted.
    #[error("the peering token is cut off or corrupted: copy the complete output of `lictor peering generate-token`")]
    Corrupted,
    /// Consul generated the token.
    #[error("the peering token was generated by Consul: lictor can only peer with other lictor clusters")]
    FromConsul,
    /// The token comes from a newer version of lictor, because it names a protocol that this version does not know.
    #[error("the peering token was generated by a newer version of lictor: upgrade this cluster first")]
    NewerVersion,
}

impl Token {
    /// Encodes the token.
    ///
    /// # Panics
    /// Never: a token always serializes.
    #[must_use]
    pub fn to_base64(&self) -> String {
        STANDARD.encode(serde_json::to_vec(self).expect("a peering token is serializable"))
    }

    /// Decodes a token, ignoring the whitespace that terminals insert.
    ///
    /// # Errors
    /// The token is malformed or uses another protocol.
    pub fn parse(text: &str) -> Result<Token, TokenError> {
        let text: String = text.chars().filter(|letter| !letter.is_whitespace()).collect();
        let bytes = STANDARD.decode(&text).or_else(|_| URL_SAFE.decode(&text)).map_err(|_| TokenError::Corrupted)?;
        let token: Token = serde_json::from_slice(&bytes).map_err(|_| TokenError::Corrupted)?;
        match () {
            () if token.peer_id.is_empty() || token.authorities.is_empty() => Err(TokenError::Corrupted),
            () if token.protocol.is_empty() => Err(TokenError::FromConsul),
            () if token.protocol != PEERING_PROTOCOL => Err(TokenError::NewerVersion),
            () => Ok(token),
        }
    }
}

/// The error for a peer name that is not a DNS label.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name:?} is not a valid peer name: use 1 to 63 lowercase letters, digits and hyphens, with no hyphen at either end"
)]
pub struct InvalidPeerName {
    name: String,
}

/// Validates a peer name, which must be a DNS label.
///
/// # Errors
/// The name is invalid.
pub fn check_peer_name(name: &str) -> Result<(), InvalidPeerName> {
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    match (1..=63).contains(&name.len()) && name.bytes().all(fits) && !name.starts_with('-') && !name.ends_with('-') {
        true => Ok(()),
        false => Err(InvalidPeerName { name: name.to_owned() }),
    }
}

impl StoredPeering {
    fn of(document: &Arc<Document>) -> Option<StoredPeering> {
        let name = document.id.strip_prefix(PEER_PREFIX)?.to_owned();
        let Document { create_index, modify_index, .. } = **document;
        Some(StoredPeering { name, content: DocumentBody::parse(&document.text).ok()?, create_index, modify_index })
    }
}

/// Returns the check-and-set operation that stores a peering. An `index` of zero creates the peering.
///
/// # Panics
/// Never: the content serializes to a JSON object.
#[must_use]
pub fn put_peering_op(name: &str, content: &DocumentBody<Peer>, index: Index) -> DocumentOp {
    let text = content.to_json().expect("a struct serializes to a JSON object");
    let document = Document::new(Collection::Authority, &format!("{PEER_PREFIX}{name}"), text);
    DocumentOp::Put { document: Box::new(document), cas: Some(index) }
}

/// Returns the operation that deletes a peering.
#[must_use]
pub fn delete_peering_op(name: &str) -> DocumentOp {
    DocumentOp::Delete { collection: Collection::Authority, id: format!("{PEER_PREFIX}{name}"), cas: None }
}

/// Reads the peerings and their exports from the [`State`].
pub trait PeeringRecords {
    /// Lists the peerings, sorted by name.
    fn peers(&self) -> Vec<StoredPeering>;

    /// Looks up a peering by name.
    fn peer(&self, name: &str) -> Option<StoredPeering>;

    /// The peer whose mesh has this trust domain. The local trust domain never belongs to a peer.
    fn peer_by_trust_domain(&self, trust_domain: &str) -> Option<StoredPeering>;

    /// Returns the index of the last change to the `exported-services` entry.
    fn last_export_change_index(&self) -> Index;

    /// The registered services that are exported to a peer.
    fn services_exported_to(&self, peer: &str) -> BTreeSet<String>;

    /// Maps each exported service name to the peers that consume the service. `*` expands to the registered services.
    fn consumers_by_exported_service(&self) -> BTreeMap<String, BTreeSet<String>>;

    /// Whether a service is exported to a peer.
    fn is_exported_to(&self, peer: &str, service: &str) -> bool;

    /// A peer's permissions: read access to the exported services, their proxies and their nodes.
    fn peer_permissions(&self, peer: &str) -> ResolvedToken;
}

impl PeeringRecords for State {
    fn peers(&self) -> Vec<StoredPeering> {
        let documents = self.documents_with_id_prefix(Collection::Authority, PEER_PREFIX);
        documents.filter_map(|(_, document)| StoredPeering::of(document)).collect()
    }

    fn peer(&self, name: &str) -> Option<StoredPeering> {
        StoredPeering::of(
            &self.document(Collection::Authority, &format!("{PEER_PREFIX}{}", name.to_lowercase())).value?,
        )
    }

    fn peer_by_trust_domain(&self, trust_domain: &str) -> Option<StoredPeering> {
        let is_ours = self
            .stored_mesh_ca()
            .is_some_and(|ours| ours.content.known.trust_domain.eq_ignore_ascii_case(trust_domain));
        let found =
            self.peers().into_iter().find(|peer| peer.content.known.trust_domain.eq_ignore_ascii_case(trust_domain));
        found.filter(|_| !is_ours && !trust_domain.is_empty())
    }

    fn last_export_change_index(&self) -> Index {
        self.document(Collection::ConfigEntry, &Entry::id(EXPORTED_SERVICES_ENTRY.0, EXPORTED_SERVICES_ENTRY.1)).index
    }

    fn services_exported_to(&self, peer: &str) -> BTreeSet<String> {
        let written = configured_export_names(self, peer);
        let all = self.service_list(&BTreeMap::new()).value;
        let is_exported = |name: &&String| {
            let is_it = |written: &String| written.eq_ignore_ascii_case(name);
            written.iter().any(is_it) || written.contains("*") && !name.eq_ignore_ascii_case(SERVER_SERVICE)
        };
        all.keys().filter(is_exported).cloned().collect()
    }

    fn consumers_by_exported_service(&self) -> BTreeMap<String, BTreeSet<String>> {
        let entry = Entry::find(self, EXPORTED_SERVICES_ENTRY.0, EXPORTED_SERVICES_ENTRY.1);
        let services = entry.iter().flat_map(|entry| entry.list_field("Services"));
        let consumers = services.filter_map(|service| service["Consumers"].as_array()).flatten();
        let peers: BTreeSet<&str> = consumers.filter_map(|consumer| consumer["Peer"].as_str()).collect();
        let mut exports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for peer in peers {
            let mut names = configured_export_names(self, peer);
            if names.remove("*") {
                names.extend(self.services_exported_to(peer));
            }
            for name in names {
                exports.entry(name).or_default().insert(peer.to_owned());
            }
        }
        exports
    }

    fn is_exported_to(&self, peer: &str, service: &str) -> bool {
        let is_it = |written: &String| {
            written == "*" && !service.eq_ignore_ascii_case(SERVER_SERVICE) || written.eq_ignore_ascii_case(service)
        };
        configured_export_names(self, peer).iter().any(is_it)
    }

    fn peer_permissions(&self, peer: &str) -> ResolvedToken {
        let mut rules = vec![Rule::for_all_names(ResourceKind::Node, Grant::Read)];
        let mut see = |name: &str| rules.push(Rule::exact(ResourceKind::Service, name, Grant::Read));
        for name in self.services_exported_to(peer) {
            see(&name);
            self.mesh_instances(&name).iter().for_each(|speaker| see(&speaker.service.name));
        }
        ResolvedToken::new(rules, ByDefault::Deny, "")
    }
}

/// Returns the service names that the config entry exports to a peer, without expanding `*`.
fn configured_export_names(state: &State, peer: &str) -> BTreeSet<String> {
    let entry = Entry::find(state, EXPORTED_SERVICES_ENTRY.0, EXPORTED_SERVICES_ENTRY.1);
    let services = entry.iter().flat_map(|entry| entry.list_field("Services"));
    let services = services.filter(|service| matches!(service["Namespace"].as_str(), None | Some("default" | "*")));
    let is_for = |service: &&serde_json::Value| {
        let consumers = service["Consumers"].as_array().into_iter().flatten();
        consumers.into_iter().any(|one| one["Peer"].as_str().is_some_and(|named| named.eq_ignore_ascii_case(peer)))
    };
    services.filter(is_for).filter_map(|service| service["Name"].as_str().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use agent_core::state::command::Register;
    use agent_core::state::tables::{Node, Service};
    use agent_core::state::{Command, Proposal, apply};
    use serde_json::json;

    use super::*;

    fn write(state: &mut State, command: Command) {
        let index = state.index + 1;
        apply(state, index, &Proposal { id: index.into(), now_ms: 1, command });
    }

    fn export_services(state: &mut State, services: serde_json::Value) {
        let entry = Entry::decode(&json!({"Kind": "exported-services", "Services": services})).expect("it is one");
        write(state, Command::Documents(vec![entry.put_op(None)]));
    }

    #[test]
    fn a_peer_can_read_only_the_services_exported_to_it() {
        let mut state = State::default();
        for name in ["consul", "Web", "db"] {
            let node = Node { name: "n1".to_owned(), ..Node::default() };
            let service =
                Service { id: name.to_owned(), name: name.to_owned(), node: "n1".to_owned(), ..Service::default() };
            write(
                &mut state,
                Command::Register(Box::new(Register { node, service: Some(service), ..Register::default() })),
            );
        }
        assert_eq!(state.services_exported_to("east"), BTreeSet::new());
        let to = |peer: &str| json!([{"Peer": peer}]);
        export_services(
            &mut state,
            json!([{"Name": "web", "Consumers": to("east")}, {"Name": "*", "Consumers": to("west")}]),
        );
        let names = |peer: &str| state.services_exported_to(peer).into_iter().collect::<Vec<_>>();
        assert_eq!([names("east"), names("west"), names("north")], [vec!["Web"], vec!["Web", "db"], vec![]]);
        let may = |peer: &str, service: &str| {
            let rights = state.peer_permissions(peer).rights;
            let allows = |access| rights.allows(access, agent_core::acl::Resource::Service(service));
            [allows(agent_core::acl::Access::Read), allows(agent_core::acl::Access::Write)]
        };
        assert_eq!(
            [may("east", "Web"), may("east", "db"), may("west", "consul")],
            [[true, false], [false; 2], [false; 2]]
        );
        assert_eq!(
            [
                state.is_exported_to("west", "new"),
                state.is_exported_to("west", "consul"),
                state.is_exported_to("east", "WEB")
            ],
            [true, false, true]
        );
        assert!(state.last_export_change_index() > 3);
        assert!(!state.is_exported_to("west", "Consul"));
        export_services(&mut state, json!([{"Name": "db", "Namespace": "team", "Consumers": to("east")}]));
        assert!(!state.is_exported_to("east", "db"), "that is the db of another namespace");
    }

    #[test]
    fn a_peer_is_found_by_its_trust_domain() {
        let mut state = State::default();
        let peer = Peer { trust_domain: "a.consul".to_owned(), ..Peer::default() };
        write(&mut state, Command::Documents(vec![put_peering_op("east", &DocumentBody::new(peer), 0)]));
        assert_eq!(state.peer_by_trust_domain("A.consul").map(|peer| peer.name), Some("east".to_owned()));
        assert_eq!(
            (state.peer_by_trust_domain(""), state.peer("EAST").is_some(), state.datacenter_cas().len()),
            (None, true, 0)
        );
        write(&mut state, Command::Documents(vec![delete_peering_op("east")]));
        assert_eq!(state.peers(), []);
    }

    #[test]
    fn token_parsing_ignores_whitespace_and_rejects_invalid_tokens() {
        let token = Token {
            authorities: vec!["pem".to_owned()],
            peer_id: "1".to_owned(),
            protocol: PEERING_PROTOCOL.to_owned(),
            ..Token::default()
        };
        let text = token.to_base64();
        let (first, second) = text.split_at(40);
        assert_eq!(Token::parse(&format!("{first}\r\n  {second}\n")), Ok(token.clone()));
        assert!(Token::parse(first).expect_err("half of it is gone").to_string().contains("cut off"));
        let of = |protocol: &str| Token::parse(&Token { protocol: protocol.to_owned(), ..token.clone() }.to_base64());
        assert!(of("").expect_err("it is Consul's").to_string().contains("Consul"));
        assert!(of("lictor/2").expect_err("it is later").to_string().contains("newer"));
    }

    #[test]
    fn peer_names_must_be_dns_labels() {
        assert_eq!(check_peer_name("cluster-02"), Ok(()));
        for name in ["", "-a", "a-", "a.b", "A", "ü", &"a".repeat(64)] {
            assert!(check_peer_name(name).is_err(), "{name}");
        }
    }
}
