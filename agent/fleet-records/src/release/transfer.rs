//! The rules and messages that carry the files of releases from the hub to each node.
//!
//! ```text
//! fleet apply ──▶ a quorum of hub servers ──▶ the site's leader ──▶ its other servers ──▶ client agents
//! ```
//!
//! At every hop, chunks are requested by digest and offset, and the complete file is verified against its digest. A
//! file is served only to a site or node whose own bundle lists it, because a release can contain configuration with
//! secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_core::Instant;
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::state::restore::issued_ids::newest_revision_id;
use agent_core::trailer::is_default;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::{ReleasePart, SIGNED_RELEASE_BYTES_MAX, SignedRelease};
use crate::applied::upcoming::UpcomingRecords;
use crate::desired::{ItemKind, Items, RevisionRecords};
use crate::release::ReleaseRecords;
use crate::rollout::{HoldRecord, RolloutRecords};
use crate::window::RestartPermission;

/// The maximum size of a chunk.
pub const CHUNK_BYTES: usize = 256 << 10;

/// How long a hub keeps a file that is not in `needed_release_files`. Such a file may belong to an `apply` command
/// that is still running.
pub const UNUSED_FILE_GRACE_PERIOD: Duration = Duration::from_secs(6 * 3600);

/// Identifies a chunk by its file and its offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ChunkRequest {
    /// The file.
    pub blob: BlobRef,
    /// The position of the chunk's first byte.
    pub offset: u64,
}

/// Where a server looks for a requested chunk of a release file. Used in requests between the servers of one
/// datacenter. New variants must be appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkLookupScope {
    /// The server reads the chunk only from a file that it has received completely.
    Complete,
    /// The server reads the chunk from a complete file or from an unfinished download.
    Partial,
    /// The server downloads the file from the hub, unless it already has the complete file. It then reads the chunk
    /// from that file.
    Hub,
}

/// A site's request about releases. The site sends it as JSON at the end of a ping message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseRequest {
    /// Requests a chunk. The response is a [`ChunkResponseHeader`].
    ReleaseChunk(ChunkRequest),
    /// Asks whether this revision is stable, and whether nodes may restart to run its releases. The hub responds with a
    /// [`RevisionQueryResponse`], as JSON at the end of its message.
    ReleaseRevision(RevisionId),
    /// Like `ReleaseRevision`, but the hub responds only once the revision is stable.
    StableRevision(RevisionId),
}

/// The header of the response to a chunk request. `Ok(true)` is followed by the chunk. `Ok(false)` means that the
/// server is still downloading the file, so the request must be repeated.
pub type ChunkResponseHeader = Result<bool, FetchError>;

/// Whether a revision is stable, and whether nodes may restart. The hub sends this in response to
/// [`ReleaseRequest::ReleaseRevision`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RevisionQueryResponse {
    /// Whether the revision is the fleet's stable revision. See [`State::is_revision_stable`].
    pub is_stable: bool,
    /// A node must restart to install a release. This says which of the site's nodes may do so now.
    #[serde(skip_serializing_if = "is_default")]
    pub restarts: RestartPermission,
}

/// Why a server cannot provide a file. The messages are short, because a site's report truncates them. New variants
/// must be appended at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FetchError {
    /// The file is not part of any release that is assigned to the site.
    #[error("the file is not part of a release that is assigned to this site")]
    NotAssigned,
    /// No reachable server of the hub has the file.
    #[error("the hub lacks a file of the release: run `lictor fleet apply` again")]
    Missing,
    /// The connection has failed. A malformed response also counts as a failed connection.
    #[error("the connection to the hub is down")]
    Offline,
    /// Never sent. It keeps the postcard numbers of the following variants.
    #[error("the hub cannot deliver releases")]
    Reserved,
    /// The received file did not match its digest, and was discarded.
    #[error("a downloaded file did not match its digest")]
    Damaged,
    /// This server's disk has failed, for this reason.
    #[error("{0}")]
    Disk(String),
    /// The disk of the responding server has failed.
    #[error("a server of the site or the hub cannot store the file: check its log and its disk")]
    RemoteDisk,
}

/// Computes the [`BlobRef`] of content that arrives in chunks.
pub struct BlobHasher {
    context: Context,
    size: u64,
}

impl Default for BlobHasher {
    fn default() -> BlobHasher {
        BlobHasher { context: Context::new(&SHA256), size: 0 }
    }
}

impl BlobHasher {
    /// Adds the next chunk.
    pub fn update(&mut self, chunk: &[u8]) {
        self.context.update(chunk);
        self.size += chunk.len() as u64;
    }

    /// Returns the reference to the whole content.
    pub fn finish(self) -> BlobRef {
        BlobRef { digest: Digest::finish(self.context), size: self.size }
    }
}

/// If a bundle item is a release, returns what the release replaces: the agent binary or the configuration. Returns
/// `None` for any other item.
pub fn release_part_for_bundle_item(kind: ItemKind, name: &str) -> Option<ReleasePart> {
    ReleasePart::ALL.into_iter().find(|part| kind == ItemKind::Key && part.key() == name)
}

/// Returns the downloadable blobs for one `part` of the signed release `text`. The blobs of the other part are omitted,
/// because a site may take its agent binary and its configuration from different releases.
fn blobs_of_release_part(part: ReleasePart, text: &str) -> Vec<BlobRef> {
    let Ok(SignedRelease { mut manifest, .. }) = SignedRelease::parse(text) else { return Vec::new() };
    match part {
        ReleasePart::Agent => manifest.config = None,
        ReleasePart::Config => manifest.builds.clear(),
    }
    manifest.downloadable_blobs().collect()
}

/// Reads the stored parts of releases from the [`State`].
pub trait ReleaseChunks {
    /// At a site: the blobs that nodes may download for the applied and the upcoming releases.
    fn assigned_release_blobs(&self) -> BTreeSet<BlobRef>;

    /// At a hub: the release blobs that a site may download if its bundle consists of `items`.
    fn downloadable_release_blobs(&self, items: &Items) -> BTreeSet<BlobRef>;

    /// At a hub: the digests of the release files to keep. These files belong to the stable revision, to the old and
    /// new revisions of the latest rollout, and to the newest revision, whose rollout may not have started. This method
    /// decodes those revisions, and returns `None` if any of them cannot be decoded.
    fn needed_release_files(&self) -> Option<BTreeSet<Digest>>;

    /// At a hub: whether `revision` is the fleet's stable revision. A rollout never undoes the stable revision
    /// automatically.
    ///
    /// Returns `false` while delivery is on hold after a restore, because the backup's stable revision may be outdated.
    fn is_revision_stable(&self, revision: RevisionId) -> bool;
}

impl ReleaseChunks for State {
    fn assigned_release_blobs(&self) -> BTreeSet<BlobRef> {
        let all = [self.assigned_releases(), self.upcoming_releases().unwrap_or_default().releases];
        let texts = all.iter().flat_map(|releases| ReleasePart::ALL.map(|part| (part, releases.get(part).as_deref())));
        texts.filter_map(|(part, text)| Some(blobs_of_release_part(part, text?))).flatten().collect()
    }

    fn downloadable_release_blobs(&self, items: &Items) -> BTreeSet<BlobRef> {
        let of_part = |part: ReleasePart| {
            Some(blobs_of_stored_release(self, part, items.get(&(ItemKind::Key, part.key().to_owned()))?))
        };
        ReleasePart::ALL.into_iter().filter_map(of_part).flatten().collect()
    }

    fn needed_release_files(&self) -> Option<BTreeSet<Digest>> {
        let pinned = self.rollout_head().unwrap_or_default().pinned_revisions();
        let ids: BTreeSet<RevisionId> = pinned.into_iter().chain([newest_revision_id(self)]).collect();
        let mut releases: BTreeSet<(ReleasePart, BlobRef)> = BTreeSet::new();
        for id in ids {
            let revision = self.revision(id)?;
            releases.extend(
                revision.items().filter_map(|it| Some((release_part_for_bundle_item(it.kind, &it.name)?, it.content))),
            );
        }
        let downloads = releases.iter().flat_map(|(part, content)| blobs_of_stored_release(self, *part, content));
        Some(downloads.map(|blob| blob.digest).collect())
    }

    fn is_revision_stable(&self, revision: RevisionId) -> bool {
        revision != 0 && self.delivery_hold().is_none() && self.rollout_head().is_some_and(|it| it.stable == revision)
    }
}

fn blobs_of_stored_release(state: &State, part: ReleasePart, content: &BlobRef) -> Vec<BlobRef> {
    let bytes = (content.size <= SIGNED_RELEASE_BYTES_MAX as u64).then(|| state.blob(content)).flatten();
    blobs_of_release_part(part, str::from_utf8(&bytes.unwrap_or_default()).unwrap_or_default())
}

/// Returns the offset at which an upload continues, or `None` if fewer than a quorum of voters have responded.
/// `servers` has an entry for each server: whether it is a voter, and how many bytes it has stored (`None` if it has
/// not responded).
pub fn upload_offset(servers: &[(bool, Option<u64>)]) -> Option<u64> {
    let voters = || servers.iter().filter(|(is_voter, _)| *is_voter);
    let has_quorum = voters().filter(|(_, stored)| stored.is_some()).count() > voters().count() / 2;
    servers.iter().filter_map(|(_, stored)| *stored).min().filter(|_| has_quorum)
}

/// Decides when a hub server deletes unused files. All grace periods start over when the server restarts.
#[derive(Debug, Default)]
pub struct UnusedFileTracker {
    deadlines: BTreeMap<Digest, Instant>,
}

impl UnusedFileTracker {
    /// Postpones the deletion of an unused file to `UNUSED_FILE_GRACE_PERIOD` from now. Called when `fleet apply`
    /// uploads the file, or finds that the hub already has it.
    pub fn postpone_deletion(&mut self, digest: &Digest, now: Instant) {
        if let Some(deadline) = self.deadlines.get_mut(digest) {
            *deadline = now + UNUSED_FILE_GRACE_PERIOD;
        }
    }

    /// Given the set of all unused files, returns the files whose grace period has ended.
    pub fn take_expired_files(&mut self, unused: &BTreeSet<Digest>, now: Instant) -> BTreeSet<Digest> {
        let deadline = |digest: &Digest| self.deadlines.get(digest).copied().unwrap_or(now + UNUSED_FILE_GRACE_PERIOD);
        let (expired, waiting): (BTreeMap<_, _>, BTreeMap<_, _>) =
            unused.iter().map(|digest| (*digest, deadline(digest))).partition(|(_, deadline)| *deadline <= now);
        self.deadlines = waiting;
        expired.into_keys().collect()
    }

    /// When the next unused file is due for deletion.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.deadlines.values().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::release::{Encoding, Manifest, Package, PlatformBuild, ReleaseFile};

    fn file(content: &[u8]) -> ReleaseFile {
        let blob = BlobRef::of(content);
        ReleaseFile { content: blob, packages: vec![Package { blob, encoding: Encoding::Lzma2, base: None }] }
    }

    #[test]
    fn the_downloads_for_the_agent_binary_and_the_configuration_are_listed_separately() {
        let manifest = Manifest {
            name: "r1".into(),
            sequence: 1,
            version: "0.11.1".into(),
            builds: [(
                "x86_64-full".to_owned(),
                PlatformBuild { engine: None, binary: file(b"binary"), plugins: BTreeMap::new() },
            )]
            .into(),
            config: Some(file(b"secret")),
            ..Manifest::default()
        };
        let text = SignedRelease::sign(&manifest, &[]).unwrap();
        assert_eq!(blobs_of_release_part(ReleasePart::Agent, &text), [BlobRef::of(b"binary")]);
        assert_eq!(blobs_of_release_part(ReleasePart::Config, &text), [BlobRef::of(b"secret")]);
        assert!(blobs_of_release_part(ReleasePart::Config, &text[1..]).is_empty());
    }

    #[test]
    fn an_upload_resumes_where_the_slowest_server_stopped_if_a_quorum_responds() {
        assert_eq!(upload_offset(&[(true, Some(9)), (true, Some(4)), (true, None)]), Some(4));
        assert_eq!(upload_offset(&[(true, Some(9)), (false, Some(2))]), Some(2));
        assert_eq!(upload_offset(&[(true, Some(9)), (true, None), (false, Some(9))]), None);
        assert_eq!(upload_offset(&[]), None);
    }

    #[test]
    fn a_release_file_expires_only_after_staying_unused_for_the_whole_grace_period() {
        let [old, uploaded, reused] = [&b"a"[..], b"b", b"c"].map(Digest::of);
        let mut retention = UnusedFileTracker::default();
        let start = Instant::default();
        let middle = start + UNUSED_FILE_GRACE_PERIOD / 2;
        let end = start + UNUSED_FILE_GRACE_PERIOD;
        assert!(retention.take_expired_files(&[old, uploaded, reused].into(), start).is_empty());
        retention.postpone_deletion(&uploaded, middle);
        assert!(retention.take_expired_files(&[old, uploaded].into(), middle).is_empty());
        assert_eq!(retention.next_expiry(), Some(end));

        assert_eq!(retention.take_expired_files(&[old, uploaded, reused].into(), end), BTreeSet::from([old]));

        assert_eq!(retention.next_expiry(), Some(middle + UNUSED_FILE_GRACE_PERIOD));
        assert!(retention.take_expired_files(&BTreeSet::new(), end).is_empty());
        assert_eq!(retention.next_expiry(), None);
    }
}
