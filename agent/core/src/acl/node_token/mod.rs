//! Node tokens: the ACL tokens that the servers issue to a node. The node needs only its certificate to get them.
//!
//! A node token is a local ACL token, so caches, forwarding and the audit log treat it like any other token. Its
//! accessor ID is derived from the node name and the [`NodeTokenPurpose`], so a node can have only a limited number of
//! tokens. Its secret is random, so deleting the token invalidates that secret permanently. The fleet's rules decide
//! which tokens a node may have.

mod dns;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

pub use dns::{DNS_TOKEN_ACCESSOR_ID, create_dns_token_op, replace_dns_secret_op};

use super::record::Record;
use super::rules::Rule;
use crate::ca::eligibility::AUTO_ENCRYPT_URI;
use crate::ca::identity::Principal;
use crate::digest::Digest;
use crate::labels::Labels;
use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp};

/// The name of the template function that outputs the node's token for one of the hub's ACL policies.
pub const POLICY_TOKEN_FUNCTION_NAME: &str = "policyToken";

/// The prefix of every node token's accessor ID: the word `node` in hexadecimal.
const ACCESSOR_ID_PREFIX: &str = "6e6f6465-";

/// The token field that holds the [`NodeTokenMetadata`].
pub const METADATA_FIELD: &str = "NodeToken";

/// What a node token is used for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeTokenPurpose {
    /// The requests that the agent makes for itself, such as updating its node in the catalog.
    Agent,
    /// The services, checks and templates that a hub has assigned to the node.
    Hub,
    /// DNS queries, with the policy that `fleet.dns_policy` names.
    Dns,
    /// A token for an application on the node. The token grants one of the hub's ACL policies. The string is the
    /// policy's name.
    Policy(String),
}

impl NodeTokenPurpose {
    /// Returns the string form, such as `agent` or `policy/NAME`, that is stored in the token and sent to the node.
    pub fn name(&self) -> String {
        match self {
            NodeTokenPurpose::Agent => "agent".to_owned(),
            NodeTokenPurpose::Hub => "hub".to_owned(),
            NodeTokenPurpose::Dns => "dns".to_owned(),
            NodeTokenPurpose::Policy(policy) => format!("policy/{policy}"),
        }
    }
}

/// The facts about a node that decide which tokens it gets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeTokenRequest {
    /// The node name.
    pub node: String,
    /// The node's metadata. Each of the hub's definitions has a `nodes` selector, which is matched against these
    /// labels.
    pub labels: Labels,
    /// The name of the ACL policy for the node's DNS queries, or empty if there is none. The hub defines the policy.
    pub dns_policy: String,
    /// Whether the node needs a token for [`NodeTokenPurpose::Agent`].
    pub agent_token: bool,
    /// Whether the node needs a token for the services, checks and templates from a hub ([`NodeTokenPurpose::Hub`]).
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
    /// The tokens that `node` has. A DNS token from a hub's policy takes precedence over the shared one.
    pub fn for_node(state: &State, node: &str) -> NodeTokens {
        let mut secrets = BTreeMap::new();
        let mut hashed = Vec::new();
        for (token, marker) in stored_tokens(state, node) {
            hashed.extend(postcard::to_vec(&(&marker.purpose, &token.name, &marker.rules)).unwrap_or_default());
            secrets.insert(marker.purpose, token.name);
        }
        if let Some(shared) = dns::secret_for_node(state, node) {
            hashed.extend(shared.as_bytes());
            secrets.entry(NodeTokenPurpose::Dns.name()).or_insert(shared);
        }
        NodeTokens { fingerprint: if secrets.is_empty() { String::new() } else { Digest::of(&hashed).hex() }, secrets }
    }

    /// Returns the secret of the token that has the given `purpose`.
    pub fn get(&self, purpose: &NodeTokenPurpose) -> Option<&str> {
        self.secrets.get(&purpose.name()).map(String::as_str)
    }

    /// All secrets.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.secrets.values().map(String::as_str)
    }
}

/// The extra data that is stored in a node token. Other ACL tokens do not have it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeTokenMetadata {
    /// The node's name.
    pub node: String,
    /// The [name](NodeTokenPurpose::name) of the token's purpose.
    pub purpose: String,
    /// The permissions that the token has in addition to those of its policies.
    pub rules: Vec<Rule>,
    /// The last token request that the node sent. With it, the leader can update the node's tokens without contacting
    /// the node. Only the token with the purpose `NodeTokenPurpose::Agent` stores the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needs: Option<NodeTokenRequest>,
}

impl NodeTokenMetadata {
    fn from_token(token: &Record) -> Option<NodeTokenMetadata> {
        NodeTokenMetadata::deserialize(token.members.get(METADATA_FIELD)?).ok()
    }
}

/// Returns the node name from a verified certificate. The certificate's holder may obtain that node's tokens.
///
/// Returns `None` for a certificate from `auto_encrypt`. Such a certificate was issued in exchange for an ACL token, so
/// it must not give access for a longer time, or with more permissions, than that ACL token does.
pub fn node_name_from_certificate<'a>(who: &'a Principal, certificate_names: &[String]) -> Option<&'a str> {
    let (Principal::Client { node, .. } | Principal::Server { node, .. }) = who else { return None };
    node.as_deref().filter(|_| !certificate_names.iter().any(|name| name == AUTO_ENCRYPT_URI))
}

/// Returns the prefix that is shared by the accessor IDs of one node's tokens.
fn accessor_id_prefix(node: &str) -> String {
    let hex = Digest::of(node.to_lowercase().as_bytes()).hex();
    format!("{ACCESSOR_ID_PREFIX}{}-{}-{}-", &hex[..4], &hex[4..8], &hex[8..12])
}

/// The accessor ID of a node's token for `purpose`.
pub fn accessor_id(node: &str, purpose: &NodeTokenPurpose) -> String {
    format!("{}{}", accessor_id_prefix(node), &Digest::of(purpose.name().as_bytes()).hex()[..12])
}

fn tokens_with_id_prefix(state: &State, prefix: String) -> impl Iterator<Item = (Record, NodeTokenMetadata)> {
    state.documents_with_id_prefix(Collection::AclToken, prefix).filter_map(|(_, document)| {
        let token = Record::from_document(document);
        NodeTokenMetadata::from_token(&token).map(|marker| (token, marker))
    })
}

/// Returns the tokens of one node. Finds them by accessor ID prefix, and then filters by node name, because two nodes
/// can have the same prefix.
pub fn stored_tokens(state: &State, node: &str) -> Vec<(Record, NodeTokenMetadata)> {
    let tokens = tokens_with_id_prefix(state, accessor_id_prefix(node));
    tokens.filter(|(_, marker)| marker.node.eq_ignore_ascii_case(node)).collect()
}

/// Whether a stored token is a node token.
pub fn is_node_token(document: &Document) -> bool {
    document.id.starts_with(ACCESSOR_ID_PREFIX) && has_node_token_metadata(&Record::from_document(document))
}

pub(super) fn has_node_token_metadata(token: &Record) -> bool {
    token.members.contains_key(METADATA_FIELD)
}

/// Whether `token` is a node token whose permissions come from a hub's revision.
///
/// A local ACL token normally works only in its own datacenter. These tokens are an exception: they are local to the
/// site, but can also be used for requests to the hub. The hub's policy for the site limits those requests.
pub fn has_permissions_from_hub(token: &Record) -> bool {
    NodeTokenMetadata::from_token(token).is_some_and(|marker| marker.purpose != NodeTokenPurpose::Agent.name())
}

/// Returns the rules that are embedded in a node token's metadata, not those of its linked policies. Returns `None` if
/// the metadata cannot be decoded. A token that is not a node token has an empty list.
pub(super) fn embedded_rules(token: &Record) -> Option<Vec<Rule>> {
    if has_node_token_metadata(token) {
        NodeTokenMetadata::from_token(token).map(|marker| marker.rules)
    } else {
        Some(Vec::new())
    }
}

/// The names of the nodes that have tokens, in lowercase.
pub fn nodes_with_tokens(state: &State) -> BTreeSet<String> {
    tokens_with_id_prefix(state, ACCESSOR_ID_PREFIX.to_owned())
        .map(|(_, marker)| marker.node.to_ascii_lowercase())
        .collect()
}

/// Returns the operation that deletes a token.
pub fn delete_token_op(token: Record) -> DocumentOp {
    DocumentOp::Delete { collection: Collection::AclToken, id: token.id, cas: None }
}

/// Returns the operations that delete the tokens of one node. There are at most `POLICY_TOKENS_MAX` + 3: one for each
/// policy token, and one each for the agent, hub and DNS tokens.
pub fn delete_node_tokens_ops(state: &State, node: &str) -> Vec<DocumentOp> {
    stored_tokens(state, node).into_iter().map(|(token, _)| delete_token_op(token)).collect()
}

/// Returns the operations that delete the tokens of all nodes, so that every node gets new tokens. There may be more
/// than [`OPS_MAX`](crate::state::document::OPS_MAX) operations, so the caller must split them into several commands.
pub fn delete_all_node_tokens_ops(state: &State) -> Vec<DocumentOp> {
    tokens_with_id_prefix(state, ACCESSOR_ID_PREFIX.to_owned()).map(|(token, _)| delete_token_op(token)).collect()
}
