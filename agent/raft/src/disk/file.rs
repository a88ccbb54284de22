//! The file-backed disk: a queue in front of the thread that owns the `Writer`.
//!
//! The thread drains the queue, writes everything with one sync and responds in order (group commit). A lone write is
//! not delayed.

use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::directory::{Dir, Directory};
use super::open::{self, OnDamage, OpenError};
use super::snapshot_file::SnapshotFile;
use super::storage::Storage;
use super::writer::Writer;
use super::{
    BoxFuture, Bytes, Disk, DiskHealth, DiskState, Op, SnapshotSpool, StoredSnapshot, WriteCompletion,
    disk_closed_error, is_transient,
};

/// The queue capacity in ops. Submitters wait when it is full.
const QUEUE_MAX: usize = 256;
/// The queue capacity in bytes; a single larger op is still accepted.
const QUEUE_BYTES_MAX: u32 = 8 << 20;
/// The maximum number of ops per transaction.
const BATCH_OPS_MAX: usize = 256;
/// The maximum number of bytes per transaction; a single larger op is still written.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The delay before a read is retried, for example while the process has no free file descriptor.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

enum WriterRequest {
    Write { committed: Option<Op>, op: Op, done: WriteCompletion, _queued: Option<OwnedSemaphorePermit> },
    Read(Box<dyn FnOnce(&mut Writer) + Send>),
    Close(oneshot::Sender<()>),
}

/// A server's Raft files, accessed through a dedicated thread.
#[derive(Debug)]
pub struct FileDisk {
    requests: mpsc::Sender<WriterRequest>,
    queue_bytes: Arc<Semaphore>,
    committed: PendingCommit,
    health: Arc<DiskHealth>,
    /// The directory. The reference is weak, so that closing the disk releases the directory's lock.
    dir: Weak<dyn Directory>,
}

/// Defers [`Op::Committed`] until the next write that needs a sync anyway.
///
/// The deferred op joins the end of the queue together with that write, so it is written after any truncation that is
/// already queued. This order matters. If the commit index reached the disk before the truncation, a restarted server
/// could apply the entries that the truncation was about to remove.
#[derive(Debug, Default)]
pub(super) struct PendingCommit(Mutex<Option<Op>>);

impl PendingCommit {
    fn slot(&self) -> MutexGuard<'_, Option<Op>> {
        self.0.lock()
    }

    /// Takes a newly submitted `op`, and returns the ops that the caller must queue for writing:
    ///
    /// - `None`: queue nothing. `op` is an `Op::Committed`, and is deferred until a later write.
    /// - `Some((None, op))`: queue only `op`.
    /// - `Some((Some(committed), op))`: queue the `Op::Committed` that was deferred earlier, and then `op`.
    pub(super) fn ops_to_write_now(&self, op: Op) -> Option<(Option<Op>, Op)> {
        match op {
            Op::Committed(_) => {
                *self.slot() = Some(op);
                None
            }
            Op::Vote(_) | Op::Format(_) | Op::SnapshotChunk { .. } => Some((None, op)),
            Op::Append(_)
            | Op::Truncate { .. }
            | Op::Purge { .. }
            | Op::Snapshot { .. }
            | Op::RecoveryState(_)
            | Op::Sync => Some((self.slot().take(), op)),
        }
    }
}

/// Settings for the log's disk and memory use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskTuning {
    /// How long a batch waits for more writes when there are concurrent writers. The writes then share one sync, which
    /// reduces flash wear. A lone writer is not delayed.
    pub commit_pause: Duration,
    /// The page cache size, in bytes.
    pub cache_bytes: usize,
}

impl Default for DiskTuning {
    /// By default, writes are synced without delay. The cache is 2 MiB. A larger cache gains nothing, because the log
    /// is written sequentially and recent entries have their own in-memory cache.
    fn default() -> Self {
        DiskTuning { commit_pause: Duration::ZERO, cache_bytes: 2 << 20 }
    }
}

impl FileDisk {
    /// Opens the log under `data_dir`, creating or migrating it if necessary.
    ///
    /// # Errors
    /// Returns an [`OpenError`] if the log cannot be opened. A failed attempt discards no stored data.
    pub async fn open(data_dir: &Path) -> Result<Arc<Self>, OpenError> {
        Self::open_with(data_dir, DiskTuning::default(), OnDamage::Fail).await
    }

    /// Opens the log as [`FileDisk::open`] does, with the given tuning and handling of damage.
    ///
    /// # Errors
    /// Fails for the same reasons as [`FileDisk::open`].
    pub async fn open_with(data_dir: &Path, tuning: DiskTuning, on_damage: OnDamage) -> Result<Arc<Self>, OpenError> {
        let data_dir = data_dir.to_owned();
        Self::start(move || open::create_directory(&data_dir), tuning, on_damage).await
    }

    pub(super) async fn start(
        directory: impl FnOnce() -> Result<Dir, OpenError> + Send + 'static,
        tuning: DiskTuning,
        on_damage: OnDamage,
    ) -> Result<Arc<Self>, OpenError> {
        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        let (opened, is_open) = oneshot::channel();
        let open = move |dir: Dir| Ok((Arc::downgrade(&dir), Writer::open(dir, tuning.cache_bytes, on_damage)?));
        let spawned = thread::Builder::new().name("raft-log".into()).spawn(move || match directory().and_then(open) {
            Ok((dir, writer)) => {
                if opened.send(Ok((dir, writer.health()))).is_ok() {
                    run(writer, queue, tuning.commit_pause);
                }
            }
            // Ignore a send error, because the caller may have stopped waiting.
            Err(error) => drop(opened.send(Err(error))),
        });
        spawned.map_err(OpenError::Thread)?;
        let (dir, health) = is_open.await.map_err(|_| OpenError::Thread(disk_closed_error()))??;
        let queue_bytes = Arc::new(Semaphore::new(QUEUE_BYTES_MAX as usize));
        Ok(Arc::new(FileDisk { requests, queue_bytes, committed: PendingCommit::default(), health, dir }))
    }

    async fn run_on_writer_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Writer) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (tx, rx) = oneshot::channel();
        // Ignore a send error, because the caller may have stopped waiting.
        let request = WriterRequest::Read(Box::new(|writer| drop(tx.send(work(writer)))));
        self.requests.send(request).await.map_err(|_| disk_closed_error())?;
        rx.await.map_err(|_| disk_closed_error())
    }

    /// Runs a read, and retries transient errors because any returned error stops Raft.
    async fn query<T: Send + 'static>(
        &self,
        read: impl Fn(&mut Storage) -> io::Result<T> + Copy + Send + 'static,
    ) -> io::Result<T> {
        loop {
            match self.run_on_writer_thread(move |writer| writer.read_storage(read)).await? {
                Err(error) if is_transient(&error) => tokio::time::sleep(READ_RETRY_DELAY).await,
                result => return result,
            }
        }
    }
}

impl Disk for FileDisk {
    fn load(&self) -> BoxFuture<'_, io::Result<DiskState>> {
        Box::pin(self.query(Storage::load))
    }

    fn submit(&self, op: Op, done: WriteCompletion) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some((committed, op)) = self.committed.ops_to_write_now(op) else { return done.complete(Ok(())) };
            let size = u32::try_from(op.size_bytes()).unwrap_or(u32::MAX).min(QUEUE_BYTES_MAX);
            let _queued = Arc::clone(&self.queue_bytes).acquire_many_owned(size).await.ok();
            // If the disk is closed, the request is dropped. Dropping the request reports a failure through `done`.
            drop(self.requests.send(WriterRequest::Write { committed, op, done, _queued }).await);
        })
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<Bytes>>> {
        Box::pin(self.query(move |storage| storage.read(from, to, bytes_max)))
    }

    fn read_snapshot(&self) -> BoxFuture<'_, io::Result<Option<StoredSnapshot>>> {
        Box::pin(self.query(Storage::read_snapshot))
    }

    fn spool(&self) -> io::Result<Box<dyn SnapshotSpool>> {
        Ok(Box::new(SnapshotFile::create_spool(&self.dir.upgrade().ok_or_else(disk_closed_error)?)?))
    }

    fn health(&self) -> Arc<DiskHealth> {
        Arc::clone(&self.health)
    }

    fn refresh(&self) -> BoxFuture<'_, ()> {
        // Ignore the error from a closed disk, which has nothing to refresh.
        Box::pin(async { self.run_on_writer_thread(Writer::refresh).await.unwrap_or_default() })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.submit(Op::Sync, WriteCompletion::ignore_result()).await;
            let (tx, rx) = oneshot::channel();
            if self.requests.send(WriterRequest::Close(tx)).await.is_ok() {
                // An error means that the thread has exited and closed the files.
                drop(rx.await);
            }
        })
    }
}

fn run(mut writer: Writer, mut queue: mpsc::Receiver<WriterRequest>, commit_pause: Duration) {
    while let Some(first) = queue.blocking_recv() {
        let mut next = Some(first);
        while let Some(request) = next {
            match request {
                WriterRequest::Write { committed, op, done, .. } => writer.push(committed, op, done),
                WriterRequest::Read(read) => read(&mut writer),
                WriterRequest::Close(tx) => {
                    writer.close();
                    // Ignore a send error, because the caller may have stopped waiting.
                    return tx.send(()).unwrap_or_default();
                }
            }
            let (writes, bytes) = writer.batch_count_and_bytes();
            if writes == 1 && writer.expects_concurrent_writes() {
                #[expect(clippy::disallowed_methods, reason = "no runtime here; new requests wait in the queue")]
                thread::sleep(commit_pause);
            }
            let is_full = writes >= BATCH_OPS_MAX || bytes >= BATCH_BYTES_MAX;
            next = if is_full { None } else { queue.try_recv().ok() };
        }
        writer.flush();
    }
}

#[cfg(test)]
mod tests;
