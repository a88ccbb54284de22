//! Decides when log growth justifies a snapshot.
//!
//! A snapshot is due when the log exceeds both 4 MB and the size of the last snapshot. This bounds disk usage and write
//! amplification to a small multiple of the state. A server that replays a long log at startup also requests a
//! snapshot, which speeds up the next startup and frees space. On a small or nearly full disk, snapshots come earlier;
//! see [`agent_core::disk_space`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use agent_core::disk_space::Usage;
use agent_core::state::growth::Growth;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::disk::Health;

/// The minimum log growth that justifies a snapshot, in bytes.
const SNAPSHOT_LOG_GROWTH_THRESHOLD_BYTES: u64 = 4 << 20;

/// The log size, in bytes, above which replaying the log at startup triggers a snapshot. The threshold is higher if the
/// existing snapshot is large.
const STARTUP_SNAPSHOT_THRESHOLD_BYTES: u64 = 256 << 10;

/// How long after a snapshot the log is normally purged.
const PURGE_DELAY: Duration = Duration::from_secs(1);

/// The headroom below which the disk counts as nearly full, in bytes. Deletions are tracked only if a write of this
/// size would not fit.
const NEARLY_FULL_HEADROOM_BYTES: u64 = 16 << 20;

/// Tracks log growth since the last snapshot began.
#[derive(Debug, Default)]
pub struct CompactionMeter {
    grown_bytes: AtomicU64,
    snapshot_bytes: AtomicU64,
    /// A long log was replayed at startup, or the snapshot is unreadable.
    is_overdue: AtomicBool,
    is_paused: AtomicBool,
    /// Data was deleted, so the next snapshot may be much smaller than the last one.
    has_shrunk: AtomicBool,
    /// The last snapshot could not be written.
    has_failed: AtomicBool,
    /// The time by which the log is expected to be purged after the last snapshot. A slow follower can delay the purge
    /// beyond this time.
    purge_deadline: Mutex<Option<Instant>>,
    due: Notify,
    /// Signals that the disk may be short of space.
    pub low_space: Notify,
    pub health: Arc<Health>,
}

impl CompactionMeter {
    /// Creates a meter for a log on the disk that `health` describes.
    pub fn new(health: Arc<Health>) -> CompactionMeter {
        CompactionMeter { health, ..CompactionMeter::default() }
    }

    pub fn usage(&self) -> Usage {
        let (snapshot, log) = (self.snapshot_bytes.load(Ordering::Relaxed), self.grown_bytes.load(Ordering::Relaxed));
        Usage { free: self.health.free_bytes(), snapshot, log }
    }

    /// Whether deletions must be reported with [`CompactionMeter::record_deletion`].
    pub fn is_nearly_full(&self) -> bool {
        !self.usage().admits(Growth::Data, NEARLY_FULL_HEADROOM_BYTES)
    }

    /// Records that a deletion was applied and published.
    pub fn record_deletion(&self) {
        self.has_shrunk.store(true, Ordering::Relaxed);
    }

    /// Returns whether data was deleted since the last call or the last snapshot, whichever is later. Clears the
    /// deletion flag.
    pub fn take_deletion_flag(&self) -> bool {
        self.has_shrunk.swap(false, Ordering::Relaxed)
    }

    /// Requests a snapshot that starts after the last deletion. A snapshot that is already running does not qualify.
    pub fn request_snapshot_after_deletion(&self) {
        self.record_deletion();
        self.request_snapshot();
    }

    /// Whether a snapshot is about to free space. Also starts a snapshot that has become due because free space has
    /// dropped.
    pub fn is_compacting(&self) -> bool {
        if self.is_due() {
            self.due.notify_one();
        }
        self.is_due() && !self.has_last_snapshot_failed() || self.purge_deadline().is_some_and(|at| Instant::now() < at)
    }

    fn purge_deadline(&self) -> MutexGuard<'_, Option<Instant>> {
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
    pub fn record_purge(&self) {
        *self.purge_deadline() = None;
    }

    /// Records log growth.
    pub fn record_growth(&self, bytes: u64) {
        self.grown_bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.is_due() {
            self.due.notify_one();
        }
        if !self.usage().admits(Growth::Data, 0) {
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
        let usage = self.usage();
        let has_grown =
            usage.log > SNAPSHOT_LOG_GROWTH_THRESHOLD_BYTES.max(usage.snapshot) || usage.needs_early_snapshot();
        has_grown && !self.is_paused.load(Ordering::Relaxed) || self.is_overdue.load(Ordering::Relaxed)
    }

    /// Waits until a snapshot is due. The snapshot may no longer be due when this returns.
    pub async fn wait_until_due(&self) {
        self.due.notified().await;
    }

    /// Records the start of a snapshot. Pass the result to [`CompactionMeter::record_snapshot_stored`].
    pub fn record_snapshot_start(&self) -> u64 {
        self.has_shrunk.store(false, Ordering::Relaxed);
        self.grown_bytes.load(Ordering::Relaxed)
    }

    /// Records that a snapshot is stored. `begun` is the value that `record_snapshot_start` returned.
    pub fn record_snapshot_stored(&self, begun: u64, snapshot_bytes: u64) {
        *self.purge_deadline() = Some(Instant::now() + PURGE_DELAY);
        self.has_failed.store(false, Ordering::Relaxed);
        self.snapshot_bytes.store(snapshot_bytes, Ordering::Relaxed);
        self.grown_bytes.fetch_sub(begun, Ordering::Relaxed);
        self.is_overdue.store(false, Ordering::Relaxed);
    }

    /// Records, at startup, the size of the log that follows the snapshot.
    pub fn record_initial_log(&self, bytes: u64) {
        let long = STARTUP_SNAPSHOT_THRESHOLD_BYTES.max(self.snapshot_bytes.load(Ordering::Relaxed) / 16);
        self.is_overdue.store(bytes > long, Ordering::Relaxed);
        self.record_growth(bytes);
    }

    /// Records the size of the snapshot found at startup.
    pub fn record_initial_snapshot(&self, snapshot_bytes: u64) {
        self.snapshot_bytes.store(snapshot_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_due_once_the_log_is_larger_than_both_4_mb_and_the_last_snapshot() {
        let meter = CompactionMeter::default();
        meter.record_growth(SNAPSHOT_LOG_GROWTH_THRESHOLD_BYTES);
        assert!(tokio::time::timeout(Duration::from_millis(1), meter.wait_until_due()).await.is_err());

        meter.record_growth(1);
        meter.wait_until_due().await;
        assert!(meter.is_due());

        let begun = meter.record_snapshot_start();
        meter.record_growth(10);
        meter.record_snapshot_stored(begun, 2 * SNAPSHOT_LOG_GROWTH_THRESHOLD_BYTES);
        meter.record_growth(2 * SNAPSHOT_LOG_GROWTH_THRESHOLD_BYTES - 10);
        assert!(!meter.is_due(), "not as much as the snapshot yet");
        meter.record_growth(1);
        assert!(meter.is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_due_at_startup_if_the_log_is_long() {
        for (snapshot, log, asks) in [(0, 1000, false), (0, 300 << 10, true), (64 << 20, 1 << 20, false)] {
            let meter = CompactionMeter::default();
            meter.record_initial_snapshot(snapshot);

            meter.record_initial_log(log);

            assert_eq!(meter.is_due(), asks, "a log of {log} bytes after a snapshot of {snapshot}");
            meter.record_snapshot_stored(meter.record_snapshot_start(), snapshot);
            assert!(!meter.is_due());
        }
    }
}
