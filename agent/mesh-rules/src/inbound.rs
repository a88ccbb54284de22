//! Everything that a proxy needs to authorize the callers of one service without contacting a server.
//!
//! An [`InboundPolicy`] is the part of the state that a proxy needs. [`InboundRules`] is compiled from it, and makes
//! the same decisions as [`ConnectionPolicy::authorize`], which reads the whole state. An `InboundPolicy` contains
//! config entries as they are stored, so each proxy interprets them according to its own software version.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::sites::policy::sites_barred_from_service;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Index};
use agent_core::watch::Topic;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Kind;
use super::access::{ConnectionAccess, ServiceIntentions};
use super::authority::SpiffeId;
use super::authorization::ConnectionPolicy;
use super::entry::Entry;
use super::intention::Decision;
use super::jwt_provider::RemoteJwks;
use crate::peering::{PEERING_DISABLED_MESSAGE, PeeringRecords};

/// The document collections that store intentions, peerings, the local trust domain and sites.
const INBOUND_POLICY_COLLECTIONS: [Collection; 4] =
    [Collection::ConfigEntry, Collection::Authority, Collection::MeshAuthority, Collection::Site];

/// The part of the state that is needed to authorize the callers of one service. The default value denies every caller.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InboundPolicy {
    /// Whether a caller that matches no intention is allowed.
    pub default_allow: bool,
    /// The reason to report for the `default_allow` decision.
    pub default_reason: String,
    /// Whether peering is disabled (`peering.enabled = false`).
    pub peering_disabled: bool,
    /// The peers, by trust domain in lowercase.
    pub peers: BTreeMap<String, PeerAccess>,
    /// The sites that must not reach the service. A site is listed if it was removed, or if the hub's site policies do
    /// not grant it access. See `fleet::policy`.
    pub forbidden_sites: BTreeSet<String>,
    /// The number of sites, if this datacenter is a hub. A query for this policy reads every site's record, so a proxy
    /// pauses between queries, in proportion to this number.
    pub site_count: u32,
    /// The config entries that the intentions of the service depend on.
    pub entries: Vec<InboundPolicyEntry>,
}

/// A peer, and whether the service is exported to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PeerAccess {
    /// The name of the peer.
    pub name: String,
    /// Whether the service is exported to the peer.
    pub exported: bool,
}

/// A config entry that is included in an `InboundPolicy`, with its fields as they are stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InboundPolicyEntry {
    kind: String,
    name: String,
    fields: Map<String, Value>,
}

impl InboundPolicy {
    /// Builds the inbound policy of `service` from `state`.
    #[must_use]
    pub fn from_state(state: &State, settings: &ConnectionPolicy, service: &str) -> InboundPolicy {
        let entries = RefCell::new(BTreeMap::new());
        let find = |kind: Kind, name: &str| {
            let entry = Entry::find(state, kind, name)?;
            let copy =
                InboundPolicyEntry { kind: kind.to_string(), name: entry.name.clone(), fields: entry.members.clone() };
            entries.borrow_mut().insert(Entry::id(kind, name), copy);
            Some(entry)
        };
        // `find` adds each config entry that it looks up to `entries`. Compile the intentions only for that side
        // effect, to learn which entries they depend on.
        let _ = ServiceIntentions::compile(&find, service);
        let peers = state.peers().into_iter().filter_map(|peer| {
            let trust_domain = peer.content.known.trust_domain.to_ascii_lowercase();
            let name = state.peer_by_trust_domain(&trust_domain)?.name;
            Some((trust_domain, PeerAccess { exported: state.is_exported_to(&name, service), name }))
        });
        let Decision { allowed, reason } = settings.default_decision();
        InboundPolicy {
            default_allow: allowed,
            default_reason: reason,
            peering_disabled: settings.peering_disabled,
            peers: peers.collect(),
            forbidden_sites: sites_barred_from_service(state, service),
            site_count: u32::try_from(state.site_documents().count()).unwrap_or(u32::MAX),
            entries: entries.into_inner().into_values().collect(),
        }
    }

    /// The index of the last change that may affect a policy.
    #[must_use]
    pub fn last_change_index(state: &State) -> Index {
        INBOUND_POLICY_COLLECTIONS
            .iter()
            .map(|collection| state.last_document_change_index(*collection))
            .max()
            .unwrap_or(0)
            .max(1)
    }

    /// Returns the topics that are notified when a policy may have changed.
    #[must_use]
    pub fn topics() -> Vec<Topic> {
        INBOUND_POLICY_COLLECTIONS.into_iter().map(Topic::documents).collect()
    }
}

/// A compiled [`InboundPolicy`].
pub struct InboundRules {
    /// The remote JWT key sets that the proxy must fetch.
    pub remote_jwks: Arc<[RemoteJwks]>,
    service: String,
    default: Decision,
    peering_disabled: bool,
    peers: BTreeMap<String, PeerAccess>,
    forbidden_sites: BTreeSet<String>,
    intentions: ServiceIntentions,
}

impl InboundRules {
    /// Compiles the policy of a service.
    #[must_use]
    pub fn new(policy: &InboundPolicy, service: &str) -> InboundRules {
        let find = |kind: Kind, name: &str| {
            let mut of_kind = policy.entries.iter().filter(|one| one.kind == kind.name());
            let found = of_kind.find(|one| Entry::id(kind, &one.name) == Entry::id(kind, name))?;
            Some(Entry { members: found.fields.clone(), ..Entry::new(kind, &found.name) })
        };
        let intentions = ServiceIntentions::compile(&find, service);
        InboundRules {
            remote_jwks: intentions.remote_jwks().into(),
            service: service.to_owned(),
            default: Decision { allowed: policy.default_allow, reason: policy.default_reason.clone() },
            peering_disabled: policy.peering_disabled,
            peers: policy.peers.clone(),
            forbidden_sites: policy.forbidden_sites.clone(),
            intentions,
        }
    }

    /// Authorizes a caller's connection. If the caller's certificate was verified with the root certificates of a peer
    /// cluster, `verified_peer` is that peer's name. Otherwise it is empty.
    #[must_use]
    pub fn authorize_connection(&self, client: &SpiffeId, verified_peer: &str) -> ConnectionAccess {
        let service = &self.service;
        let datacenter = &client.datacenter;
        let peer = self.peers.get(&client.trust_domain.to_ascii_lowercase());
        let name = peer.map_or("", |peer| &peer.name);
        match peer {
            // The caller has a certificate from `verified_peer`, but this policy does not list the caller's trust
            // domain for that peer. This happens after the peering has been deleted. Deny the caller, or it would be
            // mistaken for a local service of the same name.
            _ if !verified_peer.is_empty() && name != verified_peer => {
                ConnectionAccess::Deny(format!("the peering with {verified_peer} was deleted"))
            }
            Some(_) if self.peering_disabled => ConnectionAccess::Deny(PEERING_DISABLED_MESSAGE.to_owned()),
            Some(peer) if !peer.exported => ConnectionAccess::Deny(format!("{service} is not exported to peer {name}")),
            None if self.forbidden_sites.contains(&datacenter.to_ascii_lowercase()) => ConnectionAccess::Deny(format!(
                "no site policy grants datacenter {datacenter} access to service {service}"
            )),
            _ => self.intentions.authorize_connection(&client.service, name, &self.default),
        }
    }
}

#[cfg(test)]
mod tests {
    use agent_core::acl::DefaultPolicy;
    use agent_core::state::document::DocumentBody;
    use agent_core::state::{Command, Proposal, apply};
    use serde_json::json;

    use super::*;
    use crate::authorization::Connection;
    use crate::peering::{Peer, put_peering_op};

    #[test]
    fn a_proxy_makes_the_same_authorization_decisions_as_the_servers() {
        let east = Peer { trust_domain: "east.consul".to_owned(), ..Peer::default() };
        let sources = json!([{"Name": "web", "Action": "allow"}, {"Name": "api", "Peer": "east", "Action": "allow"}]);
        let entries = [
            json!({"Kind": "exported-services", "Services": {"Name": "db", "Consumers": {"Peer": "east"}}}),
            json!({"Kind": "service-intentions", "Name": "DB", "Sources": sources}),
            json!({"Kind": "service-intentions", "Name": "*", "Sources": {"Name": "api", "Action": "deny"}}),
        ];
        let mut ops = vec![put_peering_op("east", &DocumentBody::new(east), 0)];
        ops.extend(entries.map(|entry| Entry::decode(&entry).unwrap().put_op(None)));
        let mut state = State::default();
        apply(&mut state, 1, &Proposal { id: 1, now_ms: 1, command: Command::Documents(ops) });

        let open = ConnectionPolicy::default();
        let closed = ConnectionPolicy { acl_default: Some(DefaultPolicy::Deny), ..open };
        let callers = [("local", ""), ("east", "east"), ("EAST", ""), ("west", "west"), ("west", "east")];
        for settings in [open, closed, ConnectionPolicy { peering_disabled: true, ..open }] {
            for (target, source) in [("db", "web"), ("db", "api"), ("db", "other"), ("log", "web"), ("log", "api")] {
                let policy =
                    serde_json::from_value(json!(InboundPolicy::from_state(&state, &settings, target))).unwrap();
                for (domain, peer) in callers {
                    let client =
                        &SpiffeId::parse(&format!("spiffe://{domain}.consul/ns/default/dc/dc1/svc/{source}")).unwrap();
                    let is_allowed = matches!(
                        InboundRules::new(&policy, target).authorize_connection(client, peer),
                        ConnectionAccess::Allow
                    );
                    let expected = settings.authorize(&state, Connection { target, client, peer });
                    assert_eq!(is_allowed, expected.allowed, "{client:?} to {target}: {}", expected.reason);
                }
            }
        }
    }
}
