//! The anonymous spool file of a snapshot transfer.

use std::io::{self, Read, Seek, Write};
use std::path::PathBuf;

use agent_http::message::ApiError;
use agent_runtime::draft_file::check_free_space;
use bytes::Bytes;
use tempfile::{SpooledTempFile, spooled_tempfile_in};

use super::run_blocking;
use crate::AgentApi;

/// The size in bytes above which a buffered archive moves from memory to a temporary file.
pub(super) const IN_MEMORY_SPOOL_BYTES_MAX: usize = 1 << 20;

/// The size of each write to an archive's temporary file, in bytes.
pub(super) const SPOOL_WRITE_BYTES: usize = 256 << 10;

/// The size of the frames of a response body, in bytes.
pub(super) const RESPONSE_FRAME_BYTES: usize = 64 << 10;

/// A temporary buffer for a snapshot archive in transit. Its file has no name, so the file disappears with the request
/// or the process.
pub(super) struct ArchiveSpool {
    file: SpooledTempFile,
    directory: PathBuf,
    size: u64,
    /// The bytes that have been appended but not yet written to the file.
    batch: Vec<u8>,
    last_read: Vec<u8>,
}

impl ArchiveSpool {
    /// Creates an empty spool in the data directory, because the system's temporary directory is often in memory.
    pub fn new(api: &AgentApi) -> ArchiveSpool {
        let directory = api.access.settings.data_dir.clone().unwrap_or_else(std::env::temp_dir);
        ArchiveSpool {
            file: spooled_tempfile_in(IN_MEMORY_SPOOL_BYTES_MAX, &directory),
            directory,
            size: 0,
            batch: Vec::new(),
            last_read: Vec::new(),
        }
    }

    /// Returns the number of bytes written.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Appends without blocking the runtime.
    pub async fn append(mut self, bytes: &[u8]) -> Result<ArchiveSpool, ApiError> {
        self.batch.extend_from_slice(bytes);
        if self.batch.len() < SPOOL_WRITE_BYTES {
            return Ok(self);
        }
        run_blocking(move || self.flush().map(|()| self).map_err(|error| format_spool_error(&error))).await
    }

    /// Prepares for reading from the start. Blocks.
    pub(crate) fn flush_and_rewind(mut self) -> Result<ArchiveSpool, String> {
        self.flush().and_then(|()| self.file.rewind()).map(|()| self).map_err(|error| format_spool_error(&error))
    }

    /// Reads up to `bytes_max` bytes; the result is empty at the end of the file, and valid until the next call.
    /// Blocks.
    pub fn read_up_to(&mut self, bytes_max: usize) -> Result<&[u8], String> {
        self.last_read.clear();
        (&mut self.file)
            .take(bytes_max as u64)
            .read_to_end(&mut self.last_read)
            .map_err(|error| format_spool_error(&error))?;
        Ok(&self.last_read)
    }

    /// Reads the next batch without blocking the runtime.
    pub(crate) async fn next_batch(mut self) -> Result<(Bytes, ArchiveSpool), ApiError> {
        let spool = run_blocking(move || self.read_up_to(RESPONSE_FRAME_BYTES).map(|_| ()).map(|()| self)).await?;
        // Copy here, so that the bytes are allocated on the thread that frees them. Otherwise every blocking thread
        // would retain dozens of buffers.
        Ok((Bytes::copy_from_slice(&spool.last_read), spool))
    }
}

fn format_spool_error(error: &io::Error) -> String {
    format!("could not buffer the snapshot in the agent's data directory: {error}")
}

impl Read for ArchiveSpool {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Write for ArchiveSpool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.size + bytes.len() as u64 > IN_MEMORY_SPOOL_BYTES_MAX as u64 {
            check_free_space(&self.directory, bytes.len() as u64)?;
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
