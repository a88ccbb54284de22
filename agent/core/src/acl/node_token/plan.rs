//! Plans the writes that make a node's stored tokens match the tokens that the node is entitled to.
//!
//! Tokens are created only when the node itself requests them. When necessary, the leader reduces a token's permissions
//! or deletes the token, even while the node is absent.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{HubGrants, METADATA_FIELD, Needs, NodeTokenMetadata, Purpose, accessor_id, delete_op, stored_tokens};
use crate::acl::enforcement::BOOTSTRAP_SETTING_ID;
use crate::acl::record::{ANONYMOUS_ID, Record};
use crate::acl::rules::Rule;
use crate::acl::token::timestamp_value;
use crate::fleet::applied::{self, plan as bundle_plan};
use crate::level;
use crate::state::State;
use crate::state::tables::{Collection, DocumentOp, UnixMs, fold_case};
use crate::watch::Topic;

/// How long a node's tokens stay valid after the node leaves the catalog. A client agent leaves the catalog at each
/// graceful restart, and a restart must not replace the tokens in the files of the node's applications.
const ABSENT_NODE_GRACE_PERIOD_MS: UnixMs = 72 * 3_600_000;

/// The fields through which a token gets permissions.
const LINK_FIELDS: [&str; 5] = ["Policies", "Roles", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies"];

/// Returns the topics to watch for one node. They signal that the node's tokens have changed, or that
/// [`Planner::issue_ops`] may have work to do for the node.
pub fn change_topics(state: &State, node: &str) -> Vec<Topic> {
    let settings = [level::DOCUMENT_ID, BOOTSTRAP_SETTING_ID].map(|id| Topic::document(Collection::Setting, id));
    let tokens = stored_tokens(state, node).into_iter().map(|(token, _)| token.id);
    let tokens = tokens.map(|id| Topic::document(Collection::AclToken, &id));
    tokens.chain(settings).chain([applied::topic(), Topic::documents(Collection::Revocation)]).collect()
}

/// Returns the topics that signal possible work for [`Planner::upkeep_ops`].
pub fn upkeep_topics() -> [Topic; 4] {
    let anonymous = Topic::document(Collection::AclToken, ANONYMOUS_ID);
    [applied::topic(), Topic::documents(Collection::Revocation), Topic::Nodes, anonymous]
}

/// Plans the changes to node tokens.
#[derive(Clone, Copy)]
pub struct Planner<'a> {
    /// The current state.
    pub state: &'a State,
    /// The grants of the revision that `state` has applied.
    pub grants: &'a HubGrants,
    /// The wall time.
    pub now_ms: UnixMs,
}

impl Planner<'_> {
    /// Returns the operations that give a node exactly the tokens that it is entitled to. `uuid` generates secrets. The
    /// result is empty if nothing changes.
    pub fn issue_ops(&self, needs: &Needs, mut uuid: impl FnMut() -> String) -> Vec<DocumentOp> {
        let mut wanted = self.wanted_tokens(needs);
        let mut ops = self.update_stored_tokens(&needs.node, &mut wanted, |token| token.expires_ms);
        for (id, (purpose, marker)) in wanted {
            // If another token already has this ID, do not overwrite that token.
            if self.state.document(Collection::AclToken, &id).value.is_none() {
                let mut token = Record::new(Collection::AclToken, &id, &uuid());
                token.set("CreateTime", timestamp_value(self.now_ms));
                ops.push(self.with_permissions(token, &purpose, &marker).check_and_set_op());
            }
        }
        self.with_bundle_and_revocation_checks(&needs.node, ops)
    }

    /// Updates or deletes the existing tokens of a node. While the node is not in the catalog, the tokens have an
    /// expiration time.
    pub fn upkeep_ops(&self, node: &str) -> Vec<DocumentOp> {
        let stored = stored_tokens(self.state, node).into_iter().find_map(|(_, marker)| marker.needs);
        let needs = stored.unwrap_or_else(|| Needs { node: node.to_owned(), ..Needs::default() });
        let is_present = self.state.nodes.contains_key(&fold_case(node));
        let expiry = |token: &Record| match token.expires_ms {
            _ if is_present => 0,
            0 => self.now_ms.saturating_add(ABSENT_NODE_GRACE_PERIOD_MS),
            expires_ms => expires_ms,
        };
        self.with_bundle_and_revocation_checks(
            node,
            self.update_stored_tokens(node, &mut self.wanted_tokens(&needs), expiry),
        )
    }

    /// The tokens that a node may have, by accessor ID.
    fn wanted_tokens(&self, needs: &Needs) -> BTreeMap<String, (Purpose, NodeTokenMetadata)> {
        if self.state.is_revoked(&needs.node) {
            return BTreeMap::new();
        }
        let tokens = self.grants.tokens_for(needs);
        // Store the labels only if the node has tokens other than its agent token. The agent token does not depend on
        // labels, so storing them would cause a needless write whenever they change.
        let labels = if tokens.len() > 1 { needs.labels.clone() } else { BTreeMap::new() };
        let entry = |(purpose, rules): (Purpose, Vec<Rule>)| {
            let stored = (purpose == Purpose::Agent).then(|| Needs { labels: labels.clone(), ..needs.clone() });
            let marker = NodeTokenMetadata { node: needs.node.clone(), purpose: purpose.name(), rules, needs: stored };
            (accessor_id(&needs.node, &purpose), (purpose, marker))
        };
        tokens.into_iter().map(entry).collect()
    }

    /// Updates the stored tokens that are wanted and removes them from `wanted`. Deletes the other stored tokens.
    fn update_stored_tokens(
        &self,
        node: &str,
        wanted: &mut BTreeMap<String, (Purpose, NodeTokenMetadata)>,
        expiry: impl Fn(&Record) -> UnixMs,
    ) -> Vec<DocumentOp> {
        let update = |(stored, _): (Record, NodeTokenMetadata)| {
            let Some((purpose, marker)) = wanted.remove(&stored.id) else { return Some(delete_op(stored)) };
            let expires_ms = expiry(&stored);
            let mut token = self.with_permissions(Record { expires_ms, ..stored.clone() }, &purpose, &marker);
            token.set("ExpirationTime", if expires_ms > 0 { timestamp_value(expires_ms) } else { Value::Null });
            (token != stored).then(|| token.check_and_set_op())
        };
        stored_tokens(self.state, node).into_iter().filter_map(update).collect()
    }

    fn with_permissions(&self, mut token: Record, purpose: &Purpose, marker: &NodeTokenMetadata) -> Record {
        let used_for = match purpose {
            Purpose::Agent => "the agent".to_owned(),
            Purpose::Hub => "the hub's definitions".to_owned(),
            Purpose::Dns => "DNS".to_owned(),
            Purpose::Policy(name) => format!("the policy {name}"),
        };
        token.set("Description", format!("Node token of {} for {used_for}", marker.node).into());
        token.set("Local", true.into());
        token.set(METADATA_FIELD, json!(marker));
        match purpose {
            Purpose::Agent | Purpose::Dns => {}
            Purpose::Policy(name) => token.set("Policies", json!([bundle_plan::policy_id(name)])),
            // Give this token the same policies, roles and identities as the anonymous token. The services, checks and
            // templates from the hub use the anonymous token if there is no node token, and they must not lose its
            // permissions when they use this token instead.
            Purpose::Hub => {
                let anonymous = Record::by_id(self.state, Collection::AclToken, ANONYMOUS_ID);
                for field in LINK_FIELDS {
                    let links = anonymous.as_ref().and_then(|anonymous| anonymous.members.get(field));
                    token.set(field, links.cloned().unwrap_or_default());
                }
            }
        }
        token
    }

    /// Adds conditions to `ops`, so that the write fails if another revision has been applied or the node has been
    /// revoked since `ops` was planned.
    fn with_bundle_and_revocation_checks(&self, node: &str, mut ops: Vec<DocumentOp>) -> Vec<DocumentOp> {
        if !ops.is_empty() {
            let (collection, id) = (Collection::Revocation, node.to_lowercase());
            let index = self.state.document(collection, &id).value.map_or(0, |revocation| revocation.modify_index);
            ops.extend([
                DocumentOp::Expect { collection, id, index },
                bundle_plan::expect_current_bundle_op(self.state),
            ]);
        }
        ops
    }
}
