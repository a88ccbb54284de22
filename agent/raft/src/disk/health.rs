//! The condition of a disk, which its writer publishes and Raft reads without waiting for I/O.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// The usual flush time is the median of this many flushes.
const RECENT_FLUSHES: usize = 7;

/// An older flush says nothing about the disk.
const FLUSH_AGE_MAX: Duration = Duration::from_secs(3600);

/// A flush rewrites at least one page of this size.
const PAGE_BYTES: u64 = 4096;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Fault {
    #[error("{0}")]
    WriteError(String),
    #[error("could not write to the raft log: the disk does not respond")]
    Overdue,
}

/// Whether a disk accepts writes, and how much space it has.
#[derive(Debug)]
pub struct DiskHealth {
    fault: watch::Sender<Option<Fault>>,
    free_bytes: AtomicU64,
    /// The number of finished flushes and writes. One write can take many flushes.
    progress: AtomicU64,
    written_bytes: AtomicU64,
    /// The start and the duration of the last flushes.
    flushes: Mutex<VecDeque<(Instant, Duration)>>,
}

impl Default for DiskHealth {
    /// A working disk of unlimited size.
    fn default() -> Self {
        DiskHealth {
            fault: watch::Sender::new(None),
            free_bytes: AtomicU64::new(u64::MAX),
            progress: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            flushes: Mutex::default(),
        }
    }
}

impl DiskHealth {
    /// Why writes are suspended, if they are.
    pub fn fault(&self) -> Option<String> {
        self.fault.borrow().as_ref().map(Fault::to_string)
    }

    /// Waits until writes are suspended, and returns the cause.
    pub(crate) async fn until_writes_suspended(&self) -> String {
        let fault = self.fault.subscribe().wait_for(Option::is_some).await.map(|fault| fault.clone());
        fault.ok().flatten().expect("the sender is alive").to_string()
    }

    /// Suspends writes with the given cause, or resumes them if `fault` is `None`.
    pub fn set_fault(&self, fault: Option<String>) {
        self.fault.send_replace(fault.map(Fault::WriteError));
    }

    /// Whether writes are suspended because one has failed, as opposed to being overdue.
    pub fn has_write_error(&self) -> bool {
        matches!(*self.fault.borrow(), Some(Fault::WriteError(_)))
    }

    pub(super) fn progress(&self) -> u64 {
        self.progress.load(Ordering::SeqCst)
    }

    /// Records that the disk has responded, and resumes the writes that were suspended for its silence.
    pub(super) fn record_progress(&self) {
        self.progress.fetch_add(1, Ordering::SeqCst);
        self.fault.send_if_modified(|fault| fault.take_if(|fault| *fault == Fault::Overdue).is_some());
    }

    pub(super) fn record_write(&self, bytes: usize) {
        self.written_bytes.fetch_add((bytes as u64).next_multiple_of(PAGE_BYTES), Ordering::Relaxed);
    }

    pub(super) fn record_flush(&self, started: Instant) {
        self.record_progress();
        let mut flushes = self.flushes.lock();
        flushes.truncate(RECENT_FLUSHES - 1);
        flushes.push_front((started, started.elapsed()));
    }

    /// The bytes that have been written, in whole pages.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// The median time of the last flushes; `None` unless there were several lately.
    pub fn usual_flush_time(&self) -> Option<Duration> {
        let flushes = self.flushes.lock();
        let times = flushes.iter().filter(|(at, _)| at.elapsed() < FLUSH_AGE_MAX).map(|(_, time)| *time);
        let is_reached_by_most =
            |time: &Duration| times.clone().filter(|other| other >= time).count() > RECENT_FLUSHES / 2;
        times.clone().filter(is_reached_by_most).max()
    }

    /// Suspends writes, unless [`DiskHealth::progress`] has moved beyond `stuck_at`. A write error takes precedence.
    pub(super) fn set_overdue(&self, stuck_at: u64) {
        self.fault.send_if_modified(|fault| {
            fault.is_none() && self.progress() == stuck_at && fault.replace(Fault::Overdue).is_none()
        });
    }

    pub(super) async fn until_overdue(&self) {
        let _ = self.fault.subscribe().wait_for(|fault| *fault == Some(Fault::Overdue)).await;
    }

    /// The free space after the last write or refresh.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Publishes the free space.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Ordering::Relaxed);
    }
}
