//! Files for snapshot archives: the anonymous spool of a transfer, and the draft of a saved archive.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tempfile::{SpooledTempFile, TempPath, spooled_tempfile_in};

use super::blocking;
use crate::http::AgentApi;
use crate::message::ApiError;

/// A spool up to this size stays in memory, in bytes.
const MEMORY_BYTES_MAX: usize = 1 << 20;

/// The size of a spool's writes, in bytes.
pub(super) const BATCH_BYTES: usize = 256 << 10;

/// The size of the frames of a response body, in bytes.
pub(super) const SEND_BYTES: usize = 64 << 10;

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

/// An archive in transit. Its file has no name, so it disappears with the request or the process.
pub(super) struct Spool {
    file: SpooledTempFile,
    directory: PathBuf,
    size: u64,
    /// Appended but not yet written.
    batch: Vec<u8>,
    last_read: Vec<u8>,
}

impl Spool {
    /// An empty spool in the data directory. The system's temporary directory is often in memory.
    pub fn new(api: &AgentApi) -> Spool {
        let directory = api.access.settings.data_dir.clone().unwrap_or_else(std::env::temp_dir);
        Spool {
            file: spooled_tempfile_in(MEMORY_BYTES_MAX, &directory),
            directory,
            size: 0,
            batch: Vec::new(),
            last_read: Vec::new(),
        }
    }

    /// The bytes written.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Appends without blocking the runtime.
    pub async fn append(mut self, bytes: &[u8]) -> Result<Spool, ApiError> {
        self.batch.extend_from_slice(bytes);
        if self.batch.len() < BATCH_BYTES {
            return Ok(self);
        }
        blocking(move || self.flush().map(|()| self).map_err(|error| failed(&error))).await
    }

    /// Prepares for reading from the start. Blocks.
    pub fn rewound(mut self) -> Result<Spool, String> {
        self.flush().and_then(|()| self.file.rewind()).map(|()| self).map_err(|error| failed(&error))
    }

    /// Reads up to `bytes_max`; nothing at the end. The result is valid until the next call. Blocks.
    pub fn read_up_to(&mut self, bytes_max: usize) -> Result<&[u8], String> {
        self.last_read.clear();
        (&mut self.file).take(bytes_max as u64).read_to_end(&mut self.last_read).map_err(|error| failed(&error))?;
        Ok(&self.last_read)
    }

    /// Reads the next batch without blocking the runtime.
    pub async fn next_batch(mut self) -> Result<(Bytes, Spool), ApiError> {
        let spool = blocking(move || self.read_up_to(SEND_BYTES).map(|_| ()).map(|()| self)).await?;
        // The copy is allocated on the thread that frees it. Otherwise every blocking thread would retain dozens.
        Ok((Bytes::copy_from_slice(&spool.last_read), spool))
    }
}

fn failed(error: &io::Error) -> String {
    format!("could not buffer the snapshot in the agent's data directory: {error}")
}

impl Read for Spool {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.size + bytes.len() as u64 > MEMORY_BYTES_MAX as u64 {
            check_space(&self.directory, bytes.len() as u64)?;
        }
        self.file.write(bytes).inspect(|count| self.size += *count as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut batch = std::mem::take(&mut self.batch);
        self.write_all(&batch)?;
        batch.clear();
        self.batch = batch;
        Ok(())
    }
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
