//! Schedules anti-entropy syncs.
//!
//! The intervals match Consul's. A full sync runs every minute, plus jitter that grows with the cluster size. A full
//! sync also runs 15 to 30 seconds after a failure, and soon after the servers change. Local changes are sent
//! immediately, one batch at a time, except before the first full sync and during backoff. An external catalog change
//! triggers a full sync after a delay of a few seconds. That delay grows with each further external change, so two
//! agents that claim the same records cannot overload the servers.

use std::time::Duration;

use agent_core::Instant;
use agent_core::backoff::Backoff;

use super::anti_entropy::RecordToSync;
use super::input::SyncId;

/// The base delay before a failed sync is retried. A random jitter is added, of up to this duration times
/// `jitter_multiplier`.
const SYNC_RETRY_DELAY: Duration = Duration::from_secs(15);

/// Spreads out the full syncs of a large cluster after its servers change. Each agent first waits for a random time.
///
/// In a cluster of up to [`SMALL_CLUSTER_MEMBERS_MAX`] members, agents do not wait. Each doubling of that size adds
/// this duration to the longest wait: 3 s at 256 members, 6 s at 512.
const JITTER_AFTER_SERVER_CHANGE: Duration = Duration::from_secs(3);

/// The minimum delay before a full sync after an external catalog change.
const RESYNC_DELAY_MIN: Duration = Duration::from_secs(1);

/// The maximum random delay that is added to `RESYNC_DELAY_MIN` after an external catalog change. In a cluster of more
/// than [`SMALL_CLUSTER_MEMBERS_MAX`] members, it is scaled by `jitter_multiplier`.
const RESYNC_JITTER: Duration = Duration::from_secs(2);

/// In a cluster of up to this many members, a full sync is randomly delayed by at most one sync interval. Each doubling
/// of the cluster beyond this size adds another interval to that maximum.
const SMALL_CLUSTER_MEMBERS_MAX: usize = 128;

#[derive(Debug)]
enum SyncPhase {
    Idle,
    Reading,
    Writing { id: SyncId, covered: Vec<Vec<RecordToSync>> },
}

/// The next sync action.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SyncAction {
    /// Do nothing, or wait for the request in flight.
    Rest,
    /// Read this node's records from the catalog, and compare them with the local state.
    Compare,
    /// Write the pending changes.
    Write,
}

/// The sync schedule.
#[derive(Debug)]
pub(super) struct SyncSchedule {
    interval: Duration,
    cluster_size: usize,
    phase: SyncPhase,
    full_at: Instant,
    /// When to run an extra full sync. Set after an external change to this node's records in the catalog, or if the
    /// latest read of the catalog may be outdated.
    resync_at: Option<Instant>,
    /// The backoff for the extra full syncs that follow external catalog changes. The delay grows with each such sync.
    resync_backoff: Backoff,
    /// Whether a change notification has shown that the catalog differs from the local state. The flag is cleared when
    /// a comparison finds the catalog in sync.
    is_different: bool,
    may_write: bool,
    /// Whether the servers or the catalog changed during the current read or write of the catalog. If that request
    /// fails, it is retried early, because it may succeed under the new conditions.
    has_changed_in_flight: bool,
    last_id: SyncId,
}

impl SyncSchedule {
    /// Creates a schedule whose first full sync is due immediately.
    pub(super) fn new(interval: Duration) -> Self {
        SyncSchedule {
            interval,
            cluster_size: 1,
            phase: SyncPhase::Idle,
            full_at: Instant::START,
            resync_at: None,
            resync_backoff: Backoff::new(RESYNC_DELAY_MIN, interval.max(RESYNC_DELAY_MIN)),
            is_different: false,
            may_write: false,
            has_changed_in_flight: false,
            last_id: 0,
        }
    }

    pub(super) fn set_cluster_size(&mut self, members: usize) {
        self.cluster_size = members;
    }

    /// Returns the action that is due. `pending` is true if there are changes to write.
    pub(super) fn next_action(&self, now: Instant, pending: bool) -> SyncAction {
        match self.phase {
            SyncPhase::Reading | SyncPhase::Writing { .. } => SyncAction::Rest,
            SyncPhase::Idle if now >= self.next_full_sync_time() => SyncAction::Compare,
            SyncPhase::Idle if pending && self.may_write => SyncAction::Write,
            SyncPhase::Idle => SyncAction::Rest,
        }
    }

    fn next_full_sync_time(&self) -> Instant {
        self.resync_at.map_or(self.full_at, |at| at.min(self.full_at))
    }

    pub(super) fn start_catalog_read(&mut self) {
        self.phase = SyncPhase::Reading;
        self.resync_at = None;
        self.has_changed_in_flight = false;
    }

    /// Records that the local state has been compared with the catalog. `agrees` is true if the catalog was in sync.
    pub(super) fn finish_catalog_comparison(&mut self, now: Instant, random: u64, agrees: bool) {
        self.phase = SyncPhase::Idle;
        self.may_write = true;
        if agrees {
            self.resync_backoff.reset();
            self.is_different = false;
        }
        if self.has_changed_in_flight {
            // Something changed while the catalog was being read: either the set of servers, or the agent token. The
            // result of that read may be outdated, so compare again.
            self.schedule_resync(now, random);
        }
        self.full_at =
            now + self.interval + random_duration_up_to(self.interval * jitter_multiplier(self.cluster_size), random);
    }

    pub(super) fn start_write_batch(&mut self, covered: Vec<Vec<RecordToSync>>) -> SyncId {
        self.last_id += 1;
        self.has_changed_in_flight = false;
        self.phase = SyncPhase::Writing { id: self.last_id, covered };
        self.last_id
    }

    /// Ends the batch of catalog writes with this `id`. Returns one list for each command in the batch, with the
    /// records that the command covers. Returns `None` if `id` is not the batch in flight.
    pub(super) fn finish_write_batch(&mut self, id: SyncId) -> Option<Vec<Vec<RecordToSync>>> {
        match std::mem::replace(&mut self.phase, SyncPhase::Idle) {
            SyncPhase::Writing { id: current, covered } if current == id => Some(covered),
            other => {
                self.phase = other;
                None
            }
        }
    }

    /// Records a failed read or write of the catalog. Nothing more is written before the next full sync.
    pub(super) fn record_sync_failure(&mut self, now: Instant, random: u64) {
        self.phase = SyncPhase::Idle;
        self.may_write = false;
        let retry =
            SYNC_RETRY_DELAY + random_duration_up_to(SYNC_RETRY_DELAY * jitter_multiplier(self.cluster_size), random);
        let wait = if std::mem::take(&mut self.has_changed_in_flight) {
            self.delay_after_server_change(random)
        } else if self.is_different {
            // The catalog is known to be out of sync, so retry sooner than usual. The failure may have been brief, as
            // when newly started servers have no leader yet.
            self.next_resync_delay(random).min(retry)
        } else {
            retry
        };
        self.full_at = now + wait;
    }

    /// Schedules an early full sync because the servers changed.
    pub(super) fn on_servers_changed(&mut self, now: Instant, random: u64) {
        self.has_changed_in_flight = !matches!(self.phase, SyncPhase::Idle);
        self.full_at = self.full_at.min(now + self.delay_after_server_change(random));
    }

    /// Schedules an early full sync because the catalog was changed externally, or because the servers are new and lack
    /// this node's records.
    pub(super) fn on_catalog_drift(&mut self, now: Instant, random: u64) {
        self.is_different = true;
        // A write that is in flight now may fail only because it reached the catalog before this change. Remember the
        // change, so that such a write is retried sooner than usual.
        self.has_changed_in_flight |= matches!(self.phase, SyncPhase::Writing { .. });
        // Do not rely on a write in flight to trigger another comparison. If the write changes nothing in the catalog,
        // no further notification arrives. So always schedule a full sync here.
        self.schedule_resync(now, random);
    }

    fn schedule_resync(&mut self, now: Instant, random: u64) {
        if self.resync_at.is_none() {
            self.resync_at = Some(now + self.next_resync_delay(random));
        }
    }

    /// Returns the delay before the next attempt to resync the catalog. The delay doubles with each call, and is reset
    /// once the catalog is in sync.
    fn next_resync_delay(&mut self, random: u64) -> Duration {
        self.resync_backoff.next_delay()
            + random_duration_up_to(RESYNC_JITTER * jitter_multiplier(self.cluster_size), random)
    }

    /// Returns the random delay between a server change and the next full sync. The delay prevents the agents of a
    /// large cluster from all syncing at once.
    fn delay_after_server_change(&self, random: u64) -> Duration {
        random_duration_up_to(JITTER_AFTER_SERVER_CHANGE * (jitter_multiplier(self.cluster_size) - 1), random)
    }

    pub(super) fn deadline(&self) -> Option<(Instant, &'static str)> {
        match self.phase {
            SyncPhase::Idle => Some((self.next_full_sync_time(), "waiting for the next full catalog sync")),
            SyncPhase::Reading | SyncPhase::Writing { .. } => None,
        }
    }
}

/// Scales `span` by `random` as a fraction of the `u64` range, giving a duration from zero up to `span`.
pub(super) fn random_duration_up_to(span: Duration, random: u64) -> Duration {
    let nanos = u128::from(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX));
    let share = (u128::from(random) * nanos) >> 64;
    Duration::from_nanos(u64::try_from(share).expect("a fraction of a u64 fits in a u64"))
}

/// Returns the jitter multiplier: 1, plus 1 for each doubling of the cluster beyond `SMALL_CLUSTER_MEMBERS_MAX`.
fn jitter_multiplier(members: usize) -> u32 {
    members.max(1).div_ceil(SMALL_CLUSTER_MEMBERS_MAX).next_power_of_two().trailing_zeros() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_the_server_list_triggers_an_immediate_sync_only_in_a_small_cluster() {
        let wait = |members| {
            let mut cadence = SyncSchedule::new(Duration::from_secs(60));
            cadence.set_cluster_size(members);
            cadence.start_catalog_read();
            cadence.finish_catalog_comparison(Instant::START, 0, true);
            cadence.on_servers_changed(Instant::START, u64::MAX);
            cadence.deadline().map(|(at, _)| at.since_start().as_secs_f64().round())
        };
        assert_eq!([1, 128, 129, 5000].map(wait), [Some(0.0), Some(0.0), Some(3.0), Some(18.0)]);
    }

    #[test]
    fn the_sync_jitter_grows_with_every_doubling_of_the_cluster() {
        for (members, expected) in [(0, 1), (1, 1), (128, 1), (129, 2), (256, 2), (257, 3), (512, 3), (5000, 7)] {
            assert_eq!(jitter_multiplier(members), expected, "{members} members");
        }
    }
}
