//! Content-addressed storage for the keys, definitions and plugin files of revisions.
//!
//! A blob is stored as chunks, so an interrupted transfer continues at the first missing chunk. A blob is *complete*
//! once its digest has been verified and a completion marker has been stored. Readers see only complete blobs.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp, UnixMs};

/// The size of every chunk except the last chunk of a blob. Five chunks fit into one Raft command.
pub const CHUNK_BYTES: usize = 64 << 10;

/// The maximum size of a blob.
pub const BLOB_BYTES_MAX: u64 = crate::state::plugin::RELEASE_FILE_BYTES_MAX;

/// Identifies a blob. The digest is a string in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BlobRef {
    /// The SHA-256 digest of the content.
    #[serde(with = "readable_digest")]
    pub digest: Digest,
    /// The size in bytes.
    pub size: u64,
}

/// Serializes a digest as `sha256:HEX` in JSON, and as 32 bytes in postcard.
pub mod readable_digest {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Digest;

    /// Encodes a digest.
    ///
    /// # Errors
    /// The serializer failed.
    pub fn serialize<S: Serializer>(digest: &Digest, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() { to.collect_str(digest) } else { digest.serialize(to) }
    }

    /// Decodes a digest.
    ///
    /// # Errors
    /// The input is not a digest.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Digest, D::Error> {
        match from.is_human_readable() {
            true => Digest::parse(&String::deserialize(from)?).map_err(D::Error::custom),
            false => Digest::deserialize(from),
        }
    }
}

impl BlobRef {
    /// The reference to `content`.
    pub fn of(content: &[u8]) -> BlobRef {
        BlobRef { digest: Digest::of(content), size: content.len() as u64 }
    }

    /// Returns the number of chunks. An empty blob has no chunks.
    pub fn chunk_count(&self) -> u32 {
        u32::try_from(self.size.div_ceil(CHUNK_BYTES as u64)).unwrap_or(u32::MAX)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Chunk {
    data: String,
}

/// Marks a blob as complete and verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CompletionMarker {
    /// The size in bytes.
    pub size: u64,
    /// When the blob was verified and marked as complete.
    pub sealed_ms: UnixMs,
}

/// Why a blob cannot be marked as complete and verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlobVerificationError {
    /// A chunk has not been stored.
    #[error("chunk {0} is missing")]
    Missing(u32),
    /// The stored chunks do not match the blob's size or digest.
    #[error("the content does not match its digest")]
    Mismatch,
}

fn chunk_id(digest: &Digest, number: u32) -> String {
    format!("{}/{number}", digest.hex())
}

fn put_document_op(id: &str, value: &impl Serialize) -> DocumentOp {
    let text = serde_json::to_string(value).expect("strings and numbers can be serialized");
    DocumentOp::Put { document: Box::new(Document::new(Collection::Blob, id, text.into())), cas: None }
}

/// Stores a chunk, unless the blob is marked as complete: the content of a complete blob never changes.
pub fn ops_to_put_chunk(digest: &Digest, number: u32, data: &[u8]) -> [DocumentOp; 2] {
    let unsealed = DocumentOp::Expect { collection: Collection::Blob, id: digest.hex(), index: 0 };
    [unsealed, put_document_op(&chunk_id(digest, number), &Chunk { data: STANDARD.encode(data) })]
}

/// Returns the operations that store a blob of at most [`CHUNK_BYTES`] and mark it as complete.
pub fn ops_to_put_single_chunk_blob(content: &[u8], now_ms: UnixMs) -> Vec<DocumentOp> {
    let BlobRef { digest, size } = BlobRef::of(content);
    let chunk = (size > 0).then(|| put_document_op(&chunk_id(&digest, 0), &Chunk { data: STANDARD.encode(content) }));
    chunk.into_iter().chain([put_document_op(&digest.hex(), &CompletionMarker { size, sealed_ms: now_ms })]).collect()
}

/// Returns the operations that store content which this server already has, as one list for each command.
pub fn ops_to_put_own_blob(content: &[u8], now_ms: UnixMs) -> Vec<Vec<DocumentOp>> {
    if content.len() <= CHUNK_BYTES {
        return vec![ops_to_put_single_chunk_blob(content, now_ms)];
    }
    let BlobRef { digest, size } = BlobRef::of(content);
    let chunks =
        (0..).zip(content.chunks(CHUNK_BYTES)).map(|(number, data)| ops_to_put_chunk(&digest, number, data).into());
    chunks.chain([vec![put_document_op(&digest.hex(), &CompletionMarker { size, sealed_ms: now_ms })]]).collect()
}

/// Verifies the stored chunks, and returns the operation that marks the blob as complete by storing its
/// `CompletionMarker`. The caller must not write or delete chunks of the blob until that operation has been applied.
/// This function hashes the whole blob, so do not call it on an async runtime thread.
///
/// # Errors
/// A chunk is missing or wrong.
pub fn verify_and_mark_complete(
    state: &State,
    blob: &BlobRef,
    now_ms: UnixMs,
) -> Result<DocumentOp, BlobVerificationError> {
    let content = state.joined_chunks(blob)?;
    if BlobRef::of(&content) != *blob {
        return Err(BlobVerificationError::Mismatch);
    }
    Ok(put_document_op(&blob.digest.hex(), &CompletionMarker { size: blob.size, sealed_ms: now_ms }))
}

/// Returns the operations that delete a blob, starting with the `CompletionMarker` that marks it as complete. Write the
/// operations in order, in as many commands as necessary.
pub fn ops_to_delete_blob(state: &State, digest: &Digest) -> Vec<DocumentOp> {
    let documents = state.documents_with_id_prefix(Collection::Blob, digest.hex());
    documents
        .map(|(_, document)| DocumentOp::Delete {
            collection: Collection::Blob,
            id: document.id.clone(),
            cas: Some(document.modify_index),
        })
        .collect()
}

impl State {
    /// Returns the record that marks a blob as complete and verified, or `None` if the blob has none.
    pub fn blob_completion_marker(&self, digest: &Digest) -> Option<CompletionMarker> {
        serde_json::from_str(&self.document(Collection::Blob, &digest.hex()).value?.text).ok()
    }

    /// Whether the blob is stored completely.
    pub fn has_blob(&self, blob: &BlobRef) -> bool {
        self.blob_completion_marker(&blob.digest).is_some_and(|seal| seal.size == blob.size)
    }

    /// The content of a complete blob.
    pub fn blob(&self, blob: &BlobRef) -> Option<Vec<u8>> {
        self.has_blob(blob).then(|| self.joined_chunks(blob).ok())?
    }

    /// Returns one chunk of a blob, even if the blob is incomplete.
    pub fn blob_chunk(&self, digest: &Digest, number: u32) -> Option<Vec<u8>> {
        let document = self.document(Collection::Blob, &chunk_id(digest, number)).value?;
        STANDARD.decode(serde_json::from_str::<Chunk>(&document.text).ok()?.data).ok()
    }

    /// Returns the number of a blob's first missing chunk.
    pub fn first_missing_chunk(&self, blob: &BlobRef) -> Option<u32> {
        (0..blob.chunk_count())
            .find(|number| self.document(Collection::Blob, &chunk_id(&blob.digest, *number)).value.is_none())
    }

    /// The digests of all complete and incomplete blobs.
    pub fn blob_digests(&self) -> std::collections::BTreeSet<Digest> {
        let ids = self.documents_with_id_prefix(Collection::Blob, "").map(|(id, _)| id.split('/').next().unwrap_or(id));
        ids.filter_map(|id| Digest::parse(id).ok()).collect()
    }

    fn joined_chunks(&self, blob: &BlobRef) -> Result<Vec<u8>, BlobVerificationError> {
        let mut content = Vec::new();
        for number in 0..blob.chunk_count() {
            content.extend(self.blob_chunk(&blob.digest, number).ok_or(BlobVerificationError::Missing(number))?);
        }
        Ok(content)
    }
}
