//! The shared DNS token, which the servers send to every node along with its node tokens.
//!
//! A node token is local, so it cannot find the services of another datacenter. This one is an ordinary global token with
//! a known accessor ID. An operator can therefore change its policies. A revocation replaces its secret.

use serde_json::json;

use crate::acl::record::Record;
use crate::acl::token::timestamp_value;
use crate::state::State;
use crate::state::tables::{Collection, DocumentOp, UnixMs};

/// The accessor ID of the shared DNS token. It starts with the word `dns` in hexadecimal.
pub const DNS_TOKEN_ACCESSOR_ID: &str = "646e7300-0000-0000-0000-000000000001";

/// Returns the operation that creates the token, unless it exists. `uuid` generates the secret.
pub fn create_dns_token_op(state: &State, now_ms: UnixMs, uuid: impl FnOnce() -> String) -> Option<DocumentOp> {
    state.document(Collection::AclToken, DNS_TOKEN_ACCESSOR_ID).value.is_none().then(|| {
        let mut token = Record::new(Collection::AclToken, DNS_TOKEN_ACCESSOR_ID, &uuid());
        token.set("Description", "DNS token of all agents (acl.enable_dns_token)".into());
        token.set("CreateTime", timestamp_value(now_ms));
        token.set("TemplatedPolicies", json!([{"TemplateName": "builtin/dns"}]));
        token.conditional_put_op()
    })
}

/// Returns the operation that gives the token a new secret, if the token exists. The token keeps its policies.
pub fn replace_dns_secret_op(state: &State, uuid: impl FnOnce() -> String) -> Option<DocumentOp> {
    let token = Record::by_id(state, Collection::AclToken, DNS_TOKEN_ACCESSOR_ID)?;
    Some(Record { name: uuid(), ..token }.conditional_put_op())
}

/// Returns the secret for `node`, if the token exists and the node has not been revoked.
pub(super) fn secret_for_node(state: &State, node: &str) -> Option<String> {
    let token = Record::by_id(state, Collection::AclToken, DNS_TOKEN_ACCESSOR_ID)?;
    (!state.is_revoked(node)).then_some(token.name)
}
