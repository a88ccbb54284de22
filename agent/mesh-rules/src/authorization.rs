//! Authorizes an inbound mesh connection by peering, exports, intentions and the default policy, in that order.

use agent_core::acl::DefaultPolicy;
use agent_core::state::State;

use super::authority::SpiffeId;
use super::intention::{Decision, authorize_l4_connection};
use super::namespaced::NamespacedName;
use crate::peering::{PEERING_DISABLED_MESSAGE, PeeringRecords};

/// A connection whose client certificate has been verified.
#[derive(Clone, Copy, Debug)]
pub struct Connection<'a> {
    /// The destination service.
    pub target: &'a str,
    /// The identity in the client certificate.
    pub client: &'a SpiffeId,
    /// The name of the client's peer cluster, if the client certificate was verified with that peer's root
    /// certificates. Otherwise empty.
    pub peer: &'a str,
}

/// The agent's settings that affect authorization.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionPolicy {
    /// `default_intention_policy`, if it is set.
    pub intention_default: Option<DefaultPolicy>,
    /// `acl.default_policy`, if ACLs are enabled.
    pub acl_default: Option<DefaultPolicy>,
    /// Whether `peering.enabled` is false.
    pub peering_disabled: bool,
}

impl ConnectionPolicy {
    /// The decision for a connection that matches no intention.
    pub fn default_decision(&self) -> Decision {
        let (policy, reason) = match (self.intention_default, self.acl_default) {
            (Some(policy), _) => (policy, "Default intention policy"),
            (None, Some(policy)) => (policy, "Default behavior configured by ACLs"),
            (None, None) => (DefaultPolicy::Allow, "ACLs disabled, access is allowed by default"),
        };
        Decision { allowed: policy == DefaultPolicy::Allow, reason: reason.to_owned() }
    }

    /// Decides whether the destination accepts a connection.
    pub fn authorize(&self, state: &State, connection: Connection<'_>) -> Decision {
        let Connection { target, client, peer: verified_peer } = connection;
        let denied = |reason| Decision { allowed: false, reason };
        let peer = state.peer_by_trust_domain(&client.trust_domain).map(|peer| peer.name).unwrap_or_default();
        // If a peer's roots verified the client certificate, the client's trust domain must map to that same peer.
        // Without this check, the services of a deleted peer would be treated as local services with the same names.
        if !verified_peer.is_empty() && peer != verified_peer {
            return denied(format!("the peering with {verified_peer} was deleted"));
        }
        if !peer.is_empty() && self.peering_disabled {
            return denied(PEERING_DISABLED_MESSAGE.to_owned());
        }
        if !peer.is_empty() && !state.is_exported_to(&peer, target) {
            return denied(format!("{target} is not exported to peer {peer}"));
        }
        if peer.is_empty() && agent_core::sites::policy::is_mesh_connection_forbidden(state, &client.datacenter, target)
        {
            return denied(format!(
                "no site policy grants datacenter {} access to service {target}",
                client.datacenter
            ));
        }
        let matched = authorize_l4_connection(
            state,
            &NamespacedName::new("", &client.service),
            &peer,
            &NamespacedName::new("", target),
            false,
        );
        if matched.reason.is_empty() { self.default_decision() } else { matched }
    }
}

#[cfg(test)]
mod tests {
    use agent_core::state::document::DocumentBody;
    use agent_core::state::{Command, Proposal, apply};
    use serde_json::json;

    use super::*;
    use crate::Entry;
    use crate::peering::{Peer, put_peering_op};

    /// Whether a connection to `target` is allowed. In the test state, `db` is exported to the peer `east`, and an
    /// intention allows the local `web` to reach `db`.
    fn allows(policy: ConnectionPolicy, trust_domain: &str, peer: &str, target: &str) -> bool {
        let east = Peer { trust_domain: "east.consul".to_owned(), ..Peer::default() };
        let exports = json!({"Kind": "exported-services", "Services": {"Name": "db", "Consumers": {"Peer": "east"}}});
        let allow = json!({"Kind": "service-intentions", "Name": "db", "Sources": {"Name": "web", "Action": "allow"}});
        let mut ops = vec![put_peering_op("east", &DocumentBody::new(east), 0)];
        ops.extend([exports, allow].map(|entry| Entry::decode(&entry).unwrap().put_op(None)));
        let mut state = State::default();
        apply(&mut state, 1, &Proposal { id: 1, now_ms: 1, command: Command::Documents(ops) });
        let client = &SpiffeId::parse(&format!("spiffe://{trust_domain}/ns/default/dc/dc1/svc/web")).unwrap();
        policy.authorize(&state, Connection { target, client, peer }).allowed
    }

    #[test]
    fn a_connection_from_a_peer_requires_an_existing_peering_and_an_exported_service() {
        let open = ConnectionPolicy::default();
        assert!(allows(open, "east.consul", "east", "db"));
        assert!(!allows(open, "east.consul", "east", "log"));
        assert!(!allows(open, "west.consul", "west", "db"));
        assert!(!allows(ConnectionPolicy { peering_disabled: true, ..open }, "east.consul", "", "db"));
    }

    #[test]
    fn intentions_and_the_default_intention_policy_override_the_default_acl_policy() {
        let deny = ConnectionPolicy { acl_default: Some(DefaultPolicy::Deny), ..ConnectionPolicy::default() };
        assert!(allows(deny, "local.consul", "", "db"));
        assert!(!allows(deny, "east.consul", "east", "db"), "the intention is for the local web");
        assert!(!allows(deny, "local.consul", "", "log"));
        let allow = ConnectionPolicy { intention_default: Some(DefaultPolicy::Allow), ..deny };
        assert!(allows(allow, "local.consul", "", "log"));
    }
}
