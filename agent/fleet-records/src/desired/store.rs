//! The hub's store of revisions and their blobs: uploads, retention and the deletion of unused blobs.
//!
//! One document serves as an optimistic lock. Every write that stores a revision or deletes blobs also updates the lock
//! document with a check-and-set. A write that assumes that a blob exists, or that it is unused, fails if the lock
//! document has changed in the meantime.
//!
//! Chunks are written only once. An unchanged lock document therefore also proves that the chunks of a blob have not
//! changed since they were hashed.

use std::collections::{BTreeMap, BTreeSet};

use agent_compat::sort::CompactSort;
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::blob::{self, BlobRef, BlobVerificationError, CHUNK_BYTES};
use agent_core::state::bundle::RevisionId;
use agent_core::state::document::{OPS_MAX, TEXT_BYTES_MAX};

use crate::applied::AppliedRecords;
use crate::desired::RevisionRecords;
use crate::rollout::RolloutRecords;
pub use agent_core::state::restore::issued_ids::newest_revision_id;
use agent_core::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};

use super::check::distinct_blobs;
use super::limits::{DOCUMENT_OVERHEAD_BYTES, REVISION_BYTES_MAX, blob_storage_bytes};
use super::{Revision, RevisionHeader};

/// The number of revisions that are retained, in addition to the revisions of the latest rollout.
pub const REVISIONS_MAX: usize = 20;

/// The storage limit for the retained revisions. It is enough for the newest revision and the two revisions of the
/// latest rollout.
const RETAINED_REVISIONS_BYTES_MAX: u64 = 3 * REVISION_BYTES_MAX;

/// The storage limit for all blobs. It leaves space for the retained revisions plus one new revision of the maximum
/// size. Deleting the unused blobs therefore always makes enough space for an upload.
pub const STORE_BYTES_MAX: u64 = RETAINED_REVISIONS_BYTES_MAX + REVISION_BYTES_MAX + (8 << 20);

/// An unused blob may belong to an upload in progress, so it is not deleted at once. It is kept until this many
/// revisions have been stored since the blob was written.
const UNUSED_BLOB_GRACE_REVISIONS: usize = 3;

const OPTIMISTIC_LOCK_DOCUMENT_ID: &str = "guard";

fn document_modify_index(state: &State, collection: Collection, id: &str) -> Index {
    state.document(collection, id).value.map_or(0, |document| document.modify_index)
}

fn document_unchanged_precondition(state: &State, collection: Collection, id: &str) -> DocumentOp {
    DocumentOp::Expect { collection, id: id.to_owned(), index: document_modify_index(state, collection, id) }
}

pub(crate) fn op_to_bump_optimistic_lock(state: &State) -> DocumentOp {
    let index = document_modify_index(state, Collection::Revision, OPTIMISTIC_LOCK_DOCUMENT_ID);
    let document =
        Document::new(Collection::Revision, OPTIMISTIC_LOCK_DOCUMENT_ID, format!("{{\"Previous\":{index}}}").into());
    DocumentOp::Put { document: Box::new(document), cas: Some(index) }
}

/// Returns the total storage of all blobs in bytes, including the overhead that [`blob_storage_bytes`] counts.
pub fn stored_bytes(state: &State) -> u64 {
    let content = |text: &str| text.len().saturating_sub(64) as u64 * 3 / 4;
    state
        .documents_with_id_prefix(Collection::Blob, "")
        .map(|(_, document)| content(&document.text) + DOCUMENT_OVERHEAD_BYTES)
        .sum()
}

/// Stores a revision whose blobs all exist in `state`.
pub fn ops_to_put_revision(state: &State, header: &RevisionHeader) -> Vec<DocumentOp> {
    vec![op_to_bump_optimistic_lock(state), DocumentOp::Put { document: Box::new(header.document()), cas: Some(0) }]
}

/// Stores consecutive chunks of a blob, except chunks that already exist. `data` has at most five chunks.
pub fn ops_to_put_chunks(state: &State, digest: &Digest, first: u32, data: &[u8]) -> Vec<DocumentOp> {
    let chunks = (first..).zip(data.chunks(CHUNK_BYTES));
    let missing = chunks.filter(|(number, _)| state.blob_chunk(digest, *number).is_none());
    let once = |op| match op {
        DocumentOp::Put { document, .. } => DocumentOp::Put { document, cas: Some(0) },
        other => other,
    };
    missing.flat_map(|(number, chunk)| blob::ops_to_put_chunk(digest, number, chunk)).map(once).collect()
}

/// Returns the operations that store each of `contents` as a blob, grouped into as few commands as possible. Each
/// content must fit into one chunk.
pub fn ops_to_put_single_chunk_blobs(state: &State, contents: &[Vec<u8>], now_ms: UnixMs) -> Vec<Vec<DocumentOp>> {
    let (mut commands, mut bytes): (Vec<Vec<DocumentOp>>, usize) = (Vec::new(), 0);
    for content in contents.iter().filter(|content| !state.has_blob(&BlobRef::of(content))) {
        let ops = blob::ops_to_put_single_chunk_blob(content, now_ms);
        let text_bytes = content.len().div_ceil(3) * 4 + 128;
        match commands.last_mut() {
            Some(last) if last.len() + ops.len() <= OPS_MAX && bytes + text_bytes <= TEXT_BYTES_MAX => last.extend(ops),
            _ => {
                commands.push(ops);
                bytes = 0;
            }
        }
        bytes += text_bytes;
    }
    commands
}

/// Verifies a blob's chunks against its digest, and returns the operations that mark the blob as complete.
///
/// # Errors
/// Returns the errors of [`blob::verify_and_mark_complete`].
pub fn ops_to_complete_blob(
    state: &State,
    blob: &BlobRef,
    now_ms: UnixMs,
) -> Result<Vec<DocumentOp>, BlobVerificationError> {
    Ok(vec![
        document_unchanged_precondition(state, Collection::Revision, OPTIMISTIC_LOCK_DOCUMENT_ID),
        blob::verify_and_mark_complete(state, blob, now_ms)?,
    ])
}

/// Returns the blobs of a stored revision, including the manifest blob. Returns `None` if the manifest cannot be
/// decoded.
fn blobs_of(state: &State, header: &RevisionHeader) -> Option<BTreeSet<BlobRef>> {
    let mut all = distinct_blobs(&state.revision(header.id)?);
    all.insert(header.manifest);
    Some(all)
}

/// Reads the storage of revisions from the [`State`].
pub trait RevisionStorage {
    /// The digests of the blobs that stored revisions use. This decodes every revision.
    fn blobs_used_by_revisions(&self) -> BTreeSet<Digest>;
}

impl RevisionStorage for State {
    fn blobs_used_by_revisions(&self) -> BTreeSet<Digest> {
        let all = self.revision_headers().into_iter().filter_map(|header| blobs_of(self, &header));
        all.flatten().map(|blob| blob.digest).collect()
    }
}

/// Deletes old revisions and unused blobs in several steps. A garbage collection ends early if a new revision is
/// stored, or if a rollout starts for a revision that was going to be deleted. The next garbage collection completes
/// the work.
#[derive(Debug)]
pub struct GarbageCollection {
    /// The revision that was the newest when these deletions were planned.
    newest: RevisionId,
    revisions: Vec<RevisionId>,
    blobs: Vec<Digest>,
}

impl GarbageCollection {
    /// Plans the garbage collection that runs after a revision is stored. Recently written blobs are kept even if
    /// unused, because they may belong to an upload in progress. Planning decodes every revision.
    pub fn plan_after_new_revision(state: &State) -> GarbageCollection {
        let headers = state.revision_headers();
        let oldest_recent = headers.iter().rev().nth(UNUSED_BLOB_GRACE_REVISIONS - 1);
        let index = |header: &RevisionHeader| {
            document_modify_index(state, Collection::Revision, &Revision::document_id(header.id))
        };
        let recent = oldest_recent.map_or(0, index);
        GarbageCollection::plan_deletions(state, |_, written| written > recent)
    }

    /// Plans a garbage collection that frees space in a full store. It deletes all unused blobs except those in
    /// `upload`. Planning decodes every revision.
    pub fn plan_to_free_space(state: &State, upload: &BTreeSet<Digest>) -> GarbageCollection {
        GarbageCollection::plan_deletions(state, |digest, _| upload.contains(digest))
    }

    /// Plans the deletion of an upload whose chunks do not match `digest`.
    pub fn plan_for_corrupt_upload(state: &State, digest: Digest) -> GarbageCollection {
        let blobs = state.blob_completion_marker(&digest).is_none().then_some(digest).into_iter().collect();
        GarbageCollection { newest: newest_revision_id(state), revisions: Vec::new(), blobs }
    }

    fn plan_deletions(state: &State, is_spared: impl Fn(&Digest, Index) -> bool) -> GarbageCollection {
        let mut sweep =
            GarbageCollection { newest: newest_revision_id(state), revisions: Vec::new(), blobs: Vec::new() };
        let pinned = state.rollout_head().unwrap_or_default().pinned_revisions();
        let is_pinned = |id: RevisionId| id == sweep.newest || pinned.contains(&id);
        let mut headers: Vec<_> = state.revision_headers().into_iter().rev().enumerate().collect();
        headers.compact_sort_by_key(|(_, header)| !is_pinned(header.id));
        // A hub can be a target too, and has one store of blobs for both roles.
        let applied = state.applied_blobs();
        let mut used = BTreeSet::new();
        let mut bytes = 0;
        let mut expired = Vec::new();
        for (age, header) in headers {
            // Delete nothing if a manifest cannot be decoded, because a revision in a newer format may use any blob.
            let Some(mut own) = blobs_of(state, &header) else { return sweep };
            own.retain(|blob| !used.contains(&blob.digest));
            let with_own = bytes + own.iter().map(blob_storage_bytes).sum::<u64>();
            if is_pinned(header.id) || age < REVISIONS_MAX && with_own <= RETAINED_REVISIONS_BYTES_MAX {
                used.extend(own.iter().map(|blob| blob.digest));
                bytes = with_own;
            } else {
                expired.push(header.id);
            }
        }
        sweep.revisions = expired;
        let unused = blob_modify_indexes(state)
            .into_iter()
            .filter(|(digest, _)| !used.contains(digest) && !applied.contains(digest));
        sweep.blobs = unused.filter(|(digest, index)| !is_spared(digest, *index)).map(|(digest, _)| digest).collect();
        sweep
    }

    /// Returns the operations for the next Raft command, or none if the garbage collection has ended. Call this method
    /// with the new state after each attempt to write a command.
    pub fn next_batch(&mut self, state: &State) -> Vec<DocumentOp> {
        let head = state.rollout_head().unwrap_or_default();
        if newest_revision_id(state) != self.newest
            || self.revisions.iter().any(|id| head.pinned_revisions().contains(id))
        {
            return Vec::new();
        }
        self.revisions.retain(|id| state.revision_header(*id).is_some());
        let mut ops = vec![op_to_bump_optimistic_lock(state)];
        if !self.revisions.is_empty() {
            ops.push(head.expect_unchanged_op());
            let delete =
                |id| DocumentOp::Delete { collection: Collection::Revision, id: Revision::document_id(id), cas: None };
            ops.extend(self.revisions.iter().copied().map(delete));
        } else {
            while self.blobs.last().is_some_and(|digest| blob::ops_to_delete_blob(state, digest).is_empty()) {
                self.blobs.pop();
            }
            // Deleting a blob may take several commands. In between, an upload of the same content may finish, and mark
            // the blob as complete. Deleting more chunks would then corrupt a blob that readers can see. Each command
            // therefore fails if the blob's `CompletionMarker` has changed.
            let delete = |digest: &Digest| {
                [document_unchanged_precondition(state, Collection::Blob, &digest.hex())]
                    .into_iter()
                    .chain(blob::ops_to_delete_blob(state, digest))
            };
            ops.extend(self.blobs.iter().rev().flat_map(delete).take(OPS_MAX));
        }
        ops.truncate(if ops.len() == 1 { 0 } else { OPS_MAX });
        ops
    }
}

/// The index of the last write to each complete or incomplete blob.
fn blob_modify_indexes(state: &State) -> BTreeMap<Digest, Index> {
    let mut writes = BTreeMap::new();
    for (id, document) in state.documents_with_id_prefix(Collection::Blob, "") {
        if let Ok(digest) = Digest::parse(id.split('/').next().unwrap_or(id)) {
            let last = writes.entry(digest).or_default();
            *last = document.modify_index.max(*last);
        }
    }
    writes
}

impl Revision {
    /// Returns the documents that store this revision and its manifest, but not the content of its items. Writing them
    /// bypasses validation and the check for concurrent blob deletions, so this method is only for tests and
    /// benchmarks.
    pub fn documents(&self) -> Vec<Document> {
        let content = self.manifest();
        let manifest = BlobRef::of(&content);
        let seal = blob::CompletionMarker { size: manifest.size, sealed_ms: self.created_ms };
        let seal = serde_json::to_string(&seal).expect("numbers can be serialized");
        let (author, accessor, message) = Default::default();
        let header =
            RevisionHeader { id: self.id, created_ms: self.created_ms, base: 0, author, accessor, message, manifest };
        let chunks = ops_to_put_chunks(&State::default(), &manifest.digest, 0, &content).into_iter();
        let chunks =
            chunks.filter_map(|op| if let DocumentOp::Put { document, .. } = op { Some(*document) } else { None });
        chunks
            .chain([Document::new(Collection::Blob, &manifest.digest.hex(), seal.into()), header.document()])
            .collect()
    }
}
