//! The condition of a disk, which its writer publishes and Raft reads without waiting for I/O.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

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
}

impl Default for DiskHealth {
    /// A working disk of unlimited size.
    fn default() -> Self {
        DiskHealth {
            fault: watch::Sender::new(None),
            free_bytes: AtomicU64::new(u64::MAX),
            progress: AtomicU64::new(0),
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
