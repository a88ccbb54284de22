//! Reads and writes the documents of [`Collection::Site`].

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::ca::enrollment::VersionedRecord;
use crate::state::State;
use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, Document, DocumentOp};

/// Decodes a record. Returns `None` if it is not of this type.
pub fn decode<T: DeserializeOwned>(document: &Document) -> Option<VersionedRecord<T>> {
    Some(VersionedRecord { content: DocumentBody::parse(&document.text).ok()?, index: document.modify_index })
}

/// Reads the record with this ID.
pub fn load_record<T: DeserializeOwned>(state: &State, id: &str) -> Option<VersionedRecord<T>> {
    decode(&*state.document(Collection::Site, id).value?)
}

/// Returns a record that is not stored yet.
pub fn new_record<T>(known: T) -> VersionedRecord<T> {
    VersionedRecord { content: DocumentBody::new(known), index: 0 }
}

/// Returns the document that holds a record.
pub fn encode<T: Serialize>(id: &str, record: &VersionedRecord<T>) -> Document {
    Document::new(Collection::Site, id, record.content.to_json().expect("a struct serializes to a JSON object"))
}

/// Writes a record unless it has changed since it was read.
pub fn store_record_op<T: Serialize>(id: &str, record: &VersionedRecord<T>) -> DocumentOp {
    DocumentOp::Put { document: Box::new(encode(id, record)), cas: Some(record.index) }
}
