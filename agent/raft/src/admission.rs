//! Decides whether the leader accepts a write while disk space or memory is short, and reports disk shortages.
//!
//! The disk space rules are in [`agent_node_rules::disk_space`]. A rejected write never reaches the log. The task that
//! monitors the disk sleeps until a write finds that disk space is short. The task then rechecks the disk every second,
//! and resumes suspended writes once the disk accepts them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_core::state::growth::StateGrowth;
use agent_core::state::{Command, snapshot};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::compaction::CompactionMeter;
use crate::consensus::{Consensus, Inner, LeaderWaitBackoff, Server, WriteError};
use crate::snapshot::run_blocking;

/// The interval between rechecks of a disk that is short of space.
const DISK_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// When a write is rejected for lack of space, the server rechecks the disk until there is room for a write of that
/// size. A larger write than this limit is treated as having this size. Otherwise, one huge rejected write could keep
/// the disk marked as full for a long time.
const RECHECK_WRITE_BYTES_MAX: u64 = 64 << 10;

/// The minimum time between two leadership transfers for lack of disk space. The other servers may be just as short of
/// space.
const LEADERSHIP_TRANSFER_INTERVAL_MIN: Duration = Duration::from_secs(300);

pub(crate) struct WriteAdmission {
    pub meter: Arc<CompactionMeter>,
    /// The size of the admitted writes that have no result yet.
    in_flight_bytes: AtomicU64,
    /// The disk shortage ends once a write of this many bytes would fit. The value is the size of the last rejected
    /// write, capped at `RECHECK_WRITE_BYTES_MAX`.
    recheck_write_bytes: AtomicU64,
    is_memory_short: AtomicBool,
    last_transfer: Mutex<Option<Instant>>,
    shortage: watch::Sender<Option<String>>,
    /// The lock that is held while the size of the state is measured.
    measuring: tokio::sync::Mutex<()>,
}

/// The disk space that is reserved for an admitted write.
pub(crate) struct DiskSpaceReservation<'a>(&'a AtomicU64, u64);

impl Drop for DiskSpaceReservation<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl WriteAdmission {
    pub fn new(meter: Arc<CompactionMeter>) -> WriteAdmission {
        let (in_flight_bytes, recheck_write_bytes, is_memory_short, last_transfer, shortage, measuring) =
            Default::default();
        WriteAdmission {
            meter,
            in_flight_bytes,
            recheck_write_bytes,
            is_memory_short,
            last_transfer,
            shortage,
            measuring,
        }
    }

    fn reserve(&self, growth: StateGrowth, bytes: u64) -> Option<DiskSpaceReservation<'_>> {
        let usage = self.meter.disk_usage();
        let add = |in_flight: u64| usage.has_space_for(growth, in_flight + bytes).then_some(in_flight + bytes);
        let added = self.in_flight_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        added.ok().map(|_| DiskSpaceReservation(&self.in_flight_bytes, bytes))
    }

    /// Whether to transfer leadership. Returns true if another process has used up the disk space and there was no
    /// recent transfer. A transfer then helps, because another server probably has more free space.
    fn should_transfer_leadership(&self) -> bool {
        let usage = self.meter.disk_usage();
        let last = *self.last_transfer.lock();
        usage.free < usage.required_free_bytes(StateGrowth::Control, 0) / 2
            && last.is_none_or(|at| at.elapsed() >= LEADERSHIP_TRANSFER_INTERVAL_MIN)
    }

    fn disk_full_message(&self, growth: StateGrowth, bytes: u64) -> String {
        let usage = self.meter.disk_usage();
        let free = usage.free >> 10;
        let required = usage.required_free_bytes(growth, bytes).div_ceil(1 << 10);
        format!(
            "the server's disk is nearly full: {free} KiB are free, and new data needs {required} KiB, including a \
             reserve for compaction"
        )
    }

    fn detect_disk_shortage(&self) -> Option<String> {
        if let Some(fault) = self.meter.health.fault() {
            return Some(format!("{fault}; this server stores no writes until its disk accepts them"));
        }
        let bytes = self.recheck_write_bytes.load(Ordering::Relaxed);
        if self.meter.disk_usage().has_space_for(StateGrowth::Data, bytes) {
            self.recheck_write_bytes.store(0, Ordering::Relaxed);
            return None;
        }
        // Space is short. If a compaction is running, that may be temporary, because a compaction briefly needs extra
        // space. In that case, report a shortage only if one was already reported.
        let is_short = !self.meter.is_compacting() || self.shortage.borrow().is_some();
        is_short.then(|| self.disk_full_message(StateGrowth::Data, bytes))
    }
}

impl Consensus {
    /// Watches the message that explains why this server's disk rejects writes. The value is `None` while the disk has
    /// no shortage.
    pub fn disk_shortage(&self) -> watch::Receiver<Option<String>> {
        self.inner.admission.shortage.subscribe()
    }

    /// The measurements of this server's disk.
    pub fn disk_health(&self) -> &crate::disk::DiskHealth {
        &self.inner.admission.meter.health
    }

    /// If the local disk accepts no writes and another server is the leader, returns that leader. Callers must then
    /// forward whole requests to the leader, which authorizes the requests.
    pub fn leader_if_local_disk_is_faulty(&self) -> Option<Server> {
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
        let fits = self.inner.disk_fault().is_none()
            && admission.meter.disk_usage().has_space_for(StateGrowth::Control, bytes);
        admission.shortage.borrow().clone().filter(|_| !fits).map_or(Ok(()), |why| Err(WriteError::Rejected(why)))
    }

    /// Sets whether this server, as the leader, rejects new data for lack of memory.
    pub fn set_memory_shortage(&self, is_short: bool) {
        self.inner.admission.is_memory_short.store(is_short, Ordering::Relaxed);
    }

    pub(crate) fn is_memory_short(&self) -> bool {
        self.inner.admission.is_memory_short.load(Ordering::Relaxed)
    }
}

impl Inner {
    /// The reason that the disk rejects writes; `None` while it accepts them.
    pub(crate) fn disk_fault(&self) -> Option<String> {
        self.admission.meter.health.fault()
    }

    /// Checks that a write to this server's log is allowed, and reserves disk space for it.
    ///
    /// Returns `Ok(None)` if this server cannot store the write and is about to give up leadership. The caller should
    /// then send the write to the next leader.
    pub(crate) async fn admit(&self, command: &Command) -> Result<Option<DiskSpaceReservation<'_>>, WriteError> {
        let admission = &self.admission;
        let bytes = command.encoded_bytes();
        if self.disk_fault().is_none()
            && !admission.is_memory_short.load(Ordering::Relaxed)
            && let Some(reservation) = admission.reserve(StateGrowth::Data, bytes)
        {
            return Ok(Some(reservation));
        }
        // Boxed, so that the future of an ordinary write reserves no memory for this slow path.
        Box::pin(self.admit_write_slow_path(command, bytes)).await
    }

    async fn admit_write_slow_path(
        &self,
        command: &Command,
        bytes: u64,
    ) -> Result<Option<DiskSpaceReservation<'_>>, WriteError> {
        let admission = &self.admission;
        let growth = self.store.read(|state| command.state_growth(state));
        let is_alone = self.alone.load(Ordering::Acquire);
        // Exempt restores from the memory check below, because a restore checks its own memory needs before it begins.
        let is_restore = matches!(command, Command::Restore(_) | Command::Recover(_));
        if growth == StateGrowth::Data && !is_restore && admission.is_memory_short.load(Ordering::Relaxed) {
            return Err(WriteError::Rejected(
                "the server is near its memory limit (limits.memory) and accepts no new data; delete data first".into(),
            ));
        }
        // Some writes grow only the log, and not the state (`StateGrowth::Steady`). They normally skip the free space
        // check, because the next snapshot shrinks the log again.
        //
        // But snapshots can fail although there is enough free space, for example for lack of inodes. The log then
        // keeps growing, and could use up the space that a later snapshot needs. So after such a failure, check these
        // writes too.
        let usage = admission.meter.disk_usage();
        let is_stalled = admission.meter.has_last_snapshot_failed() && usage.free > usage.snapshot;
        let growth = if growth == StateGrowth::Steady && is_stalled { StateGrowth::Control } else { growth };
        let mut hold = LeaderWaitBackoff::new(self.hold_time);
        loop {
            if let Some(fault) = self.disk_fault() {
                return if is_alone { Err(WriteError::Rejected(fault)) } else { Ok(None) };
            }
            // Check for a running compaction first, and measure the free space afterward. In this order, the
            // measurement includes the space from a compaction that has just finished.
            let is_reclaiming =
                !admission.meter.disk_usage().has_space_for(growth, bytes) && self.reclaim_disk_space().await;
            self.disk.refresh().await;
            if let Some(reservation) = admission.reserve(growth, bytes) {
                return Ok(Some(reservation));
            }
            let fits_later = is_reclaiming || admission.meter.disk_usage().has_space_for(growth, bytes);
            if !fits_later || hold.wait_before_retry().await.is_err() {
                break;
            }
        }
        admission.recheck_write_bytes.store(bytes.min(RECHECK_WRITE_BYTES_MAX), Ordering::Relaxed);
        admission.meter.low_space.notify_one();
        if !is_alone && admission.should_transfer_leadership() {
            return Ok(None);
        }
        Err(WriteError::Rejected(format!("{}; delete data first", admission.disk_full_message(growth, bytes))))
    }

    /// Tries to free disk space after data was deleted. Returns whether space is about to be freed.
    ///
    /// Space is freed by a new snapshot, which replaces the old snapshot and the log. A snapshot wears the flash, so it
    /// is requested only if the state has shrunk enough.
    async fn reclaim_disk_space(&self) -> bool {
        let meter = &self.admission.meter;
        let _one_at_a_time = self.admission.measuring.lock().await;
        if !meter.is_due() && meter.take_data_deletion_flag() {
            let state = self.store.snapshot();
            let usage = meter.disk_usage();
            let stored = usage.snapshot + usage.log;
            if run_blocking(move || snapshot::encoded_size(&state)).await.is_ok_and(|size| size < stored - stored / 16)
            {
                meter.request_snapshot_after_deletion();
            }
        }
        meter.is_compacting()
    }

    /// Rechecks the disk, publishes any shortage, and gives up leadership if necessary. Returns whether the disk needs
    /// another recheck.
    async fn recheck_disk(self: Arc<Self>) -> bool {
        let admission = &self.admission;
        self.disk.refresh().await;
        if !admission
            .meter
            .disk_usage()
            .has_space_for(StateGrowth::Data, admission.recheck_write_bytes.load(Ordering::Relaxed))
        {
            self.reclaim_disk_space().await;
        }
        let shortage = admission.detect_disk_shortage();
        let is_short = shortage.is_some() || !admission.meter.disk_usage().has_space_for(StateGrowth::Data, 0);
        admission.shortage.send_if_modified(|known| std::mem::replace(known, shortage) != *known);
        self.update_election_eligibility();
        let consensus = Consensus { inner: Arc::clone(&self) };
        if consensus.leadership().is_self && (self.disk_fault().is_some() || admission.should_transfer_leadership()) {
            // If stepping down fails, the server remains the leader and rejects the writes that it cannot store.
            let _ = timeout(self.links.contact_timeout(), consensus.step_down()).await;
            *admission.last_transfer.lock() = Some(Instant::now());
        }
        is_short
    }
}

/// Monitors the disk until the future is dropped or the server is gone.
pub(crate) async fn monitor_disk(inner: Weak<Inner>, meter: Arc<CompactionMeter>) {
    while let Some(inner) = inner.upgrade() {
        let is_short = inner.recheck_disk().await;
        let is_suspended = meter.health.fault().is_some();
        tokio::select! {
            biased;
            () = sleep(DISK_RECHECK_INTERVAL), if is_short || is_suspended => {}
            _ = meter.health.until_writes_suspended(), if !is_suspended => {}
            () = meter.low_space.notified(), if !is_suspended => {}
        }
    }
}
