//! Node tokens: the ACL tokens that the servers issue to a node. The node needs only its certificate to get them.
//!
//! A node token is a local ACL token, so caches, forwarding and the audit log treat it like any other token. Its
//! accessor ID is derived from the node name and the [`Purpose`], so a node can have only a limited number of tokens.
//! Its secret is random, so deleting the token invalidates that secret permanently. [`HubGrants`] decides which tokens
//! a node may have, and [`Planner`] updates the stored tokens to match.

mod grants;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

pub use grants::{DefinitionRequirements, HubGrants, POLICY_TOKENS_MAX};
pub use plan::{Planner, change_topics, upkeep_topics};

use super::record::Record;
use super::rules::Rule;
use crate::ca::eligibility::AUTO_ENCRYPT_URI;
use crate::ca::identity::Principal;
use crate::digest::Digest;
use crate::fleet::Labels;
use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp};

/// The name of the template function that renders a token for one of the hub's policies.
pub const POLICY_TOKEN_FUNCTION: &str = "policyToken";

/// The prefix of every node token's accessor ID: the word `node` in hexadecimal.
const ID_PREFIX: &str = "6e6f6465-";

/// The token field that holds the [`NodeTokenMetadata`].
const METADATA_FIELD: &str = "NodeToken";

/// What a node token is used for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The agent's own work.
    Agent,
    /// The services, checks and templates that a hub has assigned to the node.
    Hub,
    /// DNS queries, with the policy that `fleet.dns_policy` names.
    Dns,
    /// An application on the node. Holds the name of the hub's policy that is linked to the token.
    Policy(String),
}

impl Purpose {
    /// Returns the name of this purpose, as it is stored and sent to the node.
    fn name(&self) -> String {
        match self {
            Purpose::Agent => "agent".to_owned(),
            Purpose::Hub => "hub".to_owned(),
            Purpose::Dns => "dns".to_owned(),
            Purpose::Policy(policy) => format!("policy/{policy}"),
        }
    }
}

/// The facts about a node that decide which tokens it gets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Needs {
    /// The node name.
    pub node: String,
    /// The node's metadata, which the `nodes` selectors of the hub's definitions match.
    pub labels: Labels,
    /// The name of the hub's policy that the node uses to answer DNS queries, or empty if there is none.
    pub dns_policy: String,
    /// Whether the node needs a token for [`Purpose::Agent`].
    pub agent_token: bool,
    /// Whether the node needs a token for [`Purpose::Hub`].
    pub hub_token: bool,
}

/// The secrets of one node's tokens, as a server sends them and the node stores them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeTokens {
    secrets: BTreeMap<String, String>,
    /// A digest that changes whenever a token's secret or rules change. Empty if the node has no tokens.
    pub fingerprint: String,
}

impl fmt::Debug for NodeTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.secrets.keys()).finish()
    }
}

impl NodeTokens {
    /// The tokens that `node` has.
    pub fn of(state: &State, node: &str) -> NodeTokens {
        let (mut secrets, mut hashed) = (BTreeMap::new(), Vec::new());
        for (token, marker) in stored_tokens(state, node) {
            hashed.extend(postcard::to_allocvec(&(&marker.purpose, &token.name, &marker.rules)).unwrap_or_default());
            secrets.insert(marker.purpose, token.name);
        }
        NodeTokens { fingerprint: if secrets.is_empty() { String::new() } else { Digest::of(&hashed).hex() }, secrets }
    }

    /// The secret of the token for a purpose.
    pub fn get(&self, purpose: &Purpose) -> Option<&str> {
        self.secrets.get(&purpose.name()).map(String::as_str)
    }

    /// All secrets.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.secrets.values().map(String::as_str)
    }
}

/// The data that a node token has in addition to the fields of other tokens.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NodeTokenMetadata {
    node: String,
    purpose: String,
    /// The permissions that the token has in addition to those of its policies.
    rules: Vec<Rule>,
    /// The node's last request for tokens, which is stored only in the agent token. The leader needs the request to
    /// update the tokens while the node is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    needs: Option<Needs>,
}

impl NodeTokenMetadata {
    fn of(token: &Record) -> Option<NodeTokenMetadata> {
        NodeTokenMetadata::deserialize(token.members.get(METADATA_FIELD)?).ok()
    }
}

/// Returns the node name from a verified certificate. The certificate's holder may obtain that node's tokens.
///
/// Returns `None` for a certificate from `auto_encrypt`. Such a certificate was issued in exchange for an ACL token, so
/// it must not give access for a longer time, or with more permissions, than that ACL token does.
pub fn certified_node<'a>(who: &'a Principal, certificate_names: &[String]) -> Option<&'a str> {
    let (Principal::Client { node, .. } | Principal::Server { node, .. }) = who else { return None };
    node.as_deref().filter(|_| !certificate_names.iter().any(|name| name == AUTO_ENCRYPT_URI))
}

/// Returns the prefix that is shared by the accessor IDs of one node's tokens.
fn node_id_prefix(node: &str) -> String {
    let hex = Digest::of(node.to_lowercase().as_bytes()).hex();
    format!("{ID_PREFIX}{}-{}-{}-", &hex[..4], &hex[4..8], &hex[8..12])
}

fn accessor_id(node: &str, purpose: &Purpose) -> String {
    format!("{}{}", node_id_prefix(node), &Digest::of(purpose.name().as_bytes()).hex()[..12])
}

fn tokens_with_id_prefix(state: &State, prefix: String) -> impl Iterator<Item = (Record, NodeTokenMetadata)> {
    state.documents_with_id_prefix(Collection::AclToken, prefix).filter_map(|(_, document)| {
        let token = Record::from_document(document);
        NodeTokenMetadata::of(&token).map(|marker| (token, marker))
    })
}

/// Returns the tokens of one node. Also compares the node name, because two nodes can have the same accessor ID prefix.
fn stored_tokens(state: &State, node: &str) -> Vec<(Record, NodeTokenMetadata)> {
    let tokens = tokens_with_id_prefix(state, node_id_prefix(node));
    tokens.filter(|(_, marker)| marker.node.eq_ignore_ascii_case(node)).collect()
}

/// Whether a stored token is a node token.
pub fn is_node_token(document: &Document) -> bool {
    document.id.starts_with(ID_PREFIX) && has_node_token_metadata(&Record::from_document(document))
}

pub(super) fn has_node_token_metadata(token: &Record) -> bool {
    token.members.contains_key(METADATA_FIELD)
}

/// Whether a token is a node token whose permissions come from a hub's revision. Although such a token is local, it is
/// also valid in requests to the hub, within the limits of the hub's policy for the site.
pub fn is_granted_by_hub(token: &Record) -> bool {
    NodeTokenMetadata::of(token).is_some_and(|marker| marker.purpose != Purpose::Agent.name())
}

/// Returns the rules that are stored in a node token itself, or `None` if they cannot be decoded. For any other token,
/// returns an empty list.
pub(super) fn own_rules(token: &Record) -> Option<Vec<Rule>> {
    if has_node_token_metadata(token) {
        NodeTokenMetadata::of(token).map(|marker| marker.rules)
    } else {
        Some(Vec::new())
    }
}

/// The names of the nodes that have tokens, in lowercase.
pub fn holders(state: &State) -> BTreeSet<String> {
    tokens_with_id_prefix(state, ID_PREFIX.to_owned()).map(|(_, marker)| marker.node.to_ascii_lowercase()).collect()
}

fn delete_op(token: Record) -> DocumentOp {
    DocumentOp::Delete { collection: Collection::AclToken, id: token.id, cas: None }
}

/// Returns the operations that delete the tokens of one node. There are at most [`POLICY_TOKENS_MAX`] + 3 operations.
pub fn delete_ops(state: &State, node: &str) -> Vec<DocumentOp> {
    stored_tokens(state, node).into_iter().map(|(token, _)| delete_op(token)).collect()
}

/// Returns the operations that delete the tokens of all nodes. After the deletion, the nodes get new tokens. The number
/// of operations can exceed [`OPS_MAX`](crate::state::document::OPS_MAX), so write the operations in chunks.
pub fn delete_all_ops(state: &State) -> Vec<DocumentOp> {
    tokens_with_id_prefix(state, ID_PREFIX.to_owned()).map(|(token, _)| delete_op(token)).collect()
}
