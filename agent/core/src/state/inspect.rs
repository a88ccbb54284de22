//! Describes the records of a snapshot for `snapshot inspect` and `snapshot decode`, without building the state.

use std::io::Read;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::snapshot::read_records;
use super::stored::{DecodeError, size_of_postcard};
use super::tables::{Collection, Document, Record};

/// One record of a snapshot.
pub struct SnapshotRecord(Record);

/// Passes each record of a stored state to `each`.
///
/// # Errors
/// The state is damaged, or was written by a newer version.
pub fn for_each_record(from: &mut impl Read, mut each: impl FnMut(&SnapshotRecord)) -> Result<u64, DecodeError> {
    read_records(from, |record| {
        each(&SnapshotRecord(record));
        Ok(())
    })
}

impl SnapshotRecord {
    /// Returns the name of the record's type. Where Consul has the same type, this is Consul's name.
    pub fn type_name(&self) -> String {
        let name = match &self.0 {
            Record::Document(document) => return collection_name(document.collection),
            Record::Node(_) => "Node",
            Record::Service(_) => "Service",
            Record::Check(_) => "Check",
            Record::Kv(_) => "KVS",
            Record::Tombstone(..) => "Tombstone",
            Record::Session(_) => "Session",
            Record::LockDelay(..) => "LockDelay",
            Record::Autopilot(_) => "Autopilot",
            Record::Plugin(_) => "Plugin",
            Record::PluginFile { .. } => "PluginFile",
            Record::PluginChunk(_) => "PluginChunk",
            Record::RestoreChunk { .. } => "RestoreChunk",
            Record::Start { .. }
            | Record::End { .. }
            | Record::ServiceIndex(..)
            | Record::NodeIndex(..)
            | Record::PluginIndexes(_)
            | Record::DocumentIndexes(..) => "Index",
        };
        name.to_owned()
    }

    /// The uncompressed size of the record, in bytes.
    pub fn size_bytes(&self) -> u64 {
        size_of_postcard(&self.0) as u64
    }

    /// The key, if this is a KV entry.
    pub fn key(&self) -> Option<&str> {
        if let Record::Kv(entry) = &self.0 { Some(&entry.key) } else { None }
    }

    /// Returns the record's document, if it is one.
    pub fn document(&self) -> Option<&Document> {
        match &self.0 {
            Record::Document(document) => Some(document),
            _ => None,
        }
    }

    /// The content as JSON, including secrets. `None` for indexes and for chunks of files.
    pub fn data(&self) -> Option<Value> {
        Some(match &self.0 {
            Record::Node(node) => fields_of(node),
            Record::Service(service) => fields_of(service),
            Record::Check(check) => fields_of(check),
            Record::Session(session) => fields_of(session),
            Record::Autopilot(config) => fields_of(config),
            Record::Document(document) => document_data(document),
            Record::Kv(entry) => json!({
                "Key": entry.key, "Value": BASE64_STANDARD.encode(&entry.value), "Flags": entry.flags,
                "Session": entry.session, "LockIndex": entry.lock_index,
                "CreateIndex": entry.create_index, "ModifyIndex": entry.modify_index,
            }),
            Record::Tombstone(key, index) => json!({"Key": key, "Index": index}),
            Record::LockDelay(key, until_ms) => json!({"Key": key, "UntilMs": until_ms}),
            Record::Plugin(plugin) => json!({"Name": plugin.name}),
            Record::PluginFile { digest, size, .. } => json!({"Digest": digest.to_string(), "Size": size}),
            _ => return None,
        })
    }
}

fn collection_name(collection: Collection) -> String {
    match collection {
        Collection::Query => "PreparedQuery".to_owned(),
        Collection::AuthMethod | Collection::BindingRule => format!("ACL{collection:?}"),
        other => format!("{other:?}").replace("Acl", "ACL"),
    }
}

/// The fields of a record, with names in the style of the API: `service_id` becomes `ServiceID`.
fn fields_of(record: &impl Serialize) -> Value {
    let word = |word: &str| match word.split_at_checked(1) {
        Some((first, rest)) if !matches!(word, "id" | "ttl") => first.to_uppercase() + rest,
        _ => word.to_uppercase(),
    };
    let Ok(Value::Object(fields)) = serde_json::to_value(record) else { return Value::Null };
    Value::Object(fields.into_iter().map(|(name, value)| (name.split('_').map(word).collect(), value)).collect())
}

fn document_data(document: &Document) -> Value {
    let mut fields: Map<String, Value> = serde_json::from_str(&document.text)
        .unwrap_or_else(|_| Map::from_iter([("Text".to_owned(), Value::from(&*document.text))]));
    let (id, name) = match document.collection {
        Collection::AclToken => ("AccessorID", "SecretID"),
        _ => ("ID", "Name"),
    };
    fields.entry(id).or_insert_with(|| document.id.as_str().into());
    if let Some(first) = document.names.first() {
        fields.entry(name).or_insert_with(|| first.as_str().into());
    }
    fields.insert("CreateIndex".to_owned(), document.create_index.into());
    fields.insert("ModifyIndex".to_owned(), document.modify_index.into());
    fields.into()
}
