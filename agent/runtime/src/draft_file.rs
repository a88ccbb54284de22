//! Writes a large file under a temporary name, and checks for free disk space.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Seek};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use tempfile::TempPath;

/// The free disk space to reserve for the Raft log, in bytes. A server stops if it cannot write its log.
const RAFT_LOG_RESERVE_BYTES: u64 = 16 << 20;

/// Checks that the file system of `directory` has space for `bytes` plus the reserve for the Raft log. Succeeds if the
/// free space is unknown.
///
/// # Errors
/// The file system has too little free space.
pub fn check_free_space(directory: &Path, bytes: u64) -> io::Result<()> {
    let Some(stats) = rustix::fs::statvfs(directory).ok().filter(|stats| stats.f_blocks > 0) else { return Ok(()) };
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    let needed = bytes.saturating_add(RAFT_LOG_RESERVE_BYTES);
    if free >= needed {
        return Ok(());
    }
    let why =
        format!("not enough disk space in {}: {free} bytes are free and {needed} are needed", directory.display());
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

/// A private file that replaces its target when committed, and is removed otherwise. All methods block.
pub struct DraftFile {
    /// The draft's path. It is dropped before `file`, so that the draft is removed while the file is still locked.
    path: TempPath,
    file: File,
    target: PathBuf,
}

impl DraftFile {
    /// Creates `TARGET.tmp`, and its directory if necessary. A draft that a crash left behind is replaced.
    ///
    /// # Errors
    /// A file system error, or another writer has a draft of the same target.
    pub fn create(target: &Path) -> io::Result<DraftFile> {
        let target = std::path::absolute(target)?;
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut path = target.clone().into_os_string();
        path.push(".tmp");
        let path = PathBuf::from(path);
        if let Ok(existing) = fs::symlink_metadata(&path) {
            let stale = existing.is_file().then(|| OpenOptions::new().write(true).open(&path).ok()).flatten();
            stale.as_ref().map_or(Ok(()), |stale| lock(stale, &path))?;
            fs::remove_file(&path)?;
        }
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        lock(&file, &path)?;
        Ok(DraftFile { file, path: TempPath::try_from_path(path)?, target })
    }

    /// The file to write.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file and returns it for verification, positioned at its start.
    ///
    /// # Errors
    /// A file system error.
    pub fn sync_and_rewind(&mut self) -> io::Result<&File> {
        self.file.sync_all()?;
        // Drop the cached pages, so that verification reads from the storage device. The kernel may ignore this advice.
        #[cfg(target_os = "linux")]
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
        self.file.rewind()?;
        Ok(&self.file)
    }

    /// Replaces the target durably. Call [`DraftFile::sync_and_rewind`] first.
    ///
    /// # Errors
    /// A file system error.
    pub fn commit(self) -> io::Result<()> {
        self.path.persist(&self.target)?;
        self.target.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }
}

/// Locks the draft at `path` to take ownership of it. Only the owner may remove or rename a draft; otherwise one writer
/// could commit another writer's incomplete file. A file system without support for locks does not cause an error.
fn lock(file: &File, path: &Path) -> io::Result<()> {
    let is_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    if is_locked || file.metadata()?.ino() != fs::symlink_metadata(path)?.ino() {
        return Err(io::Error::other("another process is writing this file"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn an_existing_temp_file_is_replaced_only_if_no_writer_is_using_it() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("backup");
        fs::write(directory.path().join("backup.tmp"), "abandoned").unwrap();
        let first = DraftFile::create(&target).unwrap();
        first.file().write_all(b"first").unwrap();

        assert!(DraftFile::create(&target).is_err());

        first.commit().unwrap();
        drop(DraftFile::create(&target).unwrap());
        assert_eq!(fs::read(&target).unwrap(), b"first");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
