//! Config entries: central configuration for services and their proxies.

use std::sync::Arc;

use agent_core::state::State;
use agent_core::state::document::SOURCE_DATACENTER_FIELD;
use agent_core::state::tables::{Collection, Document, DocumentOp, Index};
use serde_json::{Map, Value};

use super::namespaced::{DEFAULT_NAMESPACE, NamespacedName};
use super::{Kind, ShapeError, UnknownKind, shape};

/// The fixed entry name of `proxy-defaults` and `mesh`. Each of these kinds has only one entry.
const SINGLETON_ENTRY_NAME: &str = "global";

/// The fields that every kind accepts in addition to its own fields. `CreateIndex` and `ModifyIndex` are ignored on
/// input.
const COMMON_FIELDS: [&str; 6] = ["Kind", "Name", "Namespace", "Partition", "CreateIndex", "ModifyIndex"];

/// A config entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The kind.
    pub kind: Kind,
    /// The service name, or `global`.
    pub name: String,
    /// The remaining fields, under the names of Consul's API.
    pub members: Map<String, Value>,
    /// The datacenter from which the entry was replicated; empty for a local entry.
    pub source: String,
    /// The Raft index at which the entry was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

/// Why a value is not a config entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum DecodeError {
    /// The value is not an object.
    #[error("'' expected a map, got 'slice'")]
    NotAnObject,
    /// `Kind` is missing or is not a string.
    #[error("Payload does not contain a kind/Kind key at the top level")]
    MissingKind,
    /// `Kind` names no known kind.
    #[error(transparent)]
    UnknownKind(#[from] UnknownKind),
    /// The entry belongs to another namespace or partition.
    #[error("{field} {value:?} is not supported: remove the field or use \"default\"")]
    Tenancy { field: &'static str, value: String },
    /// The fields do not match the kind's schema.
    #[error(transparent)]
    Shape(#[from] ShapeError),
}

/// The name under which an entry is stored. Kinds with a single entry have a fixed name.
fn stored_name(kind: Kind, name: &str) -> &str {
    match kind {
        Kind::ProxyDefaults | Kind::Mesh => SINGLETON_ENTRY_NAME,
        Kind::ExportedServices => "default",
        _ => name,
    }
}

/// Returns the fields of a kind in display order. Without a kind, returns only the fields that all kinds have.
#[must_use]
pub fn field_order(kind: Option<Kind>) -> Vec<&'static str> {
    let own = kind.into_iter().flat_map(Kind::fields).map(|field| field.name);
    ["Kind", "Name"].into_iter().chain(own).chain(["Meta", "CreateIndex", "ModifyIndex"]).collect()
}

/// Returns the field names of the object at `path` in an entry. Returns `None` if the schema does not define an object
/// with fixed fields at that path.
#[must_use]
pub fn field_names_at(kind: Kind, path: &[&str]) -> Option<Vec<&'static str>> {
    let own = shape::fields_at(&shape::Shape::Object(kind.fields()), path)?.iter().map(|field| field.name);
    let common = COMMON_FIELDS.into_iter().chain(["Meta"]).filter(|_| path.is_empty());
    Some(own.chain(common).collect())
}

impl Entry {
    /// An entry without fields.
    #[must_use]
    pub fn new(kind: Kind, name: &str) -> Entry {
        Entry {
            kind,
            name: name.to_owned(),
            members: Map::new(),
            source: String::new(),
            create_index: 0,
            modify_index: 0,
        }
    }

    /// Decodes an entry from a request or a configuration file.
    ///
    /// # Errors
    /// The entry is malformed. The messages match Consul's.
    pub fn decode(written: &Value) -> Result<Entry, DecodeError> {
        let written = match written {
            Value::Array(blocks) if blocks.len() == 1 => &blocks[0],
            other => other,
        };
        let Value::Object(written) = written else { return Err(DecodeError::NotAnObject) };
        let mut own = Map::new();
        let mut common = Map::new();
        for (name, value) in written {
            let known = COMMON_FIELDS.iter().find(|known| name.replace('_', "").eq_ignore_ascii_case(known));
            match known {
                Some(known) => common.insert((*known).to_owned(), value.clone()),
                None => own.insert(name.clone(), value.clone()),
            };
        }
        let text = |name: &str| common.get(name).and_then(Value::as_str).unwrap_or_default();
        let Some(Value::String(wanted)) = common.get("Kind") else {
            return Err(DecodeError::MissingKind);
        };
        let kind = wanted.parse::<Kind>()?;
        for tenancy in ["Namespace", "Partition"] {
            if !matches!(text(tenancy), "" | "default") {
                return Err(DecodeError::Tenancy { field: tenancy, value: text(tenancy).to_owned() });
            }
        }
        // Accept `Meta` for every kind, although only the newer kinds define that field.
        let meta = own.iter().find(|(name, _)| name.eq_ignore_ascii_case("meta")).map(|(name, _)| name.clone());
        let meta = meta.and_then(|name| own.remove(&name)).filter(|meta| !meta.is_null());
        let mut members = shape::read(&own.into(), kind.fields())?;
        // Converters from HCL to JSON write a block as a list of objects.
        if let Some(config) = members.get_mut("Config")
            && let Some(blocks) = config.as_array().filter(|blocks| blocks.iter().all(Value::is_object))
        {
            *config = Value::Object(blocks.iter().filter_map(Value::as_object).flat_map(Map::clone).collect());
        }
        if let Some(meta) = meta {
            members.insert("Meta".to_owned(), meta);
        }
        Ok(Entry { members, ..Entry::new(kind, stored_name(kind, text("Name"))) })
    }

    /// Decodes a stored entry; `None` if this version does not know its kind.
    #[must_use]
    pub fn from_document(document: &Document) -> Option<Entry> {
        let (kind, _) = document.id.split_once('/')?;
        let mut members: Map<String, Value> = serde_json::from_str(&document.text).ok()?;
        let Some(Value::String(name)) = members.remove("Name") else { return None };
        let source = members
            .remove(SOURCE_DATACENTER_FIELD)
            .and_then(|source| source.as_str().map(str::to_owned))
            .unwrap_or_default();
        let Document { create_index, modify_index, .. } = *document;
        Some(Entry { members, source, create_index, modify_index, ..Entry::new(kind.parse().ok()?, &name) })
    }

    /// Returns the ID of the document that stores an entry. The entry's name is case-insensitive.
    #[must_use]
    pub fn id(kind: Kind, name: &str) -> String {
        // Consul's clients address the `mesh` entry as `mesh/mesh`.
        let name = if (kind, name) == (Kind::Mesh, "mesh") { SINGLETON_ENTRY_NAME } else { name };
        format!("{kind}/{}", name.to_lowercase())
    }

    /// Returns the operation that stores the entry. `cas` is the expected modify index; zero means the entry must not
    /// exist.
    #[must_use]
    pub fn put_op(&self, cas: Option<Index>) -> DocumentOp {
        let mut members = self.members.clone();
        members.insert("Name".to_owned(), self.name.as_str().into());
        let text = Value::Object(members).to_string();
        let document = Document::new(Collection::ConfigEntry, &Entry::id(self.kind, &self.name), text.into());
        DocumentOp::Put { document: Box::new(document), cas }
    }

    /// Returns the operation that deletes the entry. `cas` is the expected modify index.
    #[must_use]
    pub fn delete_op(&self, cas: Option<Index>) -> DocumentOp {
        DocumentOp::Delete { collection: Collection::ConfigEntry, id: Entry::id(self.kind, &self.name), cas }
    }

    /// Looks up an entry by kind and name.
    #[must_use]
    pub fn find(state: &State, kind: Kind, name: &str) -> Option<Entry> {
        state.document(Collection::ConfigEntry, &Entry::id(kind, name)).value.as_deref().and_then(Entry::from_document)
    }

    /// Lists the entries of one kind, or of all kinds, sorted by kind and name.
    #[must_use]
    pub fn list(state: &State, kind: Option<Kind>) -> Vec<Entry> {
        Entry::iter(state, kind).collect()
    }

    /// Decodes the entries of [`Entry::list`] one at a time.
    pub fn iter(state: &State, kind: Option<Kind>) -> impl Iterator<Item = Entry> {
        Entry::documents(state, kind).filter_map(|document| Entry::from_document(document))
    }

    /// Returns the documents of the entries of [`Entry::list`].
    pub fn documents(state: &State, kind: Option<Kind>) -> impl Iterator<Item = &Arc<Document>> {
        let prefix = kind.map(|kind| format!("{kind}/")).unwrap_or_default();
        state.documents_with_id_prefix(Collection::ConfigEntry, prefix).map(|(_, document)| document)
    }

    /// Like [`Entry::to_api_json`], but replaces the private key with a placeholder.
    #[must_use]
    pub fn to_redacted_api_json(&self) -> Value {
        let mut view = self.to_api_json();
        if self.kind == Kind::InlineCertificate {
            view["PrivateKey"] = "hidden".into();
        }
        view
    }

    /// Returns the stored entry with its kind, name and indexes. [`super::client_json`] converts it for API clients.
    #[must_use]
    pub fn to_api_json(&self) -> Value {
        let mut view = self.members.clone();
        view.insert("Kind".to_owned(), self.kind.name().into());
        let NamespacedName { namespace, name } = NamespacedName::from_config_entry_name(&self.name);
        view.insert("Name".to_owned(), name.into());
        if namespace != DEFAULT_NAMESPACE {
            view.insert("Namespace".to_owned(), namespace.into());
        }
        view.insert("CreateIndex".to_owned(), self.create_index.into());
        view.insert("ModifyIndex".to_owned(), self.modify_index.into());
        view.into()
    }

    /// Returns a string field, or an empty string if it is missing.
    #[must_use]
    pub fn string_field(&self, member: &str) -> &str {
        self.members.get(member).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the non-empty values at the dotted `path`. The path may lead into a field that has no schema.
    pub(super) fn values_at_path(&self, path: &str) -> Vec<&Value> {
        shape::values_at_path_in_object(&self.members, path)
    }

    /// Returns a list field, or an empty list if it is missing.
    #[must_use]
    pub fn list_field(&self, member: &str) -> &[Value] {
        array_items(self.members.get(member))
    }
}

/// Returns the items of an optional list.
pub(super) fn array_items(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Returns the objects in an optional list, for editing. Null items are skipped.
pub(super) fn objects_mut(list: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    list.and_then(Value::as_array_mut).into_iter().flatten().filter(|item| item.is_object())
}

/// Returns a string field of an object, or an empty string if it is missing.
pub(super) fn string_field_of<'a>(object: &'a Value, member: &str) -> &'a str {
    object.get(member).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_config_entry_is_unchanged_after_conversion_to_a_document_and_back() {
        let written = json!({
            "kind": "service-defaults", "name": "Web", "protocol": "http", "external_sni": "a.b", "meta": {"a": "b"},
            "namespace": "default", "ModifyIndex": 7,
        });
        let entry = Entry::decode(&written).expect("it is one");
        let DocumentOp::Put { document, cas: Some(3) } = entry.put_op(Some(3)) else { panic!("it is written") };
        assert_eq!(document.id, "service-defaults/web");
        assert_eq!(Entry::from_document(&document), Some(entry.clone()));
        let expected = json!({
            "Kind": "service-defaults", "Name": "Web", "Protocol": "http", "MeshGateway": {}, "Expose": {},
            "ExternalSNI": "a.b", "Meta": {"a": "b"}, "CreateIndex": 0, "ModifyIndex": 0,
        });
        assert_eq!(entry.to_api_json(), expected);
    }

    #[test]
    fn malformed_entries_are_rejected() {
        for (written, why) in [
            (json!({}), "Payload does not contain a kind/Kind key at the top level"),
            (json!({"Kind": "odd"}), "invalid config entry kind: odd"),
            (json!([1, 2]), "'' expected a map, got 'slice'"),
            (
                json!({"Kind": "service-defaults", "Name": "a", "Namespace": "b"}),
                "Namespace \"b\" is not supported: remove the field or use \"default\"",
            ),
        ] {
            assert_eq!(Entry::decode(&written).map_err(|error| error.to_string()), Err(why.to_owned()));
        }
    }
}
