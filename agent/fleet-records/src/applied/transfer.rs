//! Plans the transfer of blobs into a site's Raft log, and their deletion.
//!
//! The stored chunks are the only record of a transfer, so a new leader continues where the previous leader stopped.

use std::collections::BTreeSet;

use agent_core::state::State;
use agent_core::state::blob::{self, BlobRef, CHUNK_BYTES};
use agent_core::state::document::OPS_MAX;
use agent_core::state::tables::{Collection, DocumentOp, UnixMs};

use super::plan::expect_bundle_unchanged_op;
use crate::applied::AppliedRecords;
use crate::datacenters::DatacenterTargets;
use crate::delivery::{BYTES_PER_FETCH_MAX, CHUNKS_PER_FETCH_MAX, ChunkId};
use crate::desired::Bundle;
use crate::desired::store::{RevisionStorage, op_to_bump_optimistic_lock};
use crate::hub::HubRecords;

/// Chunks that are requested and stored together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkBatch(Vec<(BlobRef, u32)>);

fn chunk_size(blob: &BlobRef, number: u32) -> usize {
    blob.size.saturating_sub(u64::from(number) * CHUNK_BYTES as u64).min(CHUNK_BYTES as u64) as usize
}

/// Returns the chunks of `blobs` that are not stored yet, grouped into batches. After storing a blob of several chunks,
/// the caller must mark it as complete with `blob::verify_and_mark_complete`.
pub fn missing_chunk_batches<'a>(state: &State, blobs: impl IntoIterator<Item = &'a BlobRef>) -> Vec<ChunkBatch> {
    let mut batches = Vec::<ChunkBatch>::new();
    for blob in blobs.into_iter().filter(|blob| !state.has_blob(blob)) {
        let missing = match blob.chunk_count() {
            0 | 1 => 0..1,
            count => state.first_missing_chunk(blob).unwrap_or(count)..count,
        };
        for number in missing {
            let has_room = |batch: &&mut ChunkBatch| {
                batch.0.len() < CHUNKS_PER_FETCH_MAX && batch.size() + chunk_size(blob, number) <= BYTES_PER_FETCH_MAX
            };
            match batches.last_mut().filter(has_room) {
                Some(batch) => batch.0.push((*blob, number)),
                None => batches.push(ChunkBatch(vec![(*blob, number)])),
            }
        }
    }
    batches
}

impl ChunkBatch {
    /// The chunks to request.
    pub fn chunks(&self) -> Vec<ChunkId> {
        self.0.iter().map(|(blob, number)| ChunkId { digest: blob.digest, number: *number }).collect()
    }

    /// The size of all chunks, in bytes.
    pub fn size(&self) -> usize {
        self.0.iter().map(|(blob, number)| chunk_size(blob, *number)).sum()
    }

    /// Returns the operations that store `data`, which holds the chunks of this batch in order. Returns `None` if
    /// `data` has the wrong size or content.
    pub fn ops_to_store(&self, mut data: &[u8], now_ms: UnixMs) -> Option<Vec<DocumentOp>> {
        let mut ops = Vec::new();
        for (blob, number) in &self.0 {
            let chunk = data.split_off(..chunk_size(blob, *number))?;
            match blob.chunk_count() {
                0 | 1 if BlobRef::of(chunk) != *blob => return None,
                0 | 1 => ops.extend(blob::ops_to_put_single_chunk_blob(chunk, now_ms)),
                _ => ops.extend(blob::ops_to_put_chunk(&blob.digest, *number, chunk)),
            }
        }
        data.is_empty().then_some(ops)
    }
}

/// Whether blobs remain from a hub that this site has left.
pub fn has_blobs_of_former_hub(state: &State) -> bool {
    let has_blobs = state.documents_with_id_prefix(Collection::Blob, "").next().is_some();
    has_blobs && state.has_left_all_hubs() && !state.is_hub() && state.datacenter_hub().is_none()
}

/// Returns the commands that delete unused blobs. The commands keep the `upcoming` blobs, the blobs of `target`, and
/// the blobs of the last two revisions. If this site used to be a hub, the commands also keep the blobs of the
/// revisions that the site stored while it was a hub.
pub fn ops_to_delete_unused_blobs(state: &State, target: &Bundle, upcoming: &[BlobRef]) -> Vec<Vec<DocumentOp>> {
    let mut kept: BTreeSet<_> = state.applied_blobs();
    kept.extend(state.blobs_used_by_revisions());
    kept.extend(target.items.values().chain(upcoming).map(|content| content.digest));
    let ops: Vec<_> =
        state.blob_digests().difference(&kept).flat_map(|digest| blob::ops_to_delete_blob(state, digest)).collect();
    let mut conditions = vec![expect_bundle_unchanged_op(state)];
    let mut batches_max = usize::MAX;
    if state.datacenter_hub().is_some() {
        // A new revision may be about to use one of the blobs. The lock permits one command, so the rest has to wait.
        conditions.push(op_to_bump_optimistic_lock(state));
        batches_max = 1;
    }
    ops.chunks(OPS_MAX - conditions.len()).take(batches_max).map(|ops| [&conditions, ops].concat()).collect()
}
