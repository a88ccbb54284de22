//! Selects the content that a site downloads ahead of its maintenance window.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::digest::Digest;
use crate::fleet::blob::{BLOB_BYTES_MAX, BlobRef};
use crate::fleet::desired::Items;
use crate::fleet::rollout::{Rollout, Scope};
use crate::fleet::{Labels, selects};

/// The maximum number of blobs. The hub repeats the list whenever a waiting site connects.
const BLOBS_MAX: usize = 64;

/// The maximum total size of the blobs, which is the size of the largest bundle.
const TOTAL_BYTES_MAX: u64 = 32 << 20;

/// Blobs up to this size are not prefetched, because the update itself usually contains them.
const SMALL_BLOB_BYTES_MAX: u64 = 4 << 10;

/// Returns the largest blobs of `upcoming` that the site does not have yet.
pub fn select(upcoming: &Items, present: Option<&BTreeSet<Digest>>) -> Vec<BlobRef> {
    let is_missing = |blob: &&BlobRef| present.is_none_or(|present| !present.contains(&blob.digest));
    let large = upcoming.values().filter(|blob| blob.size > SMALL_BLOB_BYTES_MAX).filter(is_missing);
    let by_size: BTreeSet<(Reverse<u64>, BlobRef)> = large.map(|blob| (Reverse(blob.size), *blob)).collect();
    within_limits(by_size.into_iter().map(|(_, blob)| blob)).collect()
}

/// Returns the longest prefix of `blobs` that is within the number and size limits, skipping any oversized blob. A site
/// calls this function on the list that it receives from the hub.
pub fn within_limits(blobs: impl IntoIterator<Item = BlobRef>) -> impl Iterator<Item = BlobRef> {
    let mut total = 0;
    blobs.into_iter().take(BLOBS_MAX).filter(|blob| blob.size <= BLOB_BYTES_MAX).take_while(move |blob| {
        total += blob.size;
        total <= TOTAL_BYTES_MAX
    })
}

impl Rollout {
    /// Whether a site that is not a member yet should download the new revision. The download wastes metered traffic if
    /// the revision is later undone. Until the rollout has passed a gate, a site therefore downloads the revision only
    /// if the current stage selects the site by label.
    pub fn is_worth_prefetching(&self, site: &str, labels: &Labels) -> bool {
        let Some(stage) = self.stages.get(self.stage).filter(|_| self.phase.is_active()) else { return false };
        match &stage.scope {
            Scope::Labels(selector) => selects(selector, site, labels),
            Scope::Total(_) => self.stages[..self.stage].iter().any(|passed| passed.counts.healthy > 0),
        }
    }
}
