//! Turns an overdue flush into a disk fault.
//!
//! A disk can hang without an error. The server then stops applying the log, but nothing tells it that its state is
//! getting old. The watchdog wraps any [`Disk`], and sleeps while no write is pending.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::{BoxFuture, Bytes, Disk, DiskHealth, DiskState, Op, SnapshotSpool, StoredSnapshot, WriteCompletion};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a disk may complete no flush. It is shorter than the default `rpc_hold_timeout`, so that a waiting read can
/// still be forwarded to the leader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for the only voter. No other server can take over, so it is better to wait for a slow SD card.
const SINGLE_VOTER_FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// Counts the writes of a disk.
pub(crate) struct Watchdog {
    submitted: AtomicU64,
    completed: AtomicU64,
    has_work: Notify,
    health: Arc<DiskHealth>,
}

impl Watchdog {
    /// Returns the disk to use instead of `disk`, and its watchdog.
    pub(crate) fn attach(disk: Arc<dyn Disk>) -> (Arc<dyn Disk>, Arc<Watchdog>) {
        let (submitted, completed, has_work) = Default::default();
        let watchdog = Arc::new(Watchdog { submitted, completed, has_work, health: disk.health() });
        (Arc::new(WatchedDisk { disk, watchdog: Arc::clone(&watchdog) }), watchdog)
    }

    /// Sets the fault whenever it is due, until the future is dropped. The disk's next response clears it.
    pub(crate) async fn run(&self, is_only_voter: impl Fn() -> bool) {
        let mut stalled = Duration::ZERO;
        loop {
            let progress = self.health.progress();
            let completed = self.completed.load(Ordering::Acquire);
            if completed == self.submitted.load(Ordering::Acquire) && stalled.is_zero() {
                self.has_work.notified().await;
                continue;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_stuck = self.health.progress() == progress && completed < self.submitted.load(Ordering::Acquire);
            // Add up the intervals instead of reading the clock, so that a pause of the process does not count.
            stalled =
                if is_stuck && !self.health.has_write_error() { stalled + CHECK_INTERVAL } else { Duration::ZERO };
            if stalled >= FLUSH_TIMEOUT && (stalled >= SINGLE_VOTER_FLUSH_TIMEOUT || !is_only_voter()) {
                self.health.set_overdue(progress);
            }
        }
    }
}

struct WatchedDisk {
    disk: Arc<dyn Disk>,
    watchdog: Arc<Watchdog>,
}

impl Disk for WatchedDisk {
    fn load(&self) -> BoxFuture<'_, io::Result<DiskState>> {
        self.disk.load()
    }

    fn submit(&self, op: Op, done: WriteCompletion) -> BoxFuture<'_, ()> {
        // This op completes without reaching the disk.
        if matches!(op, Op::Committed(_)) {
            return self.disk.submit(op, done);
        }
        let watchdog = Arc::clone(&self.watchdog);
        watchdog.submitted.fetch_add(1, Ordering::AcqRel);
        watchdog.has_work.notify_one();
        let counted = WriteCompletion::new(move |result| {
            watchdog.completed.fetch_add(1, Ordering::AcqRel);
            watchdog.health.record_progress();
            done.complete(result);
        });
        self.disk.submit(op, counted)
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<Bytes>>> {
        self.disk.read(from, to, bytes_max)
    }

    fn read_snapshot(&self) -> BoxFuture<'_, io::Result<Option<StoredSnapshot>>> {
        self.disk.read_snapshot()
    }

    fn spool(&self) -> io::Result<Box<dyn SnapshotSpool>> {
        self.disk.spool()
    }

    fn health(&self) -> Arc<DiskHealth> {
        Arc::clone(&self.watchdog.health)
    }

    /// Does not wait for a hung disk, because the task that reports the fault calls this method.
    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::select! {
                biased;
                () = self.watchdog.health.until_overdue() => {}
                () = self.disk.refresh() => {}
            }
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.disk.close()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::memory::MemoryDisk;

    #[tokio::test(start_paused = true)]
    async fn a_write_is_overdue_only_while_no_flush_completes() {
        let (disk, watchdog) = Watchdog::attach(Arc::new(MemoryDisk::new()));
        watchdog.submitted.fetch_add(1, Ordering::AcqRel);
        tokio::spawn(async move { watchdog.run(|| false).await });
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(disk.health().fault(), None);
            disk.health().record_progress();
        }
        disk.health().until_overdue().await;

        disk.submit(Op::Sync, WriteCompletion::ignore_result()).await;

        assert_eq!(disk.health().fault(), None);
    }
}
