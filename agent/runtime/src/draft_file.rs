//! Writes a large file under a temporary name, and checks for free disk space.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use tempfile::TempPath;

/// The disk space that is left for the Raft log, in bytes. A server stops if it cannot write.
const RESERVE_BYTES: u64 = 16 << 20;

/// Checks that `bytes` fit into the file system of `directory`, with a reserve. Passes if the free space is unknown.
///
/// # Errors
/// They do not fit.
pub fn check_space(directory: &Path, bytes: u64) -> io::Result<()> {
    let Some(stats) = rustix::fs::statvfs(directory).ok().filter(|stats| stats.f_blocks > 0) else { return Ok(()) };
    let (free, needed) = (stats.f_bavail.saturating_mul(stats.f_frsize), bytes.saturating_add(RESERVE_BYTES));
    if free >= needed {
        return Ok(());
    }
    let why =
        format!("not enough disk space in {}: {free} bytes are free and {needed} are needed", directory.display());
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

/// A private file that replaces its target when committed, and is removed otherwise. All methods block.
pub struct Draft {
    file: File,
    path: TempPath,
    target: PathBuf,
}

impl Draft {
    /// Creates `TARGET.tmp`, and its directory if necessary. A draft that a crash left behind is replaced.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn create(target: &Path) -> io::Result<Draft> {
        let target = std::path::absolute(target)?;
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut path = target.clone().into_os_string();
        path.push(".tmp");
        // Usually there is none. If one cannot be removed, `create_new` fails.
        let _ = fs::remove_file(&path);
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(Draft { file, path: TempPath::try_from_path(path)?, target })
    }

    /// The file to write.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file and returns it for verification, positioned at its start.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn synced(&mut self) -> io::Result<&File> {
        self.file.sync_all()?;
        // Verification should read the medium, not the page cache. This is only advice.
        #[cfg(target_os = "linux")]
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
        self.file.rewind()?;
        Ok(&self.file)
    }

    /// Replaces the target durably. Call [`Draft::synced`] first.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn commit(self) -> io::Result<()> {
        self.path.persist(&self.target)?;
        self.target.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }
}
