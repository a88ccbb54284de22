//! The files of scheduled backups: `NODE-CLUSTER-INDEX-TIME.snap`. All methods block.
//!
//! Only files of this node and cluster are touched, so an empty replacement server cannot rotate out the backups that
//! it is waiting for. They are ordered by Raft index, because the clock may be wrong.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use agent_api::snapshot::archive;
use agent_core::state::tables::{Index, UnixMs};
use agent_core::state::{State, snapshot};
use agent_runtime::draft_file::{Draft, check_space};
use jiff::Timestamp;

/// One archive.
#[derive(Clone)]
pub struct Backup {
    pub path: PathBuf,
    pub index: Index,
    pub saved_ms: UnixMs,
    /// Whether the command has yet to succeed for it.
    pub is_pending: bool,
}

/// The backups of one server.
pub struct Directory {
    path: PathBuf,
    /// The start of their file names.
    prefix: String,
}

impl Directory {
    pub fn new(path: &Path, node: &str, cluster: u128) -> Directory {
        let node = node.replace(|letter: char| !letter.is_alphanumeric() && !"-.".contains(letter), "_");
        Directory { path: path.to_owned(), prefix: format!("{node}-{:08x}-", cluster & 0xffff_ffff) }
    }

    /// The newest backup, unless it is damaged.
    pub fn newest_intact(&self) -> io::Result<Option<Backup>> {
        let Some(newest) = self.list()?.pop() else { return Ok(None) };
        if let Err(error) = archive::verify(File::open(&newest.path)?) {
            tracing::warn!(error, file = %newest.path.display(), "the newest backup is damaged; saving another");
            return Ok(None);
        }
        Ok(Some(Backup { is_pending: self.pending_marker().exists(), ..newest }))
    }

    /// Writes and verifies a backup. It gets its name only if that succeeds.
    pub fn save(&self, state: &State, term: u64, saved_ms: UnixMs, is_pending: bool) -> io::Result<Backup> {
        fs::create_dir_all(&self.path)?;
        for (path, _) in self.files(".snap.tmp")? {
            fs::remove_file(path)?;
        }
        check_space(&self.path, snapshot::size(state))?;
        let time = Timestamp::from_millisecond(saved_ms.cast_signed()).unwrap_or_default().strftime("%Y%m%dT%H%M%SZ");
        let path = self.path.join(format!("{}{:012}-{time}.snap", self.prefix, state.index));
        let mut draft = Draft::create(&path)?;
        archive::pack(state, term, saved_ms, &mut draft.file())?;
        archive::verify(draft.synced()?).map_err(|why| io::Error::other(format!("verification failed: {why}")))?;
        if is_pending {
            File::create(self.pending_marker())?;
        }
        draft.commit()?;
        tracing::info!(file = %path.display(), index = state.index, "saved a backup");
        Ok(Backup { path, index: state.index, saved_ms, is_pending })
    }

    /// Records that the command has succeeded.
    pub fn clear_pending(&self) -> io::Result<()> {
        match fs::remove_file(self.pending_marker()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Keeps `current` and the newest others, `retain` in total; all if that is zero.
    pub fn prune(&self, retain: usize, current: &Backup) -> io::Result<()> {
        let Some(others) = retain.checked_sub(1) else { return Ok(()) };
        let older = self.list()?.into_iter().rev().filter(|backup| backup.path != current.path);
        older.skip(others).try_for_each(|backup| fs::remove_file(backup.path))
    }

    fn pending_marker(&self) -> PathBuf {
        self.path.join(format!(".{}command-pending", self.prefix))
    }

    /// The oldest first.
    fn list(&self) -> io::Result<Vec<Backup>> {
        let parse = |(path, name): (PathBuf, String)| {
            let (index, time) = name.split_once('-')?;
            let saved_ms = time.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()?;
            Some(Backup { path, index: index.parse().ok()?, saved_ms, is_pending: false })
        };
        let mut backups: Vec<Backup> = self.files(".snap")?.into_iter().filter_map(parse).collect();
        backups.sort_by_key(|backup| (backup.index, backup.saved_ms));
        Ok(backups)
    }

    /// This server's files with a suffix, each with the part of its name between prefix and suffix.
    fn files(&self, suffix: &str) -> io::Result<Vec<(PathBuf, String)>> {
        let ours = |entry: fs::DirEntry| {
            let name = entry.file_name().to_str()?.strip_prefix(&self.prefix)?.strip_suffix(suffix)?.to_owned();
            Some((entry.path(), name))
        };
        fs::read_dir(&self.path)?.filter_map(|entry| entry.map(ours).transpose()).collect()
    }
}
