//! The files of scheduled backups: `NODE-CLUSTER-INDEX-TIME.snap`. All methods block.
//!
//! This module touches only the files of this node and this cluster. A replacement server that starts with an empty
//! state therefore cannot delete the backups that are needed for a restore. Backups are ordered by Raft index, because
//! the clock may be wrong.
//!
//! Sometimes the newest archive is not a valid backup of the current state. It may be damaged, or its Raft index may be
//! higher than the server's. Such an archive is set aside by adding an extension to its name. It then no longer counts
//! as a backup, and rotation never deletes it.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use agent_api::snapshot::archive;
use agent_compat::sort::CompactSort;
use agent_core::state::tables::{Index, UnixMs};
use agent_core::state::{State, snapshot};
use agent_runtime::draft_file::{DraftFile, check_free_space};
use jiff::Timestamp;

/// One archive.
#[derive(Clone)]
pub struct Backup {
    pub path: PathBuf,
    pub index: Index,
    pub saved_ms: UnixMs,
    /// Whether `backup.command` has yet to succeed for this archive.
    pub is_pending: bool,
    /// Whether the archive was written before this process started. For such an archive, the Raft index does not show
    /// whether it is up to date, so its contents must be compared with the state.
    ///
    /// The reason is that `operator raft verify -salvage` may have truncated the Raft log while the agent was stopped.
    /// The same indexes are then reused for different writes.
    pub is_inherited: bool,
}

impl Backup {
    /// Whether this archive still matches `state`, so that a new archive would add nothing.
    pub fn is_up_to_date(&self, state: &State) -> bool {
        self.index >= state.last_change_index()
            && self.path.exists()
            && (!self.is_inherited || self.has_same_records_as(state))
    }

    fn has_same_records_as(&self, state: &State) -> bool {
        let Ok(file) = File::open(&self.path) else { return false };
        let mut state = state.clone();
        // Exclude the index from the comparison, because rejected writes advance it without changing any record.
        state.index = self.index;
        let compared = archive::scan(file, |stored, _| {
            let mut comparison = BufWriter::new(EqualityCheckWriter(stored));
            snapshot::write(&state, &mut comparison).and_then(|()| comparison.flush())
        });
        compared.is_ok_and(|archive| archive.state.is_ok())
    }
}

/// A writer that compares its input with the bytes from the wrapped reader, and fails if they differ.
struct EqualityCheckWriter<R>(R);

impl<R: Read> Write for EqualityCheckWriter<R> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut stored = vec![0; bytes.len()];
        self.0.read_exact(&mut stored)?;
        if stored == bytes { Ok(bytes.len()) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The backups of one server.
pub struct Directory {
    path: PathBuf,
    /// The prefix of the backups' file names.
    prefix: String,
    datacenter: String,
}

impl Directory {
    pub fn new(path: &Path, datacenter: &str, node: &str, cluster: u128) -> Directory {
        let node = node.replace(|letter: char| !letter.is_alphanumeric() && !"-.".contains(letter), "_");
        Directory {
            path: path.to_owned(),
            prefix: format!("{node}-{:08x}-", cluster & 0xffff_ffff),
            datacenter: datacenter.to_owned(),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the newest backup, or `None` if that backup is damaged.
    pub(crate) fn newest_backup_if_intact(&self) -> io::Result<Option<Backup>> {
        let Some(newest) = self.list()?.pop() else { return Ok(None) };
        if let Err(error) = archive::verify(File::open(&newest.path)?) {
            tracing::warn!(error, file = %newest.path.display(), "the newest backup is damaged; saving a new backup");
            fs::rename(&newest.path, newest.path.with_added_extension("damaged"))?;
            return Ok(None);
        }
        Ok(Some(Backup { is_pending: self.pending_marker_path().exists(), ..newest }))
    }

    /// Appends `.before-rollback` to the names of archives with a Raft index above `index`. Such an archive can exist
    /// after `operator raft verify -salvage` has truncated the Raft log, and may be the only copy of the lost data.
    pub(crate) fn set_aside_backups_newer_than(&self, index: Index) -> io::Result<()> {
        for backup in self.list()?.into_iter().filter(|backup| backup.index > index) {
            let renamed = backup.path.with_added_extension("before-rollback");
            fs::rename(&backup.path, &renamed)?;
            tracing::warn!(file = %renamed.display(), index, "renamed a backup that is newer than this server's \
                data, to protect it from automatic deletion (backup.retain)");
        }
        Ok(())
    }

    /// Writes and verifies a backup. The file gets its final name only after it has passed verification.
    pub fn save(&self, state: &State, term: u64, saved_ms: UnixMs, is_pending: bool) -> io::Result<Backup> {
        fs::create_dir_all(&self.path)?;
        for (path, _) in self.files(".snap.tmp")? {
            fs::remove_file(path)?;
        }
        check_free_space(&self.path, snapshot::encoded_size(state))?;
        let time = Timestamp::from_millisecond(saved_ms.cast_signed()).unwrap_or_default().strftime("%Y%m%dT%H%M%SZ");
        let path = self.path.join(format!("{}{:012}-{time}.snap", self.prefix, state.index));
        let mut draft = DraftFile::create(&path)?;
        archive::pack_with_origin(state, Some(&self.datacenter), term, saved_ms, &mut draft.file())?;
        archive::verify(draft.sync_and_rewind()?)
            .map_err(|why| io::Error::other(format!("the new backup file failed verification: {why}")))?;
        if is_pending {
            File::create(self.pending_marker_path())?;
        }
        draft.commit()?;
        tracing::info!(file = %path.display(), index = state.index, "saved a backup");
        Ok(Backup { path, index: state.index, saved_ms, is_pending, is_inherited: false })
    }

    /// Records that the backup command has succeeded.
    pub(crate) fn mark_backup_command_succeeded(&self) -> io::Result<()> {
        match fs::remove_file(self.pending_marker_path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Deletes old backups, and keeps `retain` in total: `current` and the newest of the others. Keeps all backups if
    /// `retain` is zero.
    pub fn prune(&self, retain: usize, current: &Backup) -> io::Result<()> {
        let Some(others) = retain.checked_sub(1) else { return Ok(()) };
        let older = self.list()?.into_iter().rev().filter(|backup| backup.path != current.path);
        older.skip(others).try_for_each(|backup| fs::remove_file(backup.path))
    }

    fn pending_marker_path(&self) -> PathBuf {
        self.path.join(format!(".{}command-pending", self.prefix))
    }

    /// Returns this server's backups, oldest first.
    fn list(&self) -> io::Result<Vec<Backup>> {
        let parse = |(path, name): (PathBuf, String)| {
            let (index, time) = name.split_once('-')?;
            let saved_ms = time.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()?;
            Some(Backup { path, index: index.parse().ok()?, saved_ms, is_pending: false, is_inherited: true })
        };
        let mut backups: Vec<Backup> = self.files(".snap")?.into_iter().filter_map(parse).collect();
        backups.compact_sort_by_key(|backup| (backup.index, backup.saved_ms));
        Ok(backups)
    }

    /// Lists this server's files whose names end in `suffix`. Returns each path with the part of the file name between
    /// `self.prefix` and `suffix`.
    fn files(&self, suffix: &str) -> io::Result<Vec<(PathBuf, String)>> {
        let ours = |entry: fs::DirEntry| {
            let name = entry.file_name().to_str()?.strip_prefix(&self.prefix)?.strip_suffix(suffix)?.to_owned();
            Some((entry.path(), name))
        };
        match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.filter_map(|entry| entry.map(ours).transpose()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_from_before_a_restart_is_up_to_date_if_its_content_matches_the_state() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = Directory::new(temporary.path(), "dc1", "node", 1);
        let mut state = State::default();
        state.tombstones.insert("a".to_owned(), 3);
        state.index = 5;
        directory.save(&state, 1, 0, false).unwrap();
        let inherited = directory.newest_backup_if_intact().unwrap().unwrap();
        state.index = 9;
        assert!(inherited.is_up_to_date(&state));
        state.tombstones.insert("a".to_owned(), 4);
        assert!(!inherited.is_up_to_date(&state));
    }
}
