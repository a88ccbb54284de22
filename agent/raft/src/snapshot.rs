//! Builds, stores and tracks Raft snapshots.
//!
//! A snapshot is built from a clone of the state. Cloning copies no data, so Raft can keep applying entries while the
//! clone is encoded. The snapshot's chunks go through the log's write queue. Only the last operation activates the
//! snapshot, so a crash before that operation leaves the previous snapshot in place. A snapshot that cannot be written
//! is retried later, because returning an error would stop Raft.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use agent_core::state::{State, snapshot as encoding};
use openraft::RaftSnapshotBuilder;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;

use crate::compaction::CompactionMeter;
use crate::disk::snapshot_data::CHUNK_BYTES;
use crate::disk::{Bytes, Disk, Op, SnapshotData, StoredSnapshot, disk_closed_error, is_transient, write_durably};
use crate::record::{SnapshotHead, decode_snapshot_head, encode_snapshot_head};
use crate::types::{Snapshot, SnapshotMeta, TypeConfig};

/// The delay before a snapshot that could not be written is tried again.
pub(crate) const SNAPSHOT_WRITE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The disk space that must stay free after a snapshot is written, for the database transaction that activates the
/// snapshot.
pub(crate) const SNAPSHOT_ACTIVATION_RESERVE_BYTES: u64 = 64 << 10;

/// The store of the current snapshot on the disk. Clones share the store.
#[derive(Clone)]
pub(crate) struct SnapshotStore {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) meter: Arc<CompactionMeter>,
    head: Arc<Mutex<Option<SnapshotHead>>>,
    /// A lock that serializes snapshot writers. A writer takes the lock before it checks the stored snapshot, and holds
    /// it through its last op. Without the lock, a snapshot from the leader could delete the chunks of a snapshot that
    /// is being built locally. A locally built snapshot could also replace a newer snapshot from the leader.
    writing: Arc<tokio::sync::Mutex<()>>,
    /// Whether reading the stored snapshot has failed.
    is_unreadable: Arc<AtomicBool>,
}

impl SnapshotStore {
    pub(crate) async fn load(disk: Arc<dyn Disk>, meter: Arc<CompactionMeter>) -> io::Result<Self> {
        let head = disk.load().await?.snapshot.as_deref().map(decode_snapshot_head).transpose()?;
        meter.record_initial_snapshot_size(head.as_ref().map_or(0, |head| head.size_bytes));
        Ok(SnapshotStore {
            disk,
            meter,
            head: Arc::new(Mutex::new(head)),
            writing: Arc::default(),
            is_unreadable: Arc::default(),
        })
    }

    fn head(&self) -> MutexGuard<'_, Option<SnapshotHead>> {
        self.head.lock()
    }

    /// The last log ID and the membership of the stored snapshot.
    pub(crate) fn meta(&self) -> SnapshotMeta {
        self.head().as_ref().map(|head| head.meta.clone()).unwrap_or_default()
    }

    /// Stores the leader's snapshot, retrying until the disk accepts it.
    pub(crate) async fn store_received_snapshot(&self, meta: &SnapshotMeta, data: &SnapshotData) -> io::Result<()> {
        // Write nothing if the snapshot is already stored. This happens at startup, when Raft installs the stored
        // snapshot.
        while !self.has_snapshot_covering(meta) {
            self.disk.refresh().await;
            let kept = match self.check_space(data.size_bytes()) {
                Ok(()) => self.store_snapshot_data(meta, data).await,
                Err(error) => Err(error),
            };
            match kept {
                Err(error) if is_transient(&error) => tracing::debug!(%error, "could not store the leader's snapshot"),
                result => return result,
            }
            tokio::time::sleep(SNAPSHOT_WRITE_RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Fails if the snapshot would not fit on the disk. This check avoids a write that would fill the disk and then
    /// fail.
    fn check_space(&self, size_bytes: u64) -> io::Result<()> {
        let needed = size_bytes.saturating_add(SNAPSHOT_ACTIVATION_RESERVE_BYTES);
        let free = self.meter.health.free_bytes();
        if needed <= free {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, format!("it needs {needed} bytes, but {free} are free")))
    }

    /// Whether the stored snapshot is at least as recent as `meta`.
    fn has_snapshot_covering(&self, meta: &SnapshotMeta) -> bool {
        let is_readable = !self.is_unreadable.load(Ordering::Acquire);
        let stored = self.head().as_ref().map(|head| head.meta.last_log_id);
        stored.is_some_and(|stored| stored > meta.last_log_id || stored == meta.last_log_id && is_readable)
    }

    /// Handles a failure to read the stored snapshot. Logs the first `error`, and requests a new snapshot of the
    /// in-memory state as a replacement.
    pub(crate) fn report_unreadable(&self, error: &io::Error) {
        if !self.is_unreadable.swap(true, Ordering::AcqRel) {
            tracing::error!(
                %error,
                "could not read the stored Raft snapshot to send it to a follower; creating a new snapshot"
            );
        }
        self.meter.request_snapshot();
    }

    pub(crate) async fn current(&self) -> io::Result<Option<Snapshot>> {
        // Read the snapshot's metadata from the disk together with its data. The copy in `self.head` is stale while a
        // newer snapshot is being stored.
        let Some(StoredSnapshot { record, data }) = self.disk.read_snapshot().await? else { return Ok(None) };
        let head = decode_snapshot_head(&record)?;
        if data.size_bytes() != head.size_bytes {
            let why = format!("the stored snapshot has {} bytes instead of {}", data.size_bytes(), head.size_bytes);
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(Some(Snapshot { meta: head.meta, snapshot: data }))
    }

    /// Stores `data` durably, unless a newer snapshot already exists.
    pub(crate) async fn store_snapshot_data(&self, meta: &SnapshotMeta, data: &SnapshotData) -> io::Result<()> {
        let _one_at_a_time = self.writing.lock().await;
        if self.has_snapshot_covering(meta) {
            return Ok(());
        }
        let mut draft = SnapshotDraft::new(self, meta);
        while draft.head.size_bytes < data.size_bytes() {
            let chunk = read_chunk(data, draft.head.size_bytes).await?;
            draft.append(chunk.into()).await?;
        }
        draft.finish().await
    }

    /// Encodes and stores `state` in chunks, because encoding it all at once would double the memory use.
    pub(crate) async fn store_state_snapshot(&self, meta: &SnapshotMeta, state: State) -> io::Result<()> {
        let _one_at_a_time = self.writing.lock().await;
        if self.has_snapshot_covering(meta) {
            return Ok(());
        }
        let (sender, mut pieces) = mpsc::channel(1);
        let encoded = tokio::task::spawn_blocking(move || {
            let mut out = ChunkWriter { piece: Vec::new(), sender };
            encoding::write(&state, &mut out)?;
            out.flush()
        });
        let mut draft = SnapshotDraft::new(self, meta);
        while let Some(piece) = pieces.recv().await {
            draft.append(piece).await?;
        }
        encoded.await.map_err(io::Error::other)??;
        draft.finish().await
    }

    /// Submits `op` and waits until it is durable. Because of this wait, the disk's queue holds at most one snapshot
    /// chunk, so a log write is not delayed for long.
    async fn write(&self, op: Op) -> io::Result<()> {
        write_durably(&*self.disk, op).await
    }

    pub(crate) fn builder(&self, meta: SnapshotMeta, state: State) -> SnapshotBuilder {
        SnapshotBuilder { store: self.clone(), meta, state, begun: self.meter.record_snapshot_start() }
    }
}

/// A snapshot that is being written.
struct SnapshotDraft<'a> {
    store: &'a SnapshotStore,
    id: u64,
    head: SnapshotHead,
}

impl<'a> SnapshotDraft<'a> {
    fn new(store: &'a SnapshotStore, meta: &SnapshotMeta) -> Self {
        let id = meta.last_log_id.map_or(0, |id| id.index);
        SnapshotDraft { store, id, head: SnapshotHead { meta: meta.clone(), chunks: 0, size_bytes: 0 } }
    }

    async fn append(&mut self, bytes: Bytes) -> io::Result<()> {
        let number = self.head.chunks;
        let size = bytes.len() as u64;
        self.store.write(Op::SnapshotChunk { id: self.id, number, bytes }).await?;
        self.head.chunks += 1;
        self.head.size_bytes += size;
        Ok(())
    }

    async fn finish(self) -> io::Result<()> {
        self.store.write(Op::Snapshot { id: self.id, record: encode_snapshot_head(&self.head) }).await?;
        *self.store.head() = Some(self.head);
        self.store.is_unreadable.store(false, Ordering::Release);
        Ok(())
    }
}

/// Splits written bytes into chunks and sends them to a channel. Must run on a thread that may block.
struct ChunkWriter {
    piece: Vec<u8>,
    sender: mpsc::Sender<Bytes>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.piece.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let taken = bytes.len().min(CHUNK_BYTES - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let sent = self.sender.blocking_send(Bytes::from(self.piece.as_slice()));
        self.piece.clear();
        // A send error means that the receiver has failed. The receiver reports the actual cause.
        sent.map_err(|_| disk_closed_error())
    }
}

/// Builds one snapshot from a copy of the state.
pub struct SnapshotBuilder {
    store: SnapshotStore,
    meta: SnapshotMeta,
    state: State,
    begun: u64,
}

impl SnapshotBuilder {
    async fn write(&mut self) -> io::Result<()> {
        let state = std::mem::take(&mut self.state);
        let store = &self.store;
        store.disk.refresh().await;
        let usage = store.meter.disk_usage();
        if store.check_space(2 * (usage.snapshot + usage.log)).is_err() {
            let state = state.clone();
            store.check_space(run_blocking(move || encoding::encoded_size(&state)).await?)?;
        }
        if is_multi_threaded_runtime() {
            store.store_state_snapshot(&self.meta, state).await
        } else {
            store.store_snapshot_data(&self.meta, &(Arc::new(encoding::encode(&state)) as SnapshotData)).await
        }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let meta = match self.write().await {
            Ok(()) => {
                let size = self.store.head().as_ref().map_or(0, |head| head.size_bytes);
                self.store.meter.record_snapshot_success(self.begun, size);
                self.meta.clone()
            }
            Err(error) if is_transient(&error) => {
                if self.store.meter.record_snapshot_failure() {
                    tracing::warn!(%error, "could not write a Raft snapshot; the log grows until a retry succeeds");
                }
                // Return empty metadata instead of an error. Raft ignores a snapshot that covers no entries.
                SnapshotMeta::default()
            }
            Err(error) => return Err(error),
        };
        // Raft uses only `meta` from this result, so leave the data empty. When Raft needs to send a snapshot, it reads
        // the data from the snapshot store.
        Ok(Snapshot { meta, snapshot: Arc::new(Vec::new()) })
    }
}

/// Reads a chunk without blocking the runtime.
pub(crate) async fn read_chunk(data: &SnapshotData, offset: u64) -> io::Result<Vec<u8>> {
    let data = Arc::clone(data);
    run_blocking(move || data.chunk_at(offset)).await?
}

/// Whether work can run on other threads. Simulations have a single thread.
pub(crate) fn is_multi_threaded_runtime() -> bool {
    Handle::current().runtime_flavor() != RuntimeFlavor::CurrentThread
}

/// Runs long work on the blocking pool, or inline on a single-threaded runtime.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    match is_multi_threaded_runtime() {
        true => tokio::task::spawn_blocking(work).await.map_err(io::Error::other),
        false => Ok(work()),
    }
}

#[cfg(test)]
mod tests;
