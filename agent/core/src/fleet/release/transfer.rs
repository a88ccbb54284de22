//! The rules and messages that carry the files of releases from the hub to each node.
//!
//! ```text
//! fleet apply ──▶ a quorum of hub servers ──▶ the site's leader ──▶ its other servers ──▶ client agents
//! ```
//!
//! At every hop, chunks are requested by digest and offset, and the complete file is verified against its digest. A
//! file is served only to a site or node whose own bundle lists it, because a configuration fragment can hold secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::{Part, SIGNED_RELEASE_BYTES_MAX, SignedRelease};
use crate::Instant;
use crate::digest::Digest;
use crate::fleet::blob::BlobRef;
use crate::fleet::desired::store::newest_revision_id;
use crate::fleet::desired::{ItemKind, Items, RevisionId};
use crate::fleet::trailer::is_default;
use crate::fleet::window::RestartPermission;
use crate::state::State;

/// The maximum size of a chunk.
pub const CHUNK_BYTES: usize = 256 << 10;

/// How long a hub keeps a file that is not in `retained_downloads`. Such a file may belong to an `apply` command that
/// is still running.
pub const UNUSED_FILE_GRACE: Duration = Duration::from_secs(6 * 3600);

/// Identifies a chunk by its file and its offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ChunkRequest {
    /// The file.
    pub blob: BlobRef,
    /// The position of the chunk's first byte.
    pub offset: u64,
}

/// Where a server looks for a chunk when another server of the same datacenter requests it. New variants must be
/// appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkScope {
    /// The server looks only in its complete files.
    Complete,
    /// The server looks in its complete and partial files.
    Partial,
    /// The server looks in its complete files, and first downloads the file from the hub if necessary.
    Hub,
}

/// The trailer of a site's ping about releases. A hub of version 0.7 responds with an empty message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseRequest {
    /// Requests a chunk. The response is a [`ChunkReply`].
    ReleaseChunk(ChunkRequest),
    /// Asks whether a revision is stable, and whether nodes may restart. The response is a [`RevisionStability`]
    /// trailer.
    ReleaseRevision(RevisionId),
}

/// The header of the response to a chunk request. `Ok(true)` is followed by the chunk. `Ok(false)` means that the
/// server is still downloading the file, so the request must be repeated.
pub type ChunkReply = Result<bool, FetchError>;

/// The hub's response to [`ReleaseRequest::ReleaseRevision`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RevisionStability {
    /// The result of [`State::is_revision_final`].
    pub is_stable: bool,
    /// Whether the site's nodes may restart for the revision now.
    #[serde(skip_serializing_if = "is_default")]
    pub restarts: RestartPermission,
}

/// Why a server cannot provide a file. The messages are short, because a site's report truncates them. New variants
/// must be appended at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FetchError {
    /// No release of the site lists the file.
    #[error("the file is not part of a release that is assigned to this site")]
    NotAssigned,
    /// No reachable server of the hub has the file.
    #[error("the hub lacks a file of the release: run `lictor fleet apply` again")]
    Missing,
    /// The connection has failed, or the response is malformed.
    #[error("the connection to the hub is down")]
    Offline,
    /// The hub does not know the request.
    #[error("the hub cannot deliver releases: upgrade it to lictor 0.8")]
    OldHub,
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

/// If the item holds a release, returns the part that the release is assigned for.
pub fn part_of_item(kind: ItemKind, name: &str) -> Option<Part> {
    Part::ALL.into_iter().find(|part| kind == ItemKind::Key && part.key() == name)
}

/// The downloads of one part of a release. The other part is left out, because a site may get it from another release.
fn part_downloads(part: Part, text: &str) -> Vec<BlobRef> {
    let Ok(SignedRelease { mut manifest, .. }) = SignedRelease::parse(text) else { return Vec::new() };
    match part {
        Part::Agent => manifest.config = None,
        Part::Config => manifest.builds.clear(),
    }
    manifest.downloads().collect()
}

impl State {
    /// At a site: the downloads of the applied releases.
    pub fn assigned_downloads(&self) -> BTreeSet<BlobRef> {
        let releases = self.assigned_releases();
        let of_part = |part: Part| releases.get(part).as_deref().map(|text| part_downloads(part, text));
        Part::ALL.into_iter().filter_map(of_part).flatten().collect()
    }

    /// At a hub: the downloads of the releases in a site's bundle.
    pub fn bundle_downloads(&self, items: &Items) -> BTreeSet<BlobRef> {
        let of_part = |part: Part| {
            Some(self.downloads_of_stored_release(part, items.get(&(ItemKind::Key, part.key().to_owned()))?))
        };
        Part::ALL.into_iter().filter_map(of_part).flatten().collect()
    }

    /// At a hub: the digests of the release files to keep. These files belong to the stable revision, to the old and
    /// new revisions of the latest rollout, and to the newest revision, whose rollout may not have started. This method
    /// decodes those revisions, and returns `None` if any of them cannot be decoded.
    pub fn retained_downloads(&self) -> Option<BTreeSet<Digest>> {
        let pinned = self.rollout_head().unwrap_or_default().pinned_revisions();
        let ids: BTreeSet<RevisionId> = pinned.into_iter().chain([newest_revision_id(self)]).collect();
        let mut releases: BTreeSet<(Part, BlobRef)> = BTreeSet::new();
        for id in ids {
            let revision = self.revision(id)?;
            releases.extend(revision.items().filter_map(|it| Some((part_of_item(it.kind, &it.name)?, it.content))));
        }
        let downloads = releases.iter().flat_map(|(part, content)| self.downloads_of_stored_release(*part, content));
        Some(downloads.map(|blob| blob.digest).collect())
    }

    fn downloads_of_stored_release(&self, part: Part, content: &BlobRef) -> Vec<BlobRef> {
        let bytes = (content.size <= SIGNED_RELEASE_BYTES_MAX as u64).then(|| self.blob(content)).flatten();
        part_downloads(part, str::from_utf8(&bytes.unwrap_or_default()).unwrap_or_default())
    }

    /// At a hub: whether a revision is stable, so that a rollout's health gate cannot undo it. Returns `false` while
    /// delivery is on hold after a restore, because the restored stable revision may be outdated.
    pub fn is_revision_final(&self, revision: RevisionId) -> bool {
        revision != 0 && self.delivery_hold().is_none() && self.rollout_head().is_some_and(|it| it.stable == revision)
    }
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
pub struct Retention {
    deadlines: BTreeMap<Digest, Instant>,
}

impl Retention {
    /// Restarts the grace period of a file that an `apply` command is uploading, or has found to be uploaded already.
    pub fn renew(&mut self, digest: &Digest, now: Instant) {
        if let Some(deadline) = self.deadlines.get_mut(digest) {
            *deadline = now + UNUSED_FILE_GRACE;
        }
    }

    /// Given the set of all unused files, returns the files whose grace period has ended.
    pub fn expire(&mut self, unused: &BTreeSet<Digest>, now: Instant) -> BTreeSet<Digest> {
        let deadline = |digest: &Digest| self.deadlines.get(digest).copied().unwrap_or(now + UNUSED_FILE_GRACE);
        let (expired, waiting): (BTreeMap<_, _>, BTreeMap<_, _>) =
            unused.iter().map(|digest| (*digest, deadline(digest))).partition(|(_, deadline)| *deadline <= now);
        self.deadlines = waiting;
        expired.into_keys().collect()
    }

    /// When the next grace period ends.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadlines.values().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::release::{Build, Encoding, Manifest, Package, ReleaseFile};

    fn file(content: &[u8]) -> ReleaseFile {
        let blob = BlobRef::of(content);
        ReleaseFile { content: blob, packages: vec![Package { blob, encoding: Encoding::Lzma2, base: None }] }
    }

    #[test]
    fn an_agent_or_config_release_exposes_only_its_own_files_for_download() {
        let manifest = Manifest {
            name: "r1".into(),
            sequence: 1,
            version: "0.8.1".into(),
            builds: [("x86_64-full".to_owned(), Build { binary: file(b"binary"), plugins: BTreeMap::new() })].into(),
            config: Some(file(b"secret")),
            ..Manifest::default()
        };
        let text = SignedRelease::sign(&manifest, &[]).unwrap();
        assert_eq!(part_downloads(Part::Agent, &text), [BlobRef::of(b"binary")]);
        assert_eq!(part_downloads(Part::Config, &text), [BlobRef::of(b"secret")]);
        assert!(part_downloads(Part::Config, &text[1..]).is_empty());
    }

    #[test]
    fn an_upload_needs_a_quorum_of_voters_and_resumes_at_the_lowest_stored_offset() {
        assert_eq!(upload_offset(&[(true, Some(9)), (true, Some(4)), (true, None)]), Some(4));
        assert_eq!(upload_offset(&[(true, Some(9)), (false, Some(2))]), Some(2));
        assert_eq!(upload_offset(&[(true, Some(9)), (true, None), (false, Some(9))]), None);
        assert_eq!(upload_offset(&[]), None);
    }

    #[test]
    fn a_file_expires_only_after_a_whole_grace_period_without_use() {
        let [old, uploaded, reused] = [&b"a"[..], b"b", b"c"].map(Digest::of);
        let (mut retention, start) = (Retention::default(), Instant::default());
        let (middle, end) = (start + UNUSED_FILE_GRACE / 2, start + UNUSED_FILE_GRACE);
        assert!(retention.expire(&[old, uploaded, reused].into(), start).is_empty());
        retention.renew(&uploaded, middle);
        assert!(retention.expire(&[old, uploaded].into(), middle).is_empty());
        assert_eq!(retention.deadline(), Some(end));

        assert_eq!(retention.expire(&[old, uploaded, reused].into(), end), BTreeSet::from([old]));

        assert_eq!(retention.deadline(), Some(middle + UNUSED_FILE_GRACE));
        assert!(retention.expire(&BTreeSet::new(), end).is_empty());
        assert_eq!(retention.deadline(), None);
    }
}
