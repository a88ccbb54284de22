//! Collects writes into batches, and holds them back while the disk is full, read-only or failing.
//!
//! After a failed write or sync, the content of the files and of the page cache is unknown, so the write is never
//! simply repeated. The writer closes the files and *suspends* writes. To resume, it opens and verifies the files as
//! after a power cut, checks that every acknowledged entry is there, and only then writes the waiting operations.
//! Meanwhile, reads use an in-memory [`overlay`] of the files.
//!
//! Corrupt or missing data is handled differently, because waiting cannot fix it. Once such damage is found, every
//! operation fails.

use std::io;
use std::sync::Arc;

use super::directory::{Dir, damage_error, is_damage_error};
use super::open::{self, DirectoryLayout, OnDamage, OpenError};
use super::storage::Storage;
use super::{DiskHealth, Op, WriteCompletion, overlay, snapshot_file};

/// The free space that a database transaction needs in addition to the log entries that it writes.
const TRANSACTION_OVERHEAD_BYTES: u64 = 128 << 10;

/// While writes are suspended, `refresh` tries to resume them, but only on every Nth call. These are the upper limits
/// for N.
///
/// The first limit applies if the disk has enough free space for the pending writes, and the second if it does not.
const WRITE_RESUME_BACKOFF_LIMITS: (u32, u32) = (8, 64);

enum StorageState {
    Writable(Storage),
    /// Writes are suspended. Reads are served from the `Storage` in this variant, which is opened by the first read. It
    /// reads the real files, but applies the pending writes only in memory.
    Suspended(Option<Storage>),
    Failed(io::ErrorKind, String),
}

pub(super) struct Writer {
    files: StorageState,
    batch: Vec<Op>,
    batch_bytes: usize,
    waiting: Vec<WriteCompletion>,
    /// A countdown that is nonzero while there seem to be concurrent writers. A batch with several writes sets it to 2,
    /// and any other batch decrements it.
    busy_batches: u8,
    /// The index after the last entry that is known to be durable.
    durable_end: u64,
    /// The backoff between attempts to resume writes. The first value counts the calls to `refresh` since the last
    /// attempt. The second is the count at which the next attempt is due.
    backoff: (u32, u32),
    cache_bytes: usize,
    health: Arc<DiskHealth>,
    /// The directory. This field is dropped last, because it holds the directory's lock.
    dir: Dir,
}

impl Writer {
    /// Opens the files. If the files can be read but not written, the writer starts with writes suspended.
    pub fn open(dir: Dir, cache_bytes: usize, on_damage: OnDamage) -> Result<Writer, OpenError> {
        snapshot_file::remove_snapshot_draft(&dir);
        let health = dir.health();
        let (durable_end, files) = match open::open(&dir, cache_bytes, on_damage) {
            Ok(storage) => (storage.next_log_index(), StorageState::Writable(storage)),
            Err(error)
                if error.is_transient()
                    && matches!(open::detect_layout(&dir), Ok(DirectoryLayout::Current(Some(_)))) =>
            {
                let Ok(view) = open_storage_without_writing(&dir, cache_bytes) else { return Err(error) };
                health.set_fault(Some(error.to_string()));
                (view.next_log_index(), StorageState::Suspended(Some(view)))
            }
            Err(error) => return Err(error),
        };
        let durable_end = durable_end.map_err(|error| OpenError::from_io_error(dir.path(""), error))?;
        health.set_free_bytes(dir.free_bytes());
        let (batch, waiting) = Default::default();
        Ok(Writer {
            files,
            batch,
            batch_bytes: 0,
            waiting,
            busy_batches: 0,
            durable_end,
            backoff: (0, 1),
            cache_bytes,
            health,
            dir,
        })
    }

    pub fn health(&self) -> Arc<DiskHealth> {
        Arc::clone(&self.health)
    }

    /// The number of writes in the batch, and their size.
    pub(crate) fn batch_count_and_bytes(&self) -> (usize, usize) {
        (self.waiting.len(), self.batch_bytes)
    }

    /// Whether recent batches had several writes.
    pub fn expects_concurrent_writes(&self) -> bool {
        self.busy_batches > 0
    }

    pub fn push(&mut self, committed: Option<Op>, op: Op, done: WriteCompletion) {
        if let Op::SnapshotChunk { .. } | Op::Snapshot { .. } = op {
            if let Some(committed) = committed {
                self.push(None, committed, WriteCompletion::ignore_result());
            }
            return done.complete(self.write_snapshot(op));
        }
        let start = self.batch.len();
        self.batch_bytes += op.size_bytes();
        self.batch.extend(committed.into_iter().chain([op]));
        self.waiting.push(done);
        if let StorageState::Suspended(view) = &mut self.files {
            view.take_if(|view| view.write(self.batch[start..].iter().cloned()).is_err());
        }
    }

    /// Writes a snapshot op. While writes are suspended, the op fails instead of waiting. No data is lost, because the
    /// log still has all of the snapshot's data. If the write fails, the unfinished snapshot is discarded to free its
    /// disk space.
    fn write_snapshot(&mut self, op: Op) -> io::Result<()> {
        self.flush();
        let is_chunk = matches!(op, Op::SnapshotChunk { .. });
        let StorageState::Writable(storage) = &mut self.files else { return Err(self.unavailable_error()) };
        let written = storage.write([op]);
        if let Err(error) = &written {
            storage.discard_snapshot_draft();
            if !is_chunk {
                self.suspend("write to", error);
            }
        }
        self.health.set_free_bytes(self.dir.free_bytes());
        written
    }

    /// Writes the batch, then responds in order. While writes are suspended, the batch waits.
    pub fn flush(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let purges = self.batch.iter().any(|op| matches!(op, Op::Purge { .. }));
        if let Err(error) = self.write_batch() {
            self.suspend("write to", &error);
        }
        if let StorageState::Suspended(_) = self.files {
            return;
        }
        self.batch.clear();
        self.batch_bytes = 0;
        self.busy_batches = if self.waiting.len() > 1 { 2 } else { self.busy_batches.saturating_sub(1) };
        self.health.set_free_bytes(self.dir.free_bytes());
        for done in std::mem::take(&mut self.waiting) {
            done.complete(if let StorageState::Writable(_) = self.files {
                Ok(())
            } else {
                Err(self.unavailable_error())
            });
        }
        if purges && let StorageState::Writable(storage) = &mut self.files {
            if let Err(error) = storage.compact_database_if_needed() {
                self.suspend("compact", &error);
            }
            self.health.set_free_bytes(self.dir.free_bytes());
        }
    }

    /// Writes the batch. Removes each part from the batch once it is durable, so that only the part that failed is ever
    /// written again.
    fn write_batch(&mut self) -> io::Result<()> {
        let StorageState::Writable(storage) = &mut self.files else { return Ok(()) };
        while !self.batch.is_empty() {
            let in_manifest = self.batch.iter().position(|op| matches!(op, Op::Vote(_) | Op::RecoveryState(_)));
            let count = in_manifest.map_or(self.batch.len(), |position| position + 1);
            storage.write(self.batch[..count].iter().cloned())?;
            self.durable_end =
                self.batch.drain(..count).fold(self.durable_end, |end, op| next_log_index_after(end, &op));
        }
        Ok(())
    }

    /// Runs `read` on the storage after all earlier writes.
    pub(crate) fn read_storage<T>(&mut self, read: impl Fn(&mut Storage) -> io::Result<T>) -> io::Result<T> {
        self.flush();
        if let StorageState::Writable(storage) = &mut self.files {
            match read(storage) {
                Ok(value) => return Ok(value),
                Err(error) => self.suspend("read", &error),
            }
        }
        if let StorageState::Suspended(view @ None) = &mut self.files {
            let mut opened = open_storage_without_writing(&self.dir, self.cache_bytes)?;
            opened.write(self.batch.iter().cloned())?;
            *view = Some(opened);
        }
        match &mut self.files {
            StorageState::Suspended(Some(view)) => read(view),
            _ => Err(self.unavailable_error()),
        }
    }

    /// Measures the free space, and tries to resume suspended writes.
    pub fn refresh(&mut self) {
        self.flush();
        let free_bytes = self.dir.free_bytes();
        self.health.set_free_bytes(free_bytes);
        let StorageState::Suspended(view) = &mut self.files else { return };
        // Each attempt to resume writes is expensive: it reads all files and writes to them. So try less often if the
        // pending writes are unlikely to fit on the disk.
        let has_space = free_bytes >= 2 * self.batch_bytes as u64 + TRANSACTION_OVERHEAD_BYTES;
        let refreshes = self.backoff.0 + 1;
        let wanted = self.backoff.1;
        if refreshes < if has_space { wanted } else { WRITE_RESUME_BACKOFF_LIMITS.1 } {
            self.backoff.0 = refreshes;
            return;
        }
        (self.backoff, *view) = ((0, (2 * wanted).min(WRITE_RESUME_BACKOFF_LIMITS.0)), None);
        match self.reopen() {
            Ok(storage) => self.files = StorageState::Writable(storage),
            Err(error) => self.suspend("reopen", &error),
        }
        self.flush();
        if let StorageState::Writable(_) = self.files {
            self.backoff = (0, 1);
            self.health.set_fault(None);
        }
    }

    fn reopen(&self) -> io::Result<Storage> {
        self.dir.drop_cache();
        // Fail if the files are missing, because opening the directory would then create an empty log.
        if !matches!(open::detect_layout(&self.dir)?, DirectoryLayout::Current(_)) {
            return Err(damage_error("the files have been removed"));
        }
        let storage = open::open(&self.dir, self.cache_bytes, OnDamage::Fail)?;
        // Check that no acknowledged entry is missing. Normally, the log must reach `durable_end`. But the failed batch
        // may contain a truncation, which may have reached the disk before the failure. In that case, the log only has
        // to reach the lowest index at which the batch truncates it.
        let ends = self.batch.iter().scan(self.durable_end, |end, op| {
            *end = next_log_index_after(*end, op);
            Some(*end)
        });
        let required = ends.fold(self.durable_end, u64::min);
        let found = storage.next_log_index()?;
        if found < required {
            return Err(damage_error(format!("acknowledged log entries starting at index {found} are missing")));
        }
        Ok(storage)
    }

    /// Closes the files after an error. Suspends writes, or fails the disk permanently if the error means damage.
    fn suspend(&mut self, action: &str, error: &io::Error) {
        let why = format!("could not {action} the raft log: {error}");
        let next = if is_damage_error(error) {
            tracing::error!(%error, "could not {action} the raft log");
            self.health.set_fault(None);
            StorageState::Failed(error.kind(), why)
        } else {
            self.health.set_fault(Some(why));
            StorageState::Suspended(None)
        };
        if let StorageState::Writable(storage) = std::mem::replace(&mut self.files, next) {
            storage.close_without_commit();
        }
    }

    fn unavailable_error(&self) -> io::Error {
        match &self.files {
            StorageState::Failed(kind, why) => io::Error::new(*kind, why.clone()),
            StorageState::Writable(_) | StorageState::Suspended(_) => {
                io::Error::other(self.health.fault().unwrap_or_default())
            }
        }
    }

    /// Flushes the batch and closes the files. If writes are still suspended, the waiting writes fail.
    pub fn close(mut self) {
        self.flush();
        if let StorageState::Writable(storage) = self.files {
            // Ignore an error from closing, because the journal still has every acknowledged write.
            drop(storage.close());
        }
    }
}

fn open_storage_without_writing(dir: &Dir, cache_bytes: usize) -> io::Result<Storage> {
    Ok(open::open(&overlay::create_overlay_directory(dir)?, cache_bytes, OnDamage::Fail)?)
}

/// Returns the log's end index after `op` is applied, given the end index `end` before `op`. The end index is one past
/// the last entry.
fn next_log_index_after(end: u64, op: &Op) -> u64 {
    match op {
        Op::Append(entries) => entries.last().map_or(end, |(index, _)| index + 1),
        Op::Truncate { from } => end.min(*from),
        _ => end,
    }
}
