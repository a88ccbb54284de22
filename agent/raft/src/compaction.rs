//! Decides when log growth justifies a snapshot.
//!
//! A snapshot is due when the log exceeds both 4 MB and the size of the last snapshot. This bounds disk usage and write
//! amplification to a small multiple of the state. A server that replays a long log at startup also requests a
//! snapshot, which speeds up the next startup and frees space. On a small or nearly full disk, snapshots come earlier;
//! see [`agent_node_rules::disk_space`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use agent_core::state::growth::StateGrowth;
use agent_node_rules::disk_space::DiskUsage;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::disk::DiskHealth;

/// The minimum log growth that justifies a snapshot, in bytes.
const SNAPSHOT_THRESHOLD_BYTES: u64 = 4 << 20;

/// A snapshot is taken at startup if the replayed log is larger than this many bytes. The threshold is higher if the
/// existing snapshot is large.
const LONG_REPLAY_THRESHOLD_BYTES: u64 = 256 << 10;

/// The usual time between storing a snapshot and purging the log.
const PURGE_DELAY: Duration = Duration::from_secs(1);

/// The disk counts as nearly full if a write of this many bytes would not fit. Deletions are then tracked, because a
/// snapshot after a deletion can free space.
const DISK_HEADROOM_BYTES_MIN: u64 = 16 << 20;

/// Tracks log growth since the last snapshot began.
#[derive(Debug, Default)]
pub struct CompactionMeter {
    grown_bytes: AtomicU64,
    snapshot_bytes: AtomicU64,
    /// Whether a snapshot is due regardless of log growth. For example, a long log was replayed at startup, the stored
    /// snapshot is unreadable, or the last snapshot failed.
    is_overdue: AtomicBool,
    is_paused: AtomicBool,
    /// Data was deleted, so the next snapshot may be much smaller than the last one.
    has_shrunk: AtomicBool,
    /// The last snapshot could not be written.
    has_failed: AtomicBool,
    /// After a snapshot is stored, the log entries that it covers are purged. This is the time by which that purge is
    /// expected. It is only an estimate: a slow follower can delay the purge.
    purge_deadline: Mutex<Option<Instant>>,
    due: Notify,
    /// Signals that the disk may be short of space.
    pub low_space: Notify,
    pub health: Arc<DiskHealth>,
}

impl CompactionMeter {
    /// Creates a meter for a log on the disk that `health` describes.
    pub fn new(health: Arc<DiskHealth>) -> CompactionMeter {
        CompactionMeter { health, ..CompactionMeter::default() }
    }

    pub fn disk_usage(&self) -> DiskUsage {
        let snapshot = self.snapshot_bytes.load(Ordering::Relaxed);
        let log = self.grown_bytes.load(Ordering::Relaxed);
        DiskUsage { free: self.health.free_bytes(), snapshot, log }
    }

    /// Whether the disk is nearly full. If it is, the caller must report deletions with
    /// [`CompactionMeter::record_data_deletion`], because a snapshot after a deletion can free space.
    pub fn is_disk_nearly_full(&self) -> bool {
        !self.disk_usage().has_space_for(StateGrowth::Data, DISK_HEADROOM_BYTES_MIN)
    }

    /// Records that a command has deleted data from the state, and that the new state is published.
    pub fn record_data_deletion(&self) {
        self.has_shrunk.store(true, Ordering::Relaxed);
    }

    /// Returns whether data was deleted since the last call or the last snapshot, whichever is later. Clears the
    /// deletion flag.
    pub fn take_data_deletion_flag(&self) -> bool {
        self.has_shrunk.swap(false, Ordering::Relaxed)
    }

    /// Requests a new snapshot after data was deleted from the state. A snapshot that is already running does not
    /// count, because it may still contain that data.
    pub fn request_snapshot_after_deletion(&self) {
        self.record_data_deletion();
        self.request_snapshot();
    }

    /// Whether a compaction is pending or running, and so will free disk space soon. This is true in two cases:
    ///
    /// - A snapshot is due, and the previous snapshot did not fail.
    /// - A snapshot was just stored, and the log is about to be purged.
    ///
    /// As a side effect, wakes the snapshot task if a snapshot is due. A drop in free space can make a snapshot due,
    /// and the task would not notice that by itself.
    pub fn is_compacting(&self) -> bool {
        if self.is_due() {
            self.due.notify_one();
        }
        self.is_due() && !self.has_last_snapshot_failed()
            || self.lock_purge_deadline().is_some_and(|at| Instant::now() < at)
    }

    fn lock_purge_deadline(&self) -> MutexGuard<'_, Option<Instant>> {
        self.purge_deadline.lock()
    }

    /// Records a failed snapshot. Returns whether the previous snapshot succeeded.
    pub fn record_snapshot_failure(&self) -> bool {
        self.is_overdue.store(true, Ordering::Relaxed);
        !self.has_failed.swap(true, Ordering::Relaxed)
    }

    pub fn has_last_snapshot_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Records that the log was purged.
    pub fn record_log_purge(&self) {
        *self.lock_purge_deadline() = None;
    }

    /// Records log growth.
    pub fn record_growth(&self, bytes: u64) {
        self.grown_bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.is_due() {
            self.due.notify_one();
        }
        if !self.disk_usage().has_space_for(StateGrowth::Data, 0) {
            self.low_space.notify_one();
        }
    }

    /// Requests a snapshot regardless of the log's size.
    pub fn request_snapshot(&self) {
        self.is_overdue.store(true, Ordering::Relaxed);
        self.due.notify_one();
    }

    /// Defers snapshots while a restore is staged, because a snapshot would hold the staged chunks in memory and write
    /// them again.
    pub fn set_snapshots_paused(&self, is_paused: bool) {
        if self.is_paused.swap(is_paused, Ordering::Relaxed) && self.is_due() {
            self.due.notify_one();
        }
    }

    /// Whether a snapshot is due.
    pub fn is_due(&self) -> bool {
        let usage = self.disk_usage();
        let has_grown = usage.log > SNAPSHOT_THRESHOLD_BYTES.max(usage.snapshot) || usage.needs_early_snapshot();
        has_grown && !self.is_paused.load(Ordering::Relaxed) || self.is_overdue.load(Ordering::Relaxed)
    }

    /// Waits for a notification that a snapshot is due. The notification may be stale, so check `is_due` afterward.
    pub async fn wait_until_due(&self) {
        self.due.notified().await;
    }

    /// Records the start of a snapshot. Pass the result to [`CompactionMeter::record_snapshot_success`].
    pub fn record_snapshot_start(&self) -> u64 {
        self.has_shrunk.store(false, Ordering::Relaxed);
        self.grown_bytes.load(Ordering::Relaxed)
    }

    /// Records that a snapshot is stored. `begun` is the value that `record_snapshot_start` returned.
    pub fn record_snapshot_success(&self, begun: u64, snapshot_bytes: u64) {
        *self.lock_purge_deadline() = Some(Instant::now() + PURGE_DELAY);
        self.has_failed.store(false, Ordering::Relaxed);
        self.snapshot_bytes.store(snapshot_bytes, Ordering::Relaxed);
        self.grown_bytes.fetch_sub(begun, Ordering::Relaxed);
        self.is_overdue.store(false, Ordering::Relaxed);
    }

    /// Records, at startup, the size of the log that follows the snapshot.
    pub fn record_initial_log_size(&self, bytes: u64) {
        let long = LONG_REPLAY_THRESHOLD_BYTES.max(self.snapshot_bytes.load(Ordering::Relaxed) / 16);
        self.is_overdue.store(bytes > long, Ordering::Relaxed);
        self.record_growth(bytes);
    }

    /// Records the size of the snapshot found at startup.
    pub fn record_initial_snapshot_size(&self, snapshot_bytes: u64) {
        self.snapshot_bytes.store(snapshot_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_due_once_the_log_is_larger_than_both_4_mb_and_the_last_snapshot() {
        let meter = CompactionMeter::default();
        meter.record_growth(SNAPSHOT_THRESHOLD_BYTES);
        assert!(tokio::time::timeout(Duration::from_millis(1), meter.wait_until_due()).await.is_err());

        meter.record_growth(1);
        meter.wait_until_due().await;
        assert!(meter.is_due());

        let begun = meter.record_snapshot_start();
        meter.record_growth(10);
        meter.record_snapshot_success(begun, 2 * SNAPSHOT_THRESHOLD_BYTES);
        meter.record_growth(2 * SNAPSHOT_THRESHOLD_BYTES - 10);
        assert!(!meter.is_due(), "not as much as the snapshot yet");
        meter.record_growth(1);
        assert!(meter.is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_due_at_startup_if_the_log_is_long() {
        for (snapshot, log, asks) in [(0, 1000, false), (0, 300 << 10, true), (64 << 20, 1 << 20, false)] {
            let meter = CompactionMeter::default();
            meter.record_initial_snapshot_size(snapshot);

            meter.record_initial_log_size(log);

            assert_eq!(meter.is_due(), asks, "a log of {log} bytes after a snapshot of {snapshot}");
            meter.record_snapshot_success(meter.record_snapshot_start(), snapshot);
            assert!(!meter.is_due());
        }
    }
}
