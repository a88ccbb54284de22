//! Verifies the installed files of a release against the digests that were stored beside them. All functions block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use agent_core::state::blob::BlobRef;
use agent_fleet::release_files::compute_blob_ref;
use agent_fleet_records::release::{ReleaseFile, ReleasePart, ReleaseRef, SelectedReleases};
use agent_runtime::durable_file::{self, read_bounded, replace_secret};

use super::directory::ReleaseDirectory;

pub(super) fn has_content(path: &Path, content: &BlobRef) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() == content.size)
        && File::open(path).and_then(compute_blob_ref).is_ok_and(|found| found == *content)
}

/// The digests of one part's files, by their path in the release's directory.
type FileDigests = BTreeMap<PathBuf, BlobRef>;

impl ReleaseDirectory {
    /// Stores the digests of a part's verified `files`, unless they are stored already. A fragment also gets a copy,
    /// because the node may be unable to reach its hub without it.
    pub(super) fn protect(
        &self,
        release: &ReleaseRef,
        part: ReleasePart,
        files: &[(PathBuf, ReleaseFile)],
    ) -> io::Result<()> {
        let root = self.path().join(release.id.hex());
        let mut digests = FileDigests::new();
        for (path, ReleaseFile { content, .. }) in files {
            digests.insert(path.strip_prefix(&root).map_err(io::Error::other)?.to_owned(), *content);
            if part == ReleasePart::Config && !has_content(&copy_of(path), content) {
                replace_secret(&copy_of(path), &fs::read(path)?)?;
            }
        }
        if self.load_digests(release, part).as_ref() == Some(&digests) {
            return Ok(());
        }
        replace_secret(&self.digests_path(release, part), &serde_json::to_vec(&digests)?)
    }

    fn load_digests(&self, release: &ReleaseRef, part: ReleasePart) -> Option<FileDigests> {
        serde_json::from_slice(&read_bounded(&self.digests_path(release, part)).ok()?).ok()
    }

    /// Whether one part of `selection` may be launched. Restores a damaged fragment from its copy. A damaged plugin is
    /// only deleted, so that the agent runs while it fetches that file again.
    pub(super) fn verify(&self, selection: &SelectedReleases, part: ReleasePart) -> bool {
        let Some(release) = selection.get(part) else { return true };
        if part == ReleasePart::Agent && !self.binary_path(release).exists() {
            return false;
        }
        let root = self.path().join(release.id.hex());
        self.load_digests(release, part).unwrap_or_default().iter().all(|(name, content)| {
            let path = root.join(name);
            has_content(&path, content)
                || has_content(&copy_of(&path), content) && fs::rename(copy_of(&path), &path).is_ok()
                || path.parent() == Some(&self.plugins_path(release)) && durable_file::remove(&path).is_ok()
        })
    }
}

fn copy_of(path: &Path) -> PathBuf {
    path.with_added_extension("copy")
}
