//! The messages that deliver a site's desired state.
//!
//! The site opens one stream with its [`BundleVersion`]. The hub responds with a [`BundleUpdate`], and sends another
//! update whenever the site's bundle changes. Each update is the difference from the previous bundle, and needs no
//! acknowledgment. The content of small items is inlined in the update. The site requests larger contents by
//! [`ChunkId`] on other streams.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::trailer::is_default;
use serde::{Deserialize, Serialize};

use super::applied::upcoming::ReleaseManifests;
use super::desired::{Bundle, ItemKind, Items};

/// The maximum size of an encoded [`BundleUpdate`].
pub const UPDATE_BYTES_MAX: usize = 16 << 20;

/// The maximum size of an item whose content is sent inside a `BundleUpdate` instead of being fetched separately.
/// `INLINE_BYTES_PER_UPDATE_MAX` limits the sum of such contents in one update.
const INLINE_ITEM_BYTES_MAX: u64 = 4 << 10;
const INLINE_BYTES_PER_UPDATE_MAX: u64 = 64 << 10;

/// The maximum number of chunks in one fetch request. This limit and `BYTES_PER_FETCH_MAX` ensure that the response
/// fits into one Raft command.
pub const CHUNKS_PER_FETCH_MAX: usize = 30;
/// The maximum total size of the chunks in one fetch request. See [`CHUNKS_PER_FETCH_MAX`].
pub const BYTES_PER_FETCH_MAX: usize = 256 << 10;

/// The item contents that were inlined in an update, by digest.
pub type InlineContents = BTreeMap<Digest, Vec<u8>>;

/// Identifies a bundle. A revision number is not enough, because the bundle also depends on the site's labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BundleVersion {
    /// The revision that the bundle comes from.
    pub revision: RevisionId,
    /// The digest of the list of items.
    pub items: Digest,
}

impl BundleVersion {
    /// Computes the version of a bundle.
    pub fn of(bundle: &Bundle) -> BundleVersion {
        let encoded = postcard::to_vec(&bundle.items).expect("a map of plain values can be serialized");
        BundleVersion { revision: bundle.revision, items: Digest::of(&encoded) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ItemContent {
    Inline(Vec<u8>),
    Blob(BlobRef),
}

/// The change from one bundle to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleUpdate {
    target: BundleVersion,
    /// The items to remove. `None` means that the update replaces the whole bundle, so `changed` lists every item.
    removed: Option<Vec<(ItemKind, String)>>,
    changed: Vec<(ItemKind, String, ItemContent)>,
}

/// The error for an update that was computed against a different bundle than the site has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the hub's update does not match the desired state that this site has")]
pub struct BaseBundleMismatch;

impl BundleUpdate {
    /// Returns the update that turns `base` into `target`. `read` returns the content of a small blob.
    ///
    /// If `base` is `None`, the update lists every item by digest only. The site may already have most of the content,
    /// and fetches the rest separately.
    pub fn between(base: Option<&Items>, target: &Bundle, read: impl Fn(&BlobRef) -> Option<Vec<u8>>) -> BundleUpdate {
        let mut budget = INLINE_BYTES_PER_UPDATE_MAX;
        let mut content = |blob: &BlobRef| {
            let fits = base.is_some() && blob.size <= INLINE_ITEM_BYTES_MAX.min(budget);
            let Some(bytes) = fits.then(|| read(blob)).flatten() else { return ItemContent::Blob(*blob) };
            budget -= blob.size;
            ItemContent::Inline(bytes)
        };
        let changed = target.items.iter().filter(|(key, blob)| base.and_then(|base| base.get(key)) != Some(blob));
        BundleUpdate {
            target: BundleVersion::of(target),
            removed: base.map(|base| base.keys().filter(|key| !target.items.contains_key(key)).cloned().collect()),
            changed: changed.map(|((kind, name), blob)| (*kind, name.clone(), content(blob))).collect(),
        }
    }

    /// Returns an update that leaves the bundle at `version`. The hub uses it to send new [`BundleApplyOptions`], such
    /// as a rollout ID or blobs to prefetch.
    pub fn unchanged(version: BundleVersion) -> BundleUpdate {
        BundleUpdate { target: version, removed: Some(Vec::new()), changed: Vec::new() }
    }

    /// Applies the update to the previous `bundle` in place. Returns the item contents that were sent inside the
    /// update.
    ///
    /// # Errors
    /// The resulting bundle differs from the hub's bundle. The caller must discard `bundle`.
    pub fn apply_to(self, bundle: &mut Bundle) -> Result<InlineContents, BaseBundleMismatch> {
        match &self.removed {
            Some(removed) => removed.iter().for_each(|key| _ = bundle.items.remove(key)),
            None => bundle.items.clear(),
        }
        let mut inline = InlineContents::new();
        for (kind, name, content) in self.changed {
            let blob = match content {
                ItemContent::Blob(blob) => blob,
                ItemContent::Inline(bytes) if bytes.len() as u64 > INLINE_ITEM_BYTES_MAX => {
                    return Err(BaseBundleMismatch);
                }
                ItemContent::Inline(bytes) => {
                    let blob = BlobRef::of(&bytes);
                    inline.insert(blob.digest, bytes);
                    blob
                }
            };
            bundle.items.insert((kind, name), blob);
        }
        bundle.revision = self.target.revision;
        if BundleVersion::of(bundle) == self.target { Ok(inline) } else { Err(BaseBundleMismatch) }
    }
}

/// The parameters with which a site applies a [`BundleUpdate`]. They follow the update as a JSON
/// [trailer](agent_core::trailer). The hub omits it if all parameters have their default values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BundleApplyOptions {
    /// The ID of the rollout that assigns the bundle, or zero. If a site has given up on a bundle, the site tries that
    /// bundle again when a different rollout assigns it.
    #[serde(skip_serializing_if = "is_default")]
    pub rollout: u64,
    /// The rollout's timeout in seconds. The site uses it to compute the deadline for reverting the bundle. Zero
    /// selects the site's default.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_seconds: u64,
    /// The blobs of an upcoming bundle, which the site stores ahead of its maintenance window.
    #[serde(skip_serializing_if = "is_default")]
    pub prefetch: Vec<BlobRef>,
    /// The revisions that the hub has rolled back. If a new bundle fails, the site reverts to one of these only as a
    /// last resort.
    #[serde(skip_serializing_if = "is_default")]
    pub undone: Vec<RevisionId>,
    /// The releases that the site should download ahead of its maintenance window.
    #[serde(skip_serializing_if = "is_default")]
    pub prefetch_releases: ReleaseManifests,
}

/// One chunk of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkId {
    /// The blob.
    pub digest: Digest,
    /// The position of the chunk in the blob.
    pub number: u32,
}

/// The hub's response to a site's request for blob chunks. New variants must be appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkFetchReply {
    /// The payload has the chunks, in the requested order.
    Chunks,
    /// A chunk is not part of the site's current bundle, or the request exceeds a limit.
    Denied,
    /// The hub server has no capacity now.
    Busy,
}
