//! Stored ACL records: tokens, policies, roles, auth methods and binding rules.
//!
//! Each record is stored as a document. The document's header holds the ID, the name (for a token, the secret), the
//! indexes and the expiration time. The document's content holds the other fields of Consul's API. A record links to
//! policies and roles by ID. A dangling link grants nothing, so a deletion needs no cleanup. A built-in record is
//! stored only after it has been modified.

use serde_json::{Map, Value};

use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};

/// The built-in policy that allows everything. It cannot be deleted, and its rules cannot be changed.
pub const MANAGEMENT_POLICY_ID: &str = "00000000-0000-0000-0000-000000000001";

/// The built-in policy that allows every read. It cannot be deleted, and its rules cannot be changed.
pub const READ_ONLY_POLICY_ID: &str = "00000000-0000-0000-0000-000000000002";

/// The anonymous token, used for requests without a token. It cannot be deleted.
pub const ANONYMOUS_ACCESSOR_ID: &str = "00000000-0000-0000-0000-000000000002";

/// The anonymous token's secret, which clients need not send.
pub const ANONYMOUS_SECRET: &str = "anonymous";

/// The rules of the management policy, for display only.
const MANAGEMENT_RULES: &str = r#"
acl = "write"
agent_prefix "" {
	policy = "write"
}
event_prefix "" {
	policy = "write"
}
key_prefix "" {
	policy = "write"
}
keyring = "write"
node_prefix "" {
	policy = "write"
}
operator = "write"
query_prefix "" {
	policy = "write"
}
service_prefix "" {
	policy = "write"
	intentions = "write"
}
session_prefix "" {
	policy = "write"
}"#;

const READ_ONLY_RULES: &str = r#"
acl = "read"
keyring = "read"
mesh = "read"
operator = "read"
peering = "read"
agent_prefix "" { policy = "read" }
event_prefix "" { policy = "read" }
key_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
query_prefix "" { policy = "read" }
service_prefix "" { policy = "read" intentions = "read" }
session_prefix "" { policy = "read" }"#;

/// A built-in record, which exists even if no document is stored for it.
struct BuiltInRecord {
    collection: Collection,
    id: &'static str,
    name: &'static str,
    fields: &'static [(&'static str, &'static str)],
}

const BUILT_IN_RECORDS: &[BuiltInRecord] = &[
    BuiltInRecord {
        collection: Collection::AclPolicy,
        id: MANAGEMENT_POLICY_ID,
        name: "global-management",
        fields: &[("Description", "Builtin Policy that grants unlimited access"), ("Rules", MANAGEMENT_RULES)],
    },
    BuiltInRecord {
        collection: Collection::AclPolicy,
        id: READ_ONLY_POLICY_ID,
        name: "builtin/global-read-only",
        fields: &[("Description", "Builtin Policy that grants read access to everything"), ("Rules", READ_ONLY_RULES)],
    },
    BuiltInRecord {
        collection: Collection::AclToken,
        id: ANONYMOUS_ACCESSOR_ID,
        name: ANONYMOUS_SECRET,
        fields: &[("Description", "Anonymous Token")],
    },
];

impl BuiltInRecord {
    fn all_in_collection(collection: Collection) -> impl Iterator<Item = &'static BuiltInRecord> {
        BUILT_IN_RECORDS.iter().filter(move |built_in| built_in.collection == collection)
    }

    fn record(&self) -> Record {
        let members = self.fields.iter().map(|(field, text)| ((*field).to_owned(), Value::from(*text))).collect();
        Record { members, ..Record::new(self.collection, self.id, self.name) }
    }
}

/// The default name of the built-in policy with this ID, even if the policy has been renamed.
#[must_use]
pub fn built_in_policy_name(id: &str) -> Option<&'static str> {
    BuiltInRecord::all_in_collection(Collection::AclPolicy).find(|policy| policy.id == id).map(|policy| policy.name)
}

/// The ID of the built-in policy whose default name is `name`, even if the policy has been renamed.
#[must_use]
pub fn built_in_policy_id(name: &str) -> Option<&'static str> {
    BuiltInRecord::all_in_collection(Collection::AclPolicy).find(|policy| policy.name == name).map(|policy| policy.id)
}

/// Returns the fields of a record in Consul's API, in Consul's order.
#[must_use]
pub const fn api_field_names(collection: Collection) -> &'static [&'static str] {
    match collection {
        Collection::AclPolicy => {
            &["ID", "Name", "Description", "Rules", "Datacenters", "Hash", "CreateIndex", "ModifyIndex"]
        }
        Collection::AclRole => &[
            "ID",
            "Name",
            "Description",
            "Policies",
            "ServiceIdentities",
            "NodeIdentities",
            "TemplatedPolicies",
            "Hash",
            "CreateIndex",
            "ModifyIndex",
        ],
        Collection::AclToken => &[
            "CreateIndex",
            "ModifyIndex",
            "AccessorID",
            "SecretID",
            "Description",
            "Policies",
            "Roles",
            "ServiceIdentities",
            "NodeIdentities",
            "TemplatedPolicies",
            "Local",
            "AuthMethod",
            "ExpirationTime",
            "CreateTime",
            "Hash",
            "Legacy",
        ],
        Collection::AuthMethod => &[
            "Name",
            "Type",
            "DisplayName",
            "Description",
            "MaxTokenTTL",
            "TokenLocality",
            "Config",
            "CreateIndex",
            "ModifyIndex",
        ],
        Collection::BindingRule => &[
            "ID",
            "Description",
            "AuthMethod",
            "Selector",
            "BindType",
            "BindName",
            "BindVars",
            "CreateIndex",
            "ModifyIndex",
        ],
        Collection::Setting
        | Collection::Authority
        | Collection::Invitation
        | Collection::Revocation
        | Collection::Query
        | Collection::ConfigEntry
        | Collection::MeshAuthority
        | Collection::Site
        | Collection::Alert
        | Collection::Revision
        | Collection::Rollout
        | Collection::Blob
        | Collection::Applied => &[],
    }
}

/// An ACL record. It does not implement `Debug`, because the `name` field of a token holds the token's secret.
#[derive(Clone, PartialEq)]
pub struct Record {
    /// The record type.
    pub collection: Collection,
    /// The ID: a token's accessor ID, or an auth method's name.
    pub id: String,
    /// The secondary lookup key: the name, or a token's secret. Empty for binding rules.
    pub name: String,
    /// The API fields that have no field of their own in this struct, named as in Consul's API. Fields added by later
    /// versions are preserved.
    pub members: Map<String, Value>,
    /// The expiration time; zero if the record never expires.
    pub expires_ms: UnixMs,
    /// The index at creation; zero for an unmodified built-in record.
    pub create_index: Index,
    /// The index of the last change.
    pub modify_index: Index,
}

impl Record {
    /// Creates a record with no fields.
    #[must_use]
    pub fn new(collection: Collection, id: &str, name: &str) -> Record {
        let id = id.to_owned();
        let name = name.to_owned();
        Record { collection, id, name, members: Map::new(), expires_ms: 0, create_index: 0, modify_index: 0 }
    }

    /// Decodes a document. Unparsable content is treated as empty, so it grants nothing.
    #[must_use]
    pub fn from_document(document: &Document) -> Record {
        let Document { collection, id, names, text, expires_ms, create_index, modify_index } = document;
        Record {
            members: serde_json::from_str(text).unwrap_or_default(),
            expires_ms: *expires_ms,
            create_index: *create_index,
            modify_index: *modify_index,
            ..Record::new(*collection, id, names.first().map_or("", String::as_str))
        }
    }

    /// Encodes the record as a document.
    #[must_use]
    pub fn to_document(&self) -> Document {
        let text = Value::Object(self.members.clone()).to_string();
        let names = [&self.name].into_iter().filter(|name| !name.is_empty()).cloned().collect();
        Document { names, expires_ms: self.expires_ms, ..Document::new(self.collection, &self.id, text.into()) }
    }

    /// Returns a check-and-set write, which fails if the record has changed since it was read.
    #[must_use]
    pub fn conditional_put_op(&self) -> DocumentOp {
        DocumentOp::Put { document: Box::new(self.to_document()), cas: Some(self.modify_index) }
    }

    /// Looks up a record by ID.
    #[must_use]
    pub fn by_id(state: &State, collection: Collection, id: &str) -> Option<Record> {
        let document = state.document(collection, id).value;
        let built_in = || {
            BuiltInRecord::all_in_collection(collection).find(|built_in| built_in.id == id).map(BuiltInRecord::record)
        };
        document.as_deref().map(Record::from_document).or_else(built_in)
    }

    /// Looks up a record by name, or a token by secret.
    #[must_use]
    pub fn by_name(state: &State, collection: Collection, name: &str) -> Option<Record> {
        let document = state.document_by_name(collection, name).value;
        // If no stored record has this name, try the built-in records. Skip a built-in record that has been modified:
        // its stored version replaces the default one, and may have been renamed.
        let built_in = || {
            let record = BuiltInRecord::all_in_collection(collection).find(|built_in| built_in.name == name)?.record();
            state.document(collection, &record.id).value.is_none().then_some(record)
        };
        document.as_deref().map(Record::from_document).or_else(built_in)
    }

    /// Returns all records of a collection, sorted by ID.
    #[must_use]
    pub fn all(state: &State, collection: Collection) -> Vec<Record> {
        Record::iter(state, collection).collect()
    }

    /// Decodes the records of [`Record::all`] one at a time.
    pub fn iter(state: &State, collection: Collection) -> impl Iterator<Item = Record> {
        let stored = state.documents_with_id_prefix(collection, "").map(|(id, _)| id);
        let built_in = BuiltInRecord::all_in_collection(collection).map(|record| record.id);
        let ids: std::collections::BTreeSet<&str> = stored.chain(built_in).collect();
        ids.into_iter().filter_map(move |id| Record::by_id(state, collection, id))
    }

    /// Whether the record has not expired at `now_ms`.
    #[must_use]
    pub fn is_unexpired(&self, now_ms: UnixMs) -> bool {
        self.expires_ms == 0 || now_ms < self.expires_ms
    }

    /// Returns a string field; empty if it is missing.
    #[must_use]
    pub fn string_field(&self, member: &str) -> &str {
        self.members.get(member).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns a list field; empty if it is missing.
    #[must_use]
    pub fn list_field(&self, member: &str) -> &[Value] {
        self.members.get(member).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    /// Returns the strings in a list field.
    pub fn string_list_field<'a>(&'a self, member: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.list_field(member).iter().filter_map(Value::as_str)
    }

    /// Sets a field. Null or an empty list removes the field.
    pub fn set(&mut self, member: &str, value: Value) {
        let is_empty = match &value {
            Value::Null => true,
            Value::Array(items) => items.is_empty(),
            Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Object(_) => false,
        };
        match is_empty {
            true => _ = self.members.remove(member),
            false => _ = self.members.insert(member.to_owned(), value),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_keeps_its_unknown_fields_when_it_is_stored_as_a_document() {
        let mut record = Record::new(Collection::AclToken, "a", "secret");
        record.members = json!({"Since": "2031", "Description": "d"}).as_object().expect("an object").clone();
        record.set("Policies", json!(["p"]));
        record.set("Roles", json!([]));
        let read = Record::from_document(&record.to_document());
        assert!(read == record, "{:?}", read.members);
        assert_eq!(
            (read.string_field("Since"), read.string_list_field("Policies").collect::<Vec<_>>()),
            ("2031", vec!["p"])
        );
        assert!(!record.members.contains_key("Roles"));
    }
}
