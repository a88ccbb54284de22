//! Storage for the log, the vote and snapshots: the trait between Raft and a disk.
//!
//! A [`Disk`] accepts writes in order and reports when each write is durable. [`mod@file`] stores the writes in files,
//! and [`memory`] keeps them in memory for `-dev`. The simulator provides a third disk, which can crash.
//! `docs/cluster/storage.md` describes the fault model.
//!
//! ```text
//! file (queue, thread) -> writer -> storage -+-> journal        the newest batches
//!                                            +-> database       the log, in redb
//!                                            +-> snapshot_file  the state
//!                                            +-> manifest       vote, recovery state, database header (two copies)
//! ```
//!
//! `open` and `verify` use `legacy` to read older formats, and `repair` to handle damage. A migration or repair uses
//! `rebuild`, which replaces all of the files above at once.
//!
//! Saving a vote takes 2 syncs. When the journal is full or a batch exceeds about 64 KiB, the server writes to the
//! database, which takes 3 syncs. The commit index is saved with the next write, or after 1 to 2 seconds without
//! writes.
//!
//! A server under repair keeps its node ID, its membership and its last vote. A server that has discarded the end of
//! its journal and finds no leader waits for every other voter to report its last log entry. It then votes only for a
//! candidate with the newest log.

mod backend;
mod checksum;
mod database;
mod directory;
#[cfg(test)]
pub(crate) mod faults;
pub mod file;
mod health;
mod journal;
mod legacy;
mod manifest;
pub mod memory;
pub mod open;
mod overlay;
mod rebuild;
mod repair;
mod salvageable_log;
pub(crate) mod snapshot_data;
mod snapshot_file;
mod storage;
pub mod verify;
pub(crate) mod watchdog;
mod writer;

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

pub use self::health::DiskHealth;
pub use self::snapshot_data::{SnapshotData, SnapshotSource, SnapshotSpool};
pub use crate::record::Bytes;

/// The facts about a server's role in the cluster that must survive even if its log is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRecoveryState {
    /// The cluster ID; zero if unknown.
    pub cluster: u128,
    /// Whether the cluster has other voters, from which a damaged log can be restored. `None` until this server is a
    /// member.
    pub has_other_voters: Option<bool>,
    /// If the server started with an empty log, it does not vote until its log reaches this index.
    pub required_index: u64,
    /// Whether acknowledged entries may be missing.
    pub integrity: LogIntegrity,
}

/// Whether a log has every entry that its server acknowledged. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LogIntegrity {
    /// Nothing is missing.
    #[default]
    Intact,
    /// The last write was unreadable. It was probably interrupted, but may have been acknowledged.
    TornTail,
    /// A repair replaced the damaged log, and the server has not caught up since.
    Damaged,
}

/// A boxed future, because disks are used as trait objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A write operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Appends consecutive entries after the last stored one.
    Append(Vec<(u64, Bytes)>),
    /// Deletes every entry at or after an index.
    Truncate {
        /// The first index to delete.
        from: u64,
    },
    /// Deletes every entry up to and including an index.
    Purge {
        /// The last index to delete.
        up_to: u64,
        /// The encoded log ID of the last deleted entry. The disk stores it, to remember where the log now starts.
        record: Bytes,
    },
    /// Replaces the vote.
    Vote(Bytes),
    /// Replaces the committed log ID. The disk may defer this op until the next write, so that it never causes an extra
    /// flush.
    Committed(Bytes),
    /// Makes the last `Op::Committed` durable now, instead of with the next write.
    Sync,
    /// Replaces the stored `LogRecoveryState`.
    RecoveryState(LogRecoveryState),
    /// Raises the disk format to at least this version.
    Format(u8),
    /// Stores a chunk of the snapshot being written.
    SnapshotChunk {
        /// The snapshot ID.
        id: u64,
        /// The chunk number, from zero.
        number: u32,
        /// The chunk data.
        bytes: Bytes,
    },
    /// Makes a snapshot current and deletes all others. All of its chunks must already be written.
    Snapshot {
        /// The snapshot ID.
        id: u64,
        /// The encoded snapshot metadata.
        record: Bytes,
    },
}

impl Op {
    /// The approximate number of bytes that this op adds to a write.
    pub fn size_bytes(&self) -> usize {
        match self {
            Op::Append(entries) => entries.iter().map(|(_, bytes)| bytes.len() + 8).sum(),
            Op::Truncate { .. } | Op::Sync | Op::RecoveryState(_) | Op::Format(_) => 8,
            Op::Purge { record, .. } | Op::Snapshot { record, .. } => record.len(),
            Op::Vote(bytes) | Op::Committed(bytes) | Op::SnapshotChunk { bytes, .. } => bytes.len(),
        }
    }
}

/// A callback for when an [`Op`] is durable. Called exactly once; dropping it reports a failure.
#[must_use]
pub struct WriteCompletion(Option<Box<dyn FnOnce(io::Result<()>) + Send>>);

impl WriteCompletion {
    /// Wraps the callback `answer`, which is called on the disk's thread with the op's result.
    pub fn new(answer: impl FnOnce(io::Result<()>) + Send + 'static) -> Self {
        WriteCompletion(Some(Box::new(answer)))
    }

    /// A completion that discards the result.
    pub fn ignore_result() -> Self {
        WriteCompletion(None)
    }

    /// Reports that the op is durable, or why it failed.
    pub fn complete(mut self, result: io::Result<()>) {
        if let Some(answer) = self.0.take() {
            answer(result);
        }
    }
}

impl Drop for WriteCompletion {
    fn drop(&mut self) {
        if let Some(answer) = self.0.take() {
            answer(Err(disk_closed_error()));
        }
    }
}

/// Submits `op` and waits until it is durable.
pub(crate) async fn write_durably(disk: &dyn Disk, op: Op) -> io::Result<()> {
    let (tx, rx) = oneshot::channel();
    // Ignore a send error, because the caller's future may have been dropped.
    disk.submit(op, WriteCompletion::new(move |result| drop(tx.send(result)))).await;
    rx.await.map_err(|_| disk_closed_error())?
}

/// Returns the error for an operation on a closed disk.
pub fn disk_closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the Raft storage was closed before the write reached the disk")
}

/// Whether an operation that failed with `error` may succeed later.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    error.kind() != io::ErrorKind::BrokenPipe && !directory::is_damage_error(error)
}

/// The stored state other than the log entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskState {
    /// The vote.
    pub vote: Option<Bytes>,
    /// The committed log ID, which may lag behind the actual one.
    pub committed: Option<Bytes>,
    /// The log ID of the last purged entry.
    pub purged: Option<Bytes>,
    /// The newest entry.
    pub last: Option<Bytes>,
    /// The total size of all entries.
    pub log_bytes: u64,
    /// The encoded snapshot metadata.
    pub snapshot: Option<Bytes>,
    /// The state that must survive the loss of the log, such as the cluster ID.
    pub recovery_state: LogRecoveryState,
}

/// The snapshot that was current at the time of a read. A newer one may replace it at any time.
#[derive(Clone)]
pub struct StoredSnapshot {
    /// The encoded metadata from [`Op::Snapshot`].
    pub record: Bytes,
    /// The encoded state.
    pub data: SnapshotData,
}

/// Raft's durable storage.
///
/// Ops take effect in the order of their submission. A read sees every op submitted before it, durable or not. While
/// the disk accepts no writes, log operations wait and snapshot operations fail. Once damage is detected, every
/// operation fails.
pub trait Disk: Send + Sync + 'static {
    /// Loads the stored state.
    ///
    /// # Errors
    /// The disk failed.
    fn load(&self) -> BoxFuture<'_, io::Result<DiskState>>;

    /// Queues `op`, waiting only while the queue is full. `done` is completed when the op is durable.
    fn submit(&self, op: Op, done: WriteCompletion) -> BoxFuture<'_, ()>;

    /// Reads the entries in `from..to`, in order, up to `bytes_max`. The first entry is returned regardless of its
    /// size.
    ///
    /// # Errors
    /// The disk failed.
    fn read(&self, from: u64, to: u64, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<Bytes>>>;

    /// The current snapshot.
    ///
    /// # Errors
    /// The disk failed.
    fn read_snapshot(&self) -> BoxFuture<'_, io::Result<Option<StoredSnapshot>>>;

    /// Temporary storage for a large snapshot that is being received. May block.
    ///
    /// # Errors
    /// The disk failed.
    fn spool(&self) -> io::Result<Box<dyn SnapshotSpool>> {
        Ok(Box::new(Vec::new()))
    }

    /// The condition of the disk.
    fn health(&self) -> Arc<DiskHealth> {
        Arc::default()
    }

    /// Waits for the operations submitted so far, and then updates [`Disk::health`]. Also tries to resume suspended
    /// writes.
    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Makes all submitted ops durable, then releases the storage. Later ops fail.
    fn close(&self) -> BoxFuture<'_, ()>;
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn an_uncalled_completion_callback_gets_an_error_when_it_is_dropped() {
        let (sender, answers) = mpsc::channel();

        drop(WriteCompletion::new(move |result| sender.send(result).unwrap()));

        assert_eq!(answers.recv().unwrap().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
