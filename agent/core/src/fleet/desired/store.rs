//! The hub's store of revisions and their blobs: uploads, retention and the deletion of unused blobs.
//!
//! A *guard* document is incremented with a check-and-set whenever a revision is stored or blobs are deleted. Some
//! writes assume that a blob exists, or that a blob is unused. Such a write checks the guard, and fails if the guard
//! has changed, because the assumption may have become false. Chunks are written only once, so an unchanged guard also
//! proves that the chunks of a blob have not changed since they were hashed.

use std::collections::{BTreeMap, BTreeSet};

use super::check::distinct_blobs;
use super::limits::{DOCUMENT_OVERHEAD_BYTES, REVISION_BYTES_MAX, blob_storage_bytes};
use super::{Revision, RevisionHeader, RevisionId};
use crate::digest::Digest;
use crate::fleet::blob::{self, BlobRef, CHUNK_BYTES, SealError};
use crate::state::State;
use crate::state::document::{OPS_MAX, TEXT_BYTES_MAX};
use crate::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};

/// The number of revisions that are retained, in addition to the revisions of the latest rollout.
pub const REVISIONS_MAX: usize = 20;

/// The storage limit for the retained revisions. It is enough for the newest revision and the two revisions of the
/// latest rollout.
const RETAINED_BYTES_MAX: u64 = 3 * REVISION_BYTES_MAX;

/// The storage limit for all blobs. The upload of a revision always fits after unused blobs have been deleted.
pub const STORE_BYTES_MAX: u64 = RETAINED_BYTES_MAX + REVISION_BYTES_MAX + (8 << 20);

/// An unused blob is kept until this many revisions have been stored since the blob was written, because the blob may
/// belong to an upload in progress.
const UNUSED_BLOB_GRACE_REVISIONS: usize = 3;

const CAS_GUARD_DOCUMENT_ID: &str = "guard";

fn document_modify_index(state: &State, collection: Collection, id: &str) -> Index {
    state.document(collection, id).value.map_or(0, |document| document.modify_index)
}

fn expect_document_unchanged(state: &State, collection: Collection, id: &str) -> DocumentOp {
    DocumentOp::Expect { collection, id: id.to_owned(), index: document_modify_index(state, collection, id) }
}

fn bump_cas_guard_op(state: &State) -> DocumentOp {
    let index = document_modify_index(state, Collection::Revision, CAS_GUARD_DOCUMENT_ID);
    let document =
        Document::new(Collection::Revision, CAS_GUARD_DOCUMENT_ID, format!("{{\"Previous\":{index}}}").into());
    DocumentOp::Put { document: Box::new(document), cas: Some(index) }
}

/// The number of the newest stored revision. A sweep never deletes that revision, so its number is not reused.
pub fn newest_revision_id(state: &State) -> RevisionId {
    state.revision_headers().last().map_or(0, |header| header.id)
}

/// The storage that all blobs take, in the unit of [`blob_storage_bytes`].
pub fn stored_bytes(state: &State) -> u64 {
    let content = |text: &str| text.len().saturating_sub(64) as u64 * 3 / 4;
    state
        .documents_with_id_prefix(Collection::Blob, "")
        .map(|(_, document)| content(&document.text) + DOCUMENT_OVERHEAD_BYTES)
        .sum()
}

/// Stores a revision whose blobs all exist in `state`.
pub fn put_revision(state: &State, header: &RevisionHeader) -> Vec<DocumentOp> {
    vec![bump_cas_guard_op(state), DocumentOp::Put { document: Box::new(header.document()), cas: Some(0) }]
}

/// Stores consecutive chunks of a blob, except chunks that already exist. `data` has at most five chunks.
pub fn put_chunks(state: &State, digest: &Digest, first: u32, data: &[u8]) -> Vec<DocumentOp> {
    let chunks = (first..).zip(data.chunks(CHUNK_BYTES));
    let missing = chunks.filter(|(number, _)| state.blob_chunk(digest, *number).is_none());
    let once = |op| match op {
        DocumentOp::Put { document, .. } => DocumentOp::Put { document, cas: Some(0) },
        other => other,
    };
    missing.flat_map(|(number, chunk)| blob::put_chunk(digest, number, chunk)).map(once).collect()
}

/// Stores blobs of at most one chunk each, in as few commands as possible.
pub fn put_single_chunk_blobs(state: &State, contents: &[Vec<u8>], now_ms: UnixMs) -> Vec<Vec<DocumentOp>> {
    let (mut commands, mut bytes): (Vec<Vec<DocumentOp>>, usize) = (Vec::new(), 0);
    for content in contents.iter().filter(|content| !state.has_blob(&BlobRef::of(content))) {
        let (ops, text_bytes) = (blob::put_single_chunk_blob(content, now_ms), content.len().div_ceil(3) * 4 + 128);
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

/// Hashes the chunks of a blob and seals it.
///
/// # Errors
/// Returns the errors of [`blob::seal`].
pub fn seal(state: &State, blob: &BlobRef, now_ms: UnixMs) -> Result<Vec<DocumentOp>, SealError> {
    Ok(vec![
        expect_document_unchanged(state, Collection::Revision, CAS_GUARD_DOCUMENT_ID),
        blob::seal(state, blob, now_ms)?,
    ])
}

/// The blobs of a stored revision, with its manifest. `None` if the manifest cannot be decoded.
fn blobs_of(state: &State, header: &RevisionHeader) -> Option<BTreeSet<BlobRef>> {
    let mut all = distinct_blobs(&state.revision(header.id)?);
    all.insert(header.manifest);
    Some(all)
}

impl State {
    /// The digests of the blobs that stored revisions use. This decodes every revision.
    pub fn revision_blobs(&self) -> BTreeSet<Digest> {
        let all = self.revision_headers().into_iter().filter_map(|header| blobs_of(self, &header));
        all.flatten().map(|blob| blob.digest).collect()
    }
}

/// Deletes old revisions and unused blobs in several steps. A sweep ends early if a new revision is stored, or if a
/// rollout starts for a revision that the sweep was going to delete. The next sweep completes the work.
#[derive(Debug)]
pub struct Sweep {
    /// The newest revision when the sweep was planned.
    newest: RevisionId,
    revisions: Vec<RevisionId>,
    blobs: Vec<Digest>,
}

impl Sweep {
    /// Plans the sweep that runs after a revision is stored. The sweep keeps recent uploads. Planning decodes every
    /// revision.
    pub fn after_new_revision(state: &State) -> Sweep {
        let headers = state.revision_headers();
        let oldest_recent = headers.iter().rev().nth(UNUSED_BLOB_GRACE_REVISIONS - 1);
        let index = |header: &RevisionHeader| {
            document_modify_index(state, Collection::Revision, &Revision::document_id(header.id))
        };
        let recent = oldest_recent.map_or(0, index);
        Sweep::plan(state, |_, written| written > recent)
    }

    /// Plans a sweep that frees space in a full store. The sweep deletes all unused blobs except those in `upload`.
    /// Planning decodes every revision.
    pub fn for_full_store(state: &State, upload: &BTreeSet<Digest>) -> Sweep {
        Sweep::plan(state, |digest, _| upload.contains(digest))
    }

    /// Plans a sweep that discards the chunks of an upload that did not match its digest.
    pub fn for_corrupt_upload(state: &State, digest: Digest) -> Sweep {
        let blobs = state.blob_seal(&digest).is_none().then_some(digest).into_iter().collect();
        Sweep { newest: newest_revision_id(state), revisions: Vec::new(), blobs }
    }

    fn plan(state: &State, is_spared: impl Fn(&Digest, Index) -> bool) -> Sweep {
        let mut sweep = Sweep { newest: newest_revision_id(state), revisions: Vec::new(), blobs: Vec::new() };
        let pinned = state.rollout_head().unwrap_or_default().pinned_revisions();
        let is_pinned = |id: RevisionId| id == sweep.newest || pinned.contains(&id);
        let mut headers: Vec<_> = state.revision_headers().into_iter().rev().enumerate().collect();
        headers.sort_by_key(|(_, header)| !is_pinned(header.id));
        let (mut used, mut bytes, mut expired) = (BTreeSet::new(), 0, Vec::new());
        for (age, header) in headers {
            // Delete nothing if a manifest cannot be decoded, because a revision in a newer format may use any blob.
            let Some(mut own) = blobs_of(state, &header) else { return sweep };
            own.retain(|blob| !used.contains(&blob.digest));
            let with_own = bytes + own.iter().map(blob_storage_bytes).sum::<u64>();
            if is_pinned(header.id) || age < REVISIONS_MAX && with_own <= RETAINED_BYTES_MAX {
                used.extend(own.iter().map(|blob| blob.digest));
                bytes = with_own;
            } else {
                expired.push(header.id);
            }
        }
        sweep.revisions = expired;
        let unused = last_write_index_by_blob(state).into_iter().filter(|(digest, _)| !used.contains(digest));
        sweep.blobs = unused.filter(|(digest, index)| !is_spared(digest, *index)).map(|(digest, _)| digest).collect();
        sweep
    }

    /// Returns the next command, which is empty when the sweep is done. Call this method with the new state after each
    /// attempt to write a command.
    pub fn next_command_ops(&mut self, state: &State) -> Vec<DocumentOp> {
        let head = state.rollout_head().unwrap_or_default();
        if newest_revision_id(state) != self.newest
            || self.revisions.iter().any(|id| head.pinned_revisions().contains(id))
        {
            return Vec::new();
        }
        self.revisions.retain(|id| state.revision_header(*id).is_some());
        let mut ops = vec![bump_cas_guard_op(state)];
        if !self.revisions.is_empty() {
            ops.push(head.expect_unchanged());
            let delete =
                |id| DocumentOp::Delete { collection: Collection::Revision, id: Revision::document_id(id), cas: None };
            ops.extend(self.revisions.iter().copied().map(delete));
        } else {
            while self.blobs.last().is_some_and(|digest| blob::delete(state, digest).is_empty()) {
                self.blobs.pop();
            }
            // Make the deletion conditional on an unchanged seal, because another upload may seal the blob again
            // between two commands of this sweep. A sealed blob must not lose chunks.
            let delete = |digest: &Digest| {
                [expect_document_unchanged(state, Collection::Blob, &digest.hex())]
                    .into_iter()
                    .chain(blob::delete(state, digest))
            };
            ops.extend(self.blobs.iter().rev().flat_map(delete).take(OPS_MAX));
        }
        ops.truncate(if ops.len() == 1 { 0 } else { OPS_MAX });
        ops
    }
}

/// The index of the last write to each complete or incomplete blob.
fn last_write_index_by_blob(state: &State) -> BTreeMap<Digest, Index> {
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
    /// bypasses validation and the guard, so this method is only for tests and benchmarks.
    pub fn documents(&self) -> Vec<Document> {
        let content = self.manifest();
        let manifest = BlobRef::of(&content);
        let seal = blob::Seal { size: manifest.size, sealed_ms: self.created_ms };
        let seal = serde_json::to_string(&seal).expect("numbers can be serialized");
        let (author, accessor, message) = Default::default();
        let header =
            RevisionHeader { id: self.id, created_ms: self.created_ms, base: 0, author, accessor, message, manifest };
        let chunks = put_chunks(&State::default(), &manifest.digest, 0, &content).into_iter();
        let chunks =
            chunks.filter_map(|op| if let DocumentOp::Put { document, .. } = op { Some(*document) } else { None });
        chunks
            .chain([Document::new(Collection::Blob, &manifest.digest.hex(), seal.into()), header.document()])
            .collect()
    }
}
