//! Replaces all files of the Raft directory atomically. This operation is called a rebuild. It is used for the first
//! start, migration, repair and salvage.
//!
//! The new files are written as `new.*`. A rebuild is committed when the manifest of the new files is stored. The
//! manifest records the progress of the renames, so the next start can finish an interrupted rebuild.
//!
//! For a migration from an older disk format, storing the manifest is not enough. The migration is committed only when
//! `raft.redb` is replaced. Until then, the previous version of lictor can still run on the directory.

use std::io;

use serde::{Deserialize, Serialize};

use super::directory::{Dir, prefixed_directory};
use super::manifest::{self, LogHistory, Manifest, ManifestContents};
use super::open::{OpenError, WithFileContext};
use super::storage::Storage;
use super::{Bytes, Op, StoredSnapshot, database, journal, legacy, snapshot_file};

const NEW_FILE_PREFIX: &str = "new.";

/// The name prefix of damaged files that were set aside. There is at most one set of such files.
pub(super) const DAMAGED_FILE_PREFIX: &str = "damaged.";

/// The approximate size of the batches in which entries are copied, in bytes.
const BATCH_BYTES: usize = 1 << 20;

/// A step in replacing the log's files with the `new.*` files. Each step can safely be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RebuildPhase {
    /// Rename the old files to `damaged.*`.
    SetAside,
    /// Remove the old database, journal and snapshot files.
    Discard,
    /// Rename the new files to their final names.
    Install,
}

/// A rebuild in progress. It holds the `new.*` files, which replace the log's current files on commit.
pub(super) struct DirectoryRebuild {
    pub storage: Storage,
    dir: Dir,
    files: UncommittedFiles,
}

/// Removes the `new.*` files of a rebuild that has failed, because they may have filled the disk.
struct UncommittedFiles(Option<Dir>);

impl Drop for UncommittedFiles {
    fn drop(&mut self) {
        if let Some(dir) = &self.0 {
            // If this fails too, the next rebuild or start removes the files.
            let _ = remove_rebuild_files(dir);
        }
    }
}

impl DirectoryRebuild {
    pub fn begin(dir: &Dir) -> Result<DirectoryRebuild, OpenError> {
        let files = UncommittedFiles(Some(dir.clone()));
        let storage =
            remove_rebuild_files(dir).and_then(|()| Storage::create(prefixed_directory(dir, NEW_FILE_PREFIX)));
        Ok(DirectoryRebuild { storage: storage.at(dir.path(""))?, dir: dir.clone(), files })
    }

    pub(crate) fn copy_snapshot(
        &mut self,
        id: u64,
        StoredSnapshot { record, data }: &StoredSnapshot,
    ) -> io::Result<()> {
        let mut offset = 0;
        let mut number = 0;
        while offset < data.size_bytes() {
            let bytes = Bytes::from(data.chunk_at(offset)?);
            offset += bytes.len() as u64;
            self.storage.write([Op::SnapshotChunk { id, number, bytes }])?;
            number += 1;
        }
        self.storage.write([Op::Snapshot { id, record: record.clone() }])
    }

    pub(crate) fn copy_entries(&mut self, entries: impl Iterator<Item = io::Result<(u64, Bytes)>>) -> io::Result<()> {
        let mut batch = Vec::new();
        let mut size = 0;
        for entry in entries {
            let (index, bytes) = entry?;
            size += bytes.len();
            batch.push((index, bytes));
            if size >= BATCH_BYTES {
                self.storage.write([Op::Append(std::mem::take(&mut batch))])?;
                size = 0;
            }
        }
        self.storage.write([Op::Append(batch)])
    }

    /// Replaces the directory's files with the `new.*` files. To migrate from an older disk format, use
    /// `commit_migration`.
    ///
    /// `first` is the first step of the replacement, which clears away the old files. `RebuildPhase::SetAside` renames
    /// them to `damaged.*`, and `RebuildPhase::Discard` removes them.
    ///
    /// `set_aside` is the ID and truncation history of the log in the `damaged.*` files. It is stored in the manifest,
    /// so that a later salvage can read those files.
    pub fn commit(self, first: RebuildPhase, set_aside: Option<LogHistory>) -> Result<Manifest, OpenError> {
        let DirectoryRebuild { storage, dir, mut files } = self;
        let contents = storage.close().at(dir.path(""))?;
        let is_superseded = |name: &str| first == RebuildPhase::SetAside && name.starts_with(DAMAGED_FILE_PREFIX);
        dir.remove_where(&is_superseded).and_then(|()| dir.sync()).at(dir.path(""))?;
        // Even a write of the manifest that fails may commit the rebuild.
        files.0 = None;
        let manifest = Manifest::store(&dir, ManifestContents { phase: Some(first), set_aside, ..contents })?;
        finish_rebuild(&dir, &manifest).at(dir.path(""))?;
        Ok(manifest)
    }

    /// Commits a migration to the current disk format: replaces the old files, if there are any, with the `new.*`
    /// files.
    ///
    /// Pass `RebuildPhase::SetAside` as `first` to keep the old files as `damaged.*`, or `RebuildPhase::Discard` to
    /// remove them.
    pub(crate) fn commit_migration(self, first: RebuildPhase) -> Result<Manifest, OpenError> {
        legacy::write_downgrade_guard(&prefixed_directory(&self.dir, NEW_FILE_PREFIX)).at(self.dir.path(""))?;
        self.commit(first, None)
    }
}

/// Whether a migration from an older disk format was interrupted before it was committed. The manifest of such a
/// migration must be ignored.
pub(super) fn has_uncommitted_migration(dir: &Dir) -> io::Result<bool> {
    prefixed_directory(dir, NEW_FILE_PREFIX).has(legacy::LEGACY_DATABASE_FILE_NAME)
}

/// Opens the manifest, if there is one, after finishing or undoing an interrupted rebuild.
pub(super) fn recover_and_open_manifest(dir: &Dir) -> Result<Option<Manifest>, OpenError> {
    let contents = manifest::read(dir)?;
    if has_uncommitted_migration(dir).at(dir.path(""))? {
        dir.remove_where(&|name| manifest::MANIFEST_FILE_NAMES.contains(&name))
            .and_then(|()| dir.sync())
            .at(dir.path(""))?;
        return Ok(None);
    }
    let Some(contents) = contents else { return Ok(None) };
    for (name, _) in
        manifest::MANIFEST_FILE_NAMES.iter().zip(manifest::read_copies(dir)?).filter(|(_, copy)| copy.is_none())
    {
        tracing::warn!(
            file = %dir.path(name).display(),
            "restoring the damaged Raft manifest file from its backup copy"
        );
    }
    let manifest = Manifest::store(dir, contents)?;
    finish_rebuild(dir, &manifest).and_then(|()| remove_rebuild_files(dir)).at(dir.path(""))?;
    Ok(Some(manifest))
}

fn remove_rebuild_files(dir: &Dir) -> io::Result<()> {
    dir.remove_where(&|name| name.starts_with(NEW_FILE_PREFIX))
}

/// Whether a file holds a part of the log.
pub(super) fn is_log_data_file(name: &str) -> bool {
    name == database::DATABASE_FILE_NAME
        || name == journal::JOURNAL_FILE_NAME
        || name.starts_with(snapshot_file::SNAPSHOT_FILE_PREFIX)
}

fn finish_rebuild(dir: &Dir, manifest: &Manifest) -> io::Result<()> {
    let install = |name: &str| dir.rename(&format!("{NEW_FILE_PREFIX}{name}"), name);
    if has_uncommitted_migration(dir)? {
        install(legacy::LEGACY_DATABASE_FILE_NAME)?;
        dir.sync()?;
    }
    while let Some(phase) = manifest.with_contents(|contents| contents.phase) {
        match phase {
            RebuildPhase::SetAside => {
                let set_aside = |name: &String| dir.rename(name, &format!("{DAMAGED_FILE_PREFIX}{name}"));
                dir.list()?.iter().filter(|name| is_log_data_file(name)).try_for_each(set_aside)?;
            }
            RebuildPhase::Discard => dir.remove_where(&is_log_data_file)?,
            RebuildPhase::Install => {
                prefixed_directory(dir, NEW_FILE_PREFIX).list()?.iter().try_for_each(|name| install(name))?
            }
        }
        dir.sync()?;
        manifest
            .update(|contents| contents.phase = (phase != RebuildPhase::Install).then_some(RebuildPhase::Install))?;
    }
    Ok(())
}
