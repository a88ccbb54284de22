//! Plans the writes that make a node's stored tokens match the tokens that the node is entitled to.
//!
//! Tokens are created only when the node itself requests them. When necessary, the leader reduces a token's permissions
//! or deletes the token, even while the node is absent.

use std::collections::BTreeMap;

use agent_core::acl::enforcement::BOOTSTRAP_SETTING_ID;
use agent_core::acl::node_token::{
    METADATA_FIELD, NodeTokenMetadata, NodeTokenPurpose, NodeTokenRequest, accessor_id, delete_token_op, stored_tokens,
};
use agent_core::acl::record::{ANONYMOUS_ACCESSOR_ID, Record};
use agent_core::acl::rules::Rule;
use agent_core::acl::token::timestamp_value;
use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp, UnixMs, fold_case};
use agent_core::watch::Topic;
use serde_json::{Value, json};

use super::HubGrants;
use crate::applied::{self, plan as bundle_plan};

/// How long a node's tokens stay valid after the node leaves the catalog.
///
/// A client agent leaves the catalog at each graceful restart. Its tokens must survive the restart, because they have
/// been written to files that applications use.
const ABSENT_NODE_GRACE_PERIOD_MS: UnixMs = 72 * 3_600_000;

/// The fields through which a token gets permissions.
const PERMISSION_FIELDS: [&str; 5] = ["Policies", "Roles", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies"];

/// Returns the topics to watch for one node. They fire when the node's tokens change. They also fire when
/// [`Planner::plan_issuance`] may have new work for the node.
pub fn topics_for_node(state: &State, node: &str) -> Vec<Topic> {
    let settings = [Topic::document(Collection::Setting, BOOTSTRAP_SETTING_ID)];
    let tokens = stored_tokens(state, node).into_iter().map(|(token, _)| token.id);
    let tokens = tokens
        .chain([agent_core::acl::node_token::DNS_TOKEN_ACCESSOR_ID.to_owned()])
        .map(|id| Topic::document(Collection::AclToken, &id));
    tokens.chain(settings).chain([applied::applied_bundle_topic(), Topic::documents(Collection::Revocation)]).collect()
}

/// Returns the topics to watch in order to know when to call [`Planner::plan_reconciliation`] again.
pub fn reconciliation_topics() -> [Topic; 4] {
    let anonymous = Topic::document(Collection::AclToken, ANONYMOUS_ACCESSOR_ID);
    [applied::applied_bundle_topic(), Topic::documents(Collection::Revocation), Topic::Nodes, anonymous]
}

/// Plans the changes to node tokens.
#[derive(Clone, Copy)]
pub struct Planner<'a> {
    /// The current state.
    pub state: &'a State,
    /// The permissions that the hub grants to nodes. They must be derived from the revision that is currently applied
    /// in `state`.
    pub grants: &'a HubGrants,
    /// The wall time.
    pub now_ms: UnixMs,
}

impl Planner<'_> {
    /// Returns the operations that give a node exactly the tokens that it is entitled to. `uuid` generates secrets. The
    /// result is empty if nothing changes.
    pub fn plan_issuance(&self, needs: &NodeTokenRequest, mut uuid: impl FnMut() -> String) -> Vec<DocumentOp> {
        let mut wanted = self.wanted_tokens(needs);
        let mut ops = self.update_stored_tokens(&needs.node, &mut wanted, |token| token.expires_ms);
        for (id, (purpose, marker)) in wanted {
            // If another token already has this ID, do not overwrite that token.
            if self.state.document(Collection::AclToken, &id).value.is_none() {
                let mut token = Record::new(Collection::AclToken, &id, &uuid());
                token.set("CreateTime", timestamp_value(self.now_ms));
                ops.push(self.set_token_permissions(token, &purpose, &marker).conditional_put_op());
            }
        }
        self.add_preconditions(&needs.node, ops)
    }

    /// Returns the operations that update or delete a node's existing tokens.
    ///
    /// If the node has left the catalog, the update gives its tokens an expiration time. If the node has returned, the
    /// update clears that time.
    pub fn plan_reconciliation(&self, node: &str) -> Vec<DocumentOp> {
        let stored = stored_tokens(self.state, node).into_iter().find_map(|(_, marker)| marker.needs);
        let needs = stored.unwrap_or_else(|| NodeTokenRequest { node: node.to_owned(), ..NodeTokenRequest::default() });
        let is_present = self.state.nodes.contains_key(&fold_case(node));
        let expiry = |token: &Record| match token.expires_ms {
            _ if is_present => 0,
            0 => self.now_ms.saturating_add(ABSENT_NODE_GRACE_PERIOD_MS),
            expires_ms => expires_ms,
        };
        self.add_preconditions(node, self.update_stored_tokens(node, &mut self.wanted_tokens(&needs), expiry))
    }

    /// The tokens that a node may have, by accessor ID.
    fn wanted_tokens(&self, needs: &NodeTokenRequest) -> BTreeMap<String, (NodeTokenPurpose, NodeTokenMetadata)> {
        if self.state.is_revoked(&needs.node) {
            return BTreeMap::new();
        }
        let tokens = self.grants.token_rules_by_purpose(needs);
        // The agent token stores a copy of `needs`, including the node's labels. The labels matter only for the node's
        // other tokens. If there are no other tokens, leave the labels out of the copy. Otherwise each label change
        // would cause a needless write.
        let labels = if tokens.len() > 1 { needs.labels.clone() } else { BTreeMap::new() };
        let entry = |(purpose, rules): (NodeTokenPurpose, Vec<Rule>)| {
            let stored = (purpose == NodeTokenPurpose::Agent)
                .then(|| NodeTokenRequest { labels: labels.clone(), ..needs.clone() });
            let marker = NodeTokenMetadata { node: needs.node.clone(), purpose: purpose.name(), rules, needs: stored };
            (accessor_id(&needs.node, &purpose), (purpose, marker))
        };
        tokens.into_iter().map(entry).collect()
    }

    /// Returns the operations that bring the node's stored tokens in line with `wanted`. A stored token is updated if
    /// it is wanted, and deleted otherwise.
    ///
    /// Removes the stored tokens from `wanted`, which leaves only the tokens that do not exist yet.
    fn update_stored_tokens(
        &self,
        node: &str,
        wanted: &mut BTreeMap<String, (NodeTokenPurpose, NodeTokenMetadata)>,
        expiry: impl Fn(&Record) -> UnixMs,
    ) -> Vec<DocumentOp> {
        let update = |(stored, _): (Record, NodeTokenMetadata)| {
            let Some((purpose, marker)) = wanted.remove(&stored.id) else { return Some(delete_token_op(stored)) };
            let expires_ms = expiry(&stored);
            let mut token = self.set_token_permissions(Record { expires_ms, ..stored.clone() }, &purpose, &marker);
            token.set("ExpirationTime", if expires_ms > 0 { timestamp_value(expires_ms) } else { Value::Null });
            (token != stored).then(|| token.conditional_put_op())
        };
        stored_tokens(self.state, node).into_iter().filter_map(update).collect()
    }

    fn set_token_permissions(
        &self,
        mut token: Record,
        purpose: &NodeTokenPurpose,
        marker: &NodeTokenMetadata,
    ) -> Record {
        let used_for = match purpose {
            NodeTokenPurpose::Agent => "the agent".to_owned(),
            NodeTokenPurpose::Hub => "the hub's definitions".to_owned(),
            NodeTokenPurpose::Dns => "DNS".to_owned(),
            NodeTokenPurpose::Policy(name) => format!("the policy {name}"),
        };
        token.set("Description", format!("Node token of {} for {used_for}", marker.node).into());
        token.set("Local", true.into());
        token.set(METADATA_FIELD, json!(marker));
        match purpose {
            NodeTokenPurpose::Agent | NodeTokenPurpose::Dns => {}
            NodeTokenPurpose::Policy(name) => token.set("Policies", json!([bundle_plan::policy_id(name)])),
            // The hub's services, checks and templates use the anonymous token until the node has its `Hub` token. They
            // must not lose permissions when they switch. The `Hub` token therefore gets a copy of the anonymous
            // token's policies, roles and identities.
            NodeTokenPurpose::Hub => {
                let anonymous = Record::by_id(self.state, Collection::AclToken, ANONYMOUS_ACCESSOR_ID);
                for field in PERMISSION_FIELDS {
                    let links = anonymous.as_ref().and_then(|anonymous| anonymous.members.get(field));
                    token.set(field, links.cloned().unwrap_or_default());
                }
            }
        }
        token
    }

    /// Adds conditions to `ops`, so that the write fails if another revision has been applied or the node has been
    /// revoked since `ops` was planned.
    fn add_preconditions(&self, node: &str, mut ops: Vec<DocumentOp>) -> Vec<DocumentOp> {
        if !ops.is_empty() {
            let collection = Collection::Revocation;
            let id = node.to_lowercase();
            let index = self.state.document(collection, &id).value.map_or(0, |revocation| revocation.modify_index);
            ops.extend([
                DocumentOp::Expect { collection, id, index },
                bundle_plan::expect_bundle_unchanged_op(self.state),
            ]);
        }
        ops
    }
}
