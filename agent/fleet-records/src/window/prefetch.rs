//! Selects the content that a site downloads ahead of its maintenance window.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use agent_core::digest::Digest;
use agent_core::labels::{Labels, matches_selector};
use agent_core::state::blob::{BLOB_BYTES_MAX, BlobRef};

use crate::desired::Items;
use crate::rollout::{Rollout, StageScope};

/// The maximum number of blobs that the hub tells a site to prefetch. The list must stay short, because the hub sends
/// it again each time the site reconnects before its window.
const BLOBS_MAX: usize = 64;

/// The maximum total size of the blobs to prefetch. It equals the maximum size of a bundle.
const TOTAL_BYTES_MAX: u64 = 32 << 20;

/// Blobs up to this size are not prefetched, because the message that delivers the bundle usually contains them.
const SMALL_BLOB_BYTES_MAX: u64 = 4 << 10;

/// Returns the blobs that a site should prefetch for the bundle items `upcoming`: largest first, and as many as the
/// limits allow. Omits small blobs and those in `present`.
pub fn select_blobs(upcoming: &Items, present: Option<&BTreeSet<Digest>>) -> Vec<BlobRef> {
    let is_missing = |blob: &&BlobRef| present.is_none_or(|present| !present.contains(&blob.digest));
    let large = upcoming.values().filter(|blob| blob.size > SMALL_BLOB_BYTES_MAX).filter(is_missing);
    let by_size: BTreeSet<(Reverse<u64>, BlobRef)> = large.map(|blob| (Reverse(blob.size), *blob)).collect();
    truncate_to_limits(by_size.into_iter().map(|(_, blob)| blob)).collect()
}

/// Limits a list of blobs to prefetch. Looks at no more than the first `BLOBS_MAX` blobs, skips any oversized one, and
/// stops before the total size exceeds `TOTAL_BYTES_MAX`. A site calls this function on the list that it receives from
/// the hub.
pub fn truncate_to_limits(blobs: impl IntoIterator<Item = BlobRef>) -> impl Iterator<Item = BlobRef> {
    let mut total = 0;
    blobs.into_iter().take(BLOBS_MAX).filter(|blob| blob.size <= BLOB_BYTES_MAX).take_while(move |blob| {
        total += blob.size;
        total <= TOTAL_BYTES_MAX
    })
}

impl Rollout {
    /// Whether a site should download the new revision before the rollout reaches it. The download wastes metered
    /// traffic if the revision is later undone.
    ///
    /// The result depends on the current stage:
    ///
    /// - If the stage has a label selector, only the matching sites download the revision.
    /// - Otherwise, the stage could pick any site, so all sites download it. They do so only once the revision is known
    ///   to work, that is, once a site of an earlier stage is healthy with it.
    pub fn should_site_prefetch(&self, site: &str, labels: &Labels) -> bool {
        let Some(stage) = self.stages.get(self.stage).filter(|_| self.phase.is_active()) else { return false };
        match &stage.scope {
            StageScope::Labels(selector) => matches_selector(selector, site, labels),
            StageScope::Total(_) => self.stages[..self.stage].iter().any(|passed| passed.counts.healthy > 0),
        }
    }
}
