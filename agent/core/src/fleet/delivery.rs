//! The messages that deliver a site's desired state.
//!
//! The site opens one stream with its [`Position`]. The hub responds with an [`Update`], and sends another one whenever
//! the site's bundle changes. Each update is the difference from the previous one, and needs no acknowledgment. Small
//! contents travel in the update. The site requests the others by [`ChunkId`] on other streams.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::blob::BlobRef;
use super::desired::{Bundle, ItemKind, Items, RevisionId};
use crate::digest::Digest;

/// The largest encoded [`Update`].
pub const UPDATE_BYTES_MAX: usize = 16 << 20;

/// The largest content in an update, and the limit for all contents in one update.
const INLINE_BYTES_MAX: u64 = 4 << 10;
const INLINE_TOTAL_MAX: u64 = 64 << 10;

/// The limits of one request for chunks. The response fits into one Raft command.
pub const FETCH_CHUNKS_MAX: usize = 30;
/// See [`FETCH_CHUNKS_MAX`].
pub const FETCH_BYTES_MAX: usize = 256 << 10;

/// The contents that arrived in an update.
pub type InlineContents = BTreeMap<Digest, Vec<u8>>;

/// Identifies a bundle. A revision number is not enough: labels change, and a restored hub reuses numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The revision.
    pub revision: RevisionId,
    /// The digest of the list of items.
    pub items: Digest,
}

impl Position {
    /// The position of a bundle.
    pub fn of(bundle: &Bundle) -> Position {
        let encoded = postcard::to_allocvec(&bundle.items).expect("a map of plain values can be serialized");
        Position { revision: bundle.revision, items: Digest::of(&encoded) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    Inline(Vec<u8>),
    Blob(BlobRef),
}

/// The change from one bundle to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    target: Position,
    /// The removed items. `None` removes all of them.
    removed: Option<Vec<(ItemKind, String)>>,
    changed: Vec<(ItemKind, String, Content)>,
}

/// An update was computed against another bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the hub's update does not match the desired state that this site has")]
pub struct UpdateMismatch;

impl Update {
    /// The difference between two bundles. `read` returns the content of a small blob.
    ///
    /// Without a `base`, the update lists every item and has no contents, because the site may have most of them.
    pub fn between(base: Option<&Items>, target: &Bundle, read: impl Fn(&BlobRef) -> Option<Vec<u8>>) -> Update {
        let mut budget = INLINE_TOTAL_MAX;
        let mut content = |blob: &BlobRef| {
            let fits = base.is_some() && blob.size <= INLINE_BYTES_MAX.min(budget);
            let Some(bytes) = fits.then(|| read(blob)).flatten() else { return Content::Blob(*blob) };
            budget -= blob.size;
            Content::Inline(bytes)
        };
        let changed = target.items.iter().filter(|(key, blob)| base.and_then(|base| base.get(key)) != Some(blob));
        Update {
            target: Position::of(target),
            removed: base.map(|base| base.keys().filter(|key| !target.items.contains_key(key)).cloned().collect()),
            changed: changed.map(|((kind, name), blob)| (*kind, name.clone(), content(blob))).collect(),
        }
    }

    /// Turns the previous bundle into the new one.
    ///
    /// # Errors
    /// The result is not the hub's bundle. Discard it.
    pub fn apply_to(self, bundle: &mut Bundle) -> Result<InlineContents, UpdateMismatch> {
        match &self.removed {
            Some(removed) => removed.iter().for_each(|key| _ = bundle.items.remove(key)),
            None => bundle.items.clear(),
        }
        let mut inline = InlineContents::new();
        for (kind, name, content) in self.changed {
            let blob = match content {
                Content::Blob(blob) => blob,
                Content::Inline(bytes) if bytes.len() as u64 > INLINE_BYTES_MAX => return Err(UpdateMismatch),
                Content::Inline(bytes) => {
                    let blob = BlobRef::of(&bytes);
                    inline.insert(blob.digest, bytes);
                    blob
                }
            };
            bundle.items.insert((kind, name), blob);
        }
        bundle.revision = self.target.revision;
        if Position::of(bundle) == self.target { Ok(inline) } else { Err(UpdateMismatch) }
    }
}

/// One chunk of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkId {
    /// The blob.
    pub digest: Digest,
    /// The position of the chunk in the blob.
    pub number: u32,
}

/// The response to a request for chunks. Variants are only appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FetchReply {
    /// The payload has the chunks, in the requested order.
    Chunks,
    /// A chunk is not part of the site's current bundle, or the request exceeds a limit.
    Denied,
    /// The hub server has no capacity now.
    Busy,
}
