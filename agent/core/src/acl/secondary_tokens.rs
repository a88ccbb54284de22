//! The tokens that the primary datacenter creates for a secondary that joins with `lictor init`.
//!
//! They are ordinary global tokens, so they survive a change of primary. Their accessor IDs derive from the secondary's
//! name, which lets its further servers find the replication token, and lets a removal delete both.

use agent_compat::go::format_time;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::record::{MANAGEMENT_POLICY_ID, Record};
use crate::digest::Digest;
use crate::state::State;
use crate::state::tables::{Collection, DocumentOp, UnixMs};

const POLICY_NAME: &str = "lictor-replication";
const POLICY_RULES: &str = "acl = \"write\"\noperator = \"read\"\nkey_prefix \"\" { policy = \"list\" }\n";

const REPLICATION: &str = "Replication";
const MANAGEMENT: &str = "Management";

/// The secrets of a secondary's tokens. This type does not implement `Debug`.
#[derive(Clone, Serialize, Deserialize)]
pub struct SecondaryTokens {
    /// The token with which the servers replicate.
    pub replication: String,
    /// The operator's token.
    pub management: String,
}

fn record_id(purpose: &str, name: &str) -> String {
    let hex = Digest::of(format!("secondary/{purpose}/{name}").as_bytes()).hex();
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..32]].join("-")
}

fn find_token(state: &State, purpose: &str, datacenter: &str) -> Option<Record> {
    Record::by_id(state, Collection::AclToken, &record_id(purpose, datacenter))
}

/// The secret of a secondary's replication token.
pub fn replication_secret(state: &State, datacenter: &str) -> Option<String> {
    find_token(state, REPLICATION, datacenter).map(|token| token.name)
}

impl SecondaryTokens {
    /// The stored tokens of a secondary, unless one was deleted.
    pub fn find(state: &State, datacenter: &str) -> Option<SecondaryTokens> {
        let management = find_token(state, MANAGEMENT, datacenter)?.name;
        Some(SecondaryTokens { replication: replication_secret(state, datacenter)?, management })
    }

    /// Returns the writes that create the tokens, and the replication policy unless it exists.
    pub fn create_ops(&self, state: &State, datacenter: &str, now_ms: UnixMs) -> Vec<DocumentOp> {
        let policy_id = record_id("policy", POLICY_NAME);
        let mut records = Vec::new();
        if Record::by_id(state, Collection::AclPolicy, &policy_id).is_none() {
            let mut policy = Record::new(Collection::AclPolicy, &policy_id, POLICY_NAME);
            policy.set("Description", "Lets secondary datacenters replicate".into());
            policy.set("Rules", POLICY_RULES.into());
            records.push(policy);
        }
        let created = format_time(i64::try_from(now_ms).unwrap_or(i64::MAX), "2006-01-02T15:04:05.999Z07:00");
        for (purpose, secret, policy) in
            [(REPLICATION, &self.replication, &*policy_id), (MANAGEMENT, &self.management, MANAGEMENT_POLICY_ID)]
        {
            let mut token = Record::new(Collection::AclToken, &record_id(purpose, datacenter), secret);
            token.set("Description", format!("{purpose} token of datacenter {datacenter}").into());
            token.set("Policies", json!([policy]));
            token.set("CreateTime", created.as_str().into());
            records.push(token);
        }
        records.iter().map(|record| DocumentOp::Put { document: Box::new(record.to_document()), cas: None }).collect()
    }
}

/// Returns the writes that delete the tokens of a removed datacenter.
pub fn delete_ops(state: &State, datacenter: &str) -> Vec<DocumentOp> {
    let tokens = [REPLICATION, MANAGEMENT].into_iter().filter_map(|purpose| find_token(state, purpose, datacenter));
    tokens.map(|token| DocumentOp::Delete { collection: Collection::AclToken, id: token.id, cas: None }).collect()
}
