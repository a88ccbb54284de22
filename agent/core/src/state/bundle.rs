//! Applies the desired state that a fleet hub sent, in one step. The fleet's rules choose the operations.
//!
//! Values and plugin files are read from blobs that earlier commands stored, so the command stays small.

use serde::{Deserialize, Serialize};

use super::command::{KvOp, KvWrite, Refusal, Reply};
use super::plugin::CHUNK_BYTES;
use super::tables::{Collection, DocumentOp, PluginVersion};
use super::write::WriteContext;
use crate::state::blob::BlobRef;

/// The number of a revision. Revision 0 is empty, and is not stored.
pub type RevisionId = u64;

/// The prefix of the ID of the document that records a key of the applied bundle.
pub const APPLIED_KEY_ID_PREFIX: &str = "item/1/";

/// One operation of [`super::Command::ApplyBundle`]. Add new variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BundleOp {
    /// Writes or deletes a document, or checks its modify index.
    Document(DocumentOp),
    /// Sets a key to the content of a blob.
    PutKey(String, BlobRef),
    /// Deletes a key.
    DeleteKey(String),
    /// Deletes the keys under a prefix, except the keys that are recorded as part of the applied desired state.
    PrunePrefix(String),
    /// Copies a blob into the plugin store, and publishes it under a name.
    PutPlugin(String, Box<PluginVersion>),
    /// Removes a plugin from the store.
    RemovePlugin(String),
}

impl WriteContext<'_> {
    /// Applies all operations atomically. Replies false, and changes nothing, if a condition fails or a blob is
    /// missing.
    pub(super) fn apply_bundle(&mut self, ops: &[BundleOp]) -> Reply {
        let done = self.run_atomically(|draft| ops.iter().try_for_each(|op| draft.apply_bundle_op(op)));
        done.map_or_else(|stopped| stopped, |()| Reply::Bool(true))
    }

    fn apply_bundle_op(&mut self, op: &BundleOp) -> Result<(), Reply> {
        let result = match op {
            BundleOp::Document(op) => return self.apply_document_op(op),
            BundleOp::PutKey(key, content) => {
                let value = self.state.blob(content).ok_or(Reply::Bool(false))?.into();
                self.apply_kv_op(&KvOp::Set(KvWrite { key: key.clone(), value, flags: 0 })).map(drop)
            }
            BundleOp::DeleteKey(key) => self.apply_kv_op(&KvOp::Delete { key: key.clone() }).map(drop),
            BundleOp::PrunePrefix(prefix) => self.prune_keys_not_in_bundle(prefix),
            BundleOp::PutPlugin(name, version) => {
                let content = self.state.blob(&BlobRef { digest: version.digest, size: version.size });
                self.put_plugin(name, version, &content.ok_or(Reply::Bool(false))?)
            }
            BundleOp::RemovePlugin(name) => {
                self.remove_plugin(name);
                Ok(())
            }
        };
        result.map_err(Reply::Refused)
    }

    fn prune_keys_not_in_bundle(&mut self, prefix: &str) -> Result<(), Refusal> {
        let is_extra = |key: &String| {
            self.state.document(Collection::Applied, &format!("{APPLIED_KEY_ID_PREFIX}{key}")).value.is_none()
        };
        let extra: Vec<String> =
            self.state.kv.entries_with_prefix(prefix).map(|entry| entry.key.clone()).filter(is_extra).collect();
        extra.into_iter().try_for_each(|key| self.apply_kv_op(&KvOp::Delete { key }).map(drop))
    }

    fn put_plugin(&mut self, name: &str, version: &PluginVersion, content: &[u8]) -> Result<(), Refusal> {
        // Discard an unfinished upload that claims this digest. Its chunks have not been verified yet, so they may be
        // wrong.
        if self.state.plugin_files.get(&version.digest).is_some_and(|file| !file.is_complete()) {
            self.state.plugin_files.remove(&version.digest);
        }
        for (number, chunk) in (0..).zip(content.chunks(CHUNK_BYTES as usize)) {
            self.store_plugin_chunk(&version.digest, version.size, number * CHUNK_BYTES, &chunk.into())?;
        }
        self.publish_plugin_version(name, version, None).map(drop)
    }
}
