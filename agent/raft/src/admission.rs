//! Decides whether the leader accepts a write while disk space or memory is short, and reports disk shortages.
//!
//! The disk space rules are in [`agent_core::disk_space`]. A rejected write never reaches the log. The task that
//! monitors the disk sleeps until a write finds that disk space is short. The task then rechecks the disk every second,
//! and resumes suspended writes once the disk accepts them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_core::state::growth::Growth;
use agent_core::state::{Command, snapshot};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::compaction::CompactionMeter;
use crate::consensus::{Consensus, Inner, LeaderWait, Server, WriteError};
use crate::snapshot::run_off_runtime;

/// The interval between rechecks of a disk that is short of space.
const DISK_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum write size that is used to test whether a disk shortage has ended. A shortage ends once the disk has
/// space for the last rejected write or for this many bytes, whichever is smaller.
const SHORTAGE_TEST_WRITE_BYTES_MAX: u64 = 64 << 10;

/// The minimum time between two leadership transfers for lack of disk space. The other servers may be just as short of
/// space.
const LEADERSHIP_TRANSFER_INTERVAL_MIN: Duration = Duration::from_secs(300);

pub(crate) struct Admission {
    pub meter: Arc<CompactionMeter>,
    /// The size of the admitted writes that have no result yet.
    in_flight_bytes: AtomicU64,
    /// The number of bytes that must fit on the disk before a shortage counts as over.
    probe_bytes: AtomicU64,
    is_memory_short: AtomicBool,
    last_transfer: Mutex<Option<Instant>>,
    shortage: watch::Sender<Option<String>>,
    /// The lock that is held while the size of the state is measured.
    measuring: tokio::sync::Mutex<()>,
}

/// The disk space that is reserved for an admitted write.
pub(crate) struct Reservation<'a>(&'a AtomicU64, u64);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Admission {
    pub fn new(meter: Arc<CompactionMeter>) -> Admission {
        let (in_flight_bytes, probe_bytes, is_memory_short, last_transfer, shortage, measuring) = Default::default();
        Admission { meter, in_flight_bytes, probe_bytes, is_memory_short, last_transfer, shortage, measuring }
    }

    fn reserve(&self, growth: Growth, bytes: u64) -> Option<Reservation<'_>> {
        let usage = self.meter.usage();
        let add = |in_flight: u64| usage.admits(growth, in_flight + bytes).then_some(in_flight + bytes);
        let added = self.in_flight_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        added.ok().map(|_| Reservation(&self.in_flight_bytes, bytes))
    }

    /// Whether to transfer leadership. Returns true if another process has used up the disk space and there was no
    /// recent transfer. A transfer then helps, because another server probably has more free space.
    fn should_transfer_leadership(&self) -> bool {
        let (usage, last) = (self.meter.usage(), *self.last_transfer.lock());
        usage.free < usage.required_free_bytes(Growth::Control, 0) / 2
            && last.is_none_or(|at| at.elapsed() >= LEADERSHIP_TRANSFER_INTERVAL_MIN)
    }

    fn disk_full_message(&self, growth: Growth, bytes: u64) -> String {
        let usage = self.meter.usage();
        let (free, required) = (usage.free >> 10, usage.required_free_bytes(growth, bytes).div_ceil(1 << 10));
        format!(
            "the server's disk is nearly full: {free} KiB are free, and new data needs {required} KiB, including a \
             reserve for compaction"
        )
    }

    fn current_shortage(&self) -> Option<String> {
        if let Some(fault) = self.meter.health.fault() {
            return Some(format!("{fault}; this server stores no writes until its disk accepts them"));
        }
        let bytes = self.probe_bytes.load(Ordering::Relaxed);
        if self.meter.usage().admits(Growth::Data, bytes) {
            self.probe_bytes.store(0, Ordering::Relaxed);
            return None;
        }
        // Do not report a new shortage while a snapshot is running, because the snapshot needs the extra space only
        // briefly.
        let is_short = !self.meter.is_compacting() || self.shortage.borrow().is_some();
        is_short.then(|| self.disk_full_message(Growth::Data, bytes))
    }
}

impl Consensus {
    /// Watches the description of this server's disk shortage. The value is `None` while the disk has no shortage.
    pub fn disk_shortage(&self) -> watch::Receiver<Option<String>> {
        self.inner.admission.shortage.subscribe()
    }

    /// If the local disk accepts no writes and another server is the leader, returns that leader. Callers must then
    /// forward whole requests to the leader, which authorizes the requests.
    pub fn leader_during_disk_fault(&self) -> Option<Server> {
        self.inner.disk_fault()?;
        let leadership = self.leadership();
        leadership.leader.filter(|_| !leadership.is_self && self.has_leader())
    }

    /// Checks that `bytes` bytes of desired state would fit on disk. Call this before downloading the state over a
    /// metered uplink.
    ///
    /// # Errors
    /// Returns [`WriteError::Rejected`] if the disk has a shortage and the state would not fit.
    pub fn check_space(&self, bytes: u64) -> Result<(), WriteError> {
        let admission = &self.inner.admission;
        let fits = self.inner.disk_fault().is_none() && admission.meter.usage().admits(Growth::Control, bytes);
        admission.shortage.borrow().clone().filter(|_| !fits).map_or(Ok(()), |why| Err(WriteError::Rejected(why)))
    }

    /// Sets whether this server, as the leader, rejects new data for lack of memory.
    pub fn set_memory_shortage(&self, is_short: bool) {
        self.inner.admission.is_memory_short.store(is_short, Ordering::Relaxed);
    }
}

impl Inner {
    /// The reason that the disk rejects writes; `None` while it accepts them.
    pub(crate) fn disk_fault(&self) -> Option<String> {
        self.admission.meter.health.fault()
    }

    /// Admits a write to this server's log. `None` means that another server is about to become the leader.
    pub(crate) async fn admit(&self, command: &Command) -> Result<Option<Reservation<'_>>, WriteError> {
        let (admission, bytes) = (&self.admission, command.encoded_bytes());
        if self.disk_fault().is_none()
            && !admission.is_memory_short.load(Ordering::Relaxed)
            && let Some(reservation) = admission.reserve(Growth::Data, bytes)
        {
            return Ok(Some(reservation));
        }
        // Boxed, so that the future of an ordinary write reserves no memory for this slow path.
        Box::pin(self.admit_under_shortage(command, bytes)).await
    }

    async fn admit_under_shortage(&self, command: &Command, bytes: u64) -> Result<Option<Reservation<'_>>, WriteError> {
        let (admission, growth) = (&self.admission, self.store.read(|state| command.growth(state)));
        let is_alone = self.alone.load(Ordering::Acquire);
        // Exempt restores from the memory check below, because a restore checks its own memory needs before it begins.
        let is_restore = matches!(command, Command::Restore(_) | Command::Recover(_));
        if growth == Growth::Data && !is_restore && admission.is_memory_short.load(Ordering::Relaxed) {
            return Err(WriteError::Rejected(
                "the server is near its memory limit (limits.memory) and accepts no new data; delete data first".into(),
            ));
        }
        // If snapshots fail for a reason other than space, such as a lack of inodes, updates must leave enough free
        // space for a later snapshot to succeed.
        let usage = admission.meter.usage();
        let is_stalled = admission.meter.has_last_snapshot_failed() && usage.free > usage.snapshot;
        let growth = if growth == Growth::Steady && is_stalled { Growth::Control } else { growth };
        let mut hold = LeaderWait::new(self.hold_time);
        loop {
            if let Some(fault) = self.disk_fault() {
                return if is_alone { Err(WriteError::Rejected(fault)) } else { Ok(None) };
            }
            // Check for a running compaction before refreshing the disk usage, so that the refreshed usage includes the
            // space that a compaction has just freed.
            let is_reclaiming = !admission.meter.usage().admits(growth, bytes) && self.reclaim_disk_space().await;
            self.disk.refresh().await;
            if let Some(reservation) = admission.reserve(growth, bytes) {
                return Ok(Some(reservation));
            }
            let fits_later = is_reclaiming || admission.meter.usage().admits(growth, bytes);
            if !fits_later || hold.wait_before_retry().await.is_err() {
                break;
            }
        }
        admission.probe_bytes.store(bytes.min(SHORTAGE_TEST_WRITE_BYTES_MAX), Ordering::Relaxed);
        admission.meter.low_space.notify_one();
        if !is_alone && admission.should_transfer_leadership() {
            return Ok(None);
        }
        Err(WriteError::Rejected(format!("{}; delete data first", admission.disk_full_message(growth, bytes))))
    }

    /// Requests a snapshot if deletions have freed enough space to justify the flash wear. Returns whether space is
    /// about to be freed.
    async fn reclaim_disk_space(&self) -> bool {
        let (meter, _one_at_a_time) = (&self.admission.meter, self.admission.measuring.lock().await);
        if !meter.is_due() && meter.take_deletion_flag() {
            let (state, usage) = (self.store.snapshot(), meter.usage());
            let stored = usage.snapshot + usage.log;
            if run_off_runtime(move || snapshot::size(&state)).await.is_ok_and(|size| size < stored - stored / 16) {
                meter.request_snapshot_after_deletion();
            }
        }
        meter.is_compacting()
    }

    /// Rechecks the disk, publishes any shortage, and gives up leadership if necessary. Returns whether the disk needs
    /// another recheck.
    async fn check_disk_once(self: Arc<Self>) -> bool {
        let admission = &self.admission;
        self.disk.refresh().await;
        if !admission.meter.usage().admits(Growth::Data, admission.probe_bytes.load(Ordering::Relaxed)) {
            self.reclaim_disk_space().await;
        }
        let shortage = admission.current_shortage();
        let is_short = shortage.is_some() || !admission.meter.usage().admits(Growth::Data, 0);
        admission.shortage.send_if_modified(|known| std::mem::replace(known, shortage) != *known);
        self.update_candidacy();
        let consensus = Consensus { inner: Arc::clone(&self) };
        if consensus.leadership().is_self && (self.disk_fault().is_some() || admission.should_transfer_leadership()) {
            // If stepping down fails, the server remains the leader and rejects the writes that it cannot store.
            let _ = timeout(4 * self.timing.election_max, consensus.step_down()).await;
            *admission.last_transfer.lock() = Some(Instant::now());
        }
        is_short
    }
}

/// Monitors the disk until the future is dropped or the server is gone.
pub(crate) async fn monitor_disk(inner: Weak<Inner>, meter: Arc<CompactionMeter>) {
    while let Some(inner) = inner.upgrade() {
        let is_short = inner.check_disk_once().await;
        let is_suspended = meter.health.fault().is_some();
        tokio::select! {
            biased;
            () = sleep(DISK_RECHECK_INTERVAL), if is_short || is_suspended => {}
            _ = meter.health.until_suspended(), if !is_suspended => {}
            () = meter.low_space.notified(), if !is_suspended => {}
        }
    }
}
