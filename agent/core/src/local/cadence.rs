//! Schedules anti-entropy syncs.
//!
//! The intervals match Consul's. A full sync runs every minute, plus jitter that grows with the cluster size. A full
//! sync also runs 15 to 30 seconds after a failure, and soon after the servers change. Local changes are sent
//! immediately, one batch at a time, except before the first full sync and during backoff. An external catalog change
//! triggers a full sync after a delay of a few seconds. That delay grows with each further external change, so two
//! agents that claim the same records cannot overload the servers.

use std::time::Duration;

use super::anti_entropy::SyncedRecords;
use super::input::SyncId;
use crate::Instant;
use crate::backoff::Backoff;

/// The base delay before a failed sync is retried. It is also the unit of the retry's jitter.
const SYNC_RETRY_DELAY: Duration = Duration::from_secs(15);

/// The unit of the jitter that delays a full sync after the servers change. In a cluster of up to
/// [`SMALL_CLUSTER_MEMBERS_MAX`] members, there is no jitter and the sync starts immediately. Each doubling of the
/// cluster beyond that size adds one unit of jitter.
const SERVERS_CHANGED_JITTER: Duration = Duration::from_secs(3);

/// The minimum delay before a full sync after an external catalog change.
const RECHECK_DELAY_MIN: Duration = Duration::from_secs(1);

/// The jitter added to `RECHECK_DELAY_MIN` in a cluster of up to [`SMALL_CLUSTER_MEMBERS_MAX`] members.
const RECHECK_JITTER: Duration = Duration::from_secs(2);

/// The largest cluster size at which the sync jitter is one sync interval. Each doubling of the cluster beyond this
/// size adds another interval.
const SMALL_CLUSTER_MEMBERS_MAX: usize = 128;

#[derive(Debug)]
enum Phase {
    Idle,
    Reading,
    Writing { id: SyncId, covered: Vec<Vec<SyncedRecords>> },
}

/// The next sync action.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SyncAction {
    /// Do nothing, or wait for the request in flight.
    Rest,
    /// Compare with the catalog.
    Compare,
    /// Write the pending changes.
    Write,
}

/// The sync schedule.
#[derive(Debug)]
pub(super) struct SyncSchedule {
    interval: Duration,
    cluster_size: usize,
    phase: Phase,
    full_at: Instant,
    /// The time of the full sync triggered by an external catalog change.
    recheck_at: Option<Instant>,
    /// The backoff that delays the full sync after the next external catalog change.
    recheck: Backoff,
    /// Whether a change notification has shown that the catalog differs from the local state. The flag is cleared when
    /// a comparison finds the catalog in sync.
    is_different: bool,
    may_write: bool,
    /// Whether the servers or the catalog changed while a request was in flight. If the request fails, that change may
    /// already have removed the cause of the failure.
    is_hopeful: bool,
    last_id: SyncId,
}

impl SyncSchedule {
    /// Creates a schedule whose first full sync is due immediately.
    pub(super) fn new(interval: Duration) -> Self {
        SyncSchedule {
            interval,
            cluster_size: 1,
            phase: Phase::Idle,
            full_at: Instant::START,
            recheck_at: None,
            recheck: Backoff::new(RECHECK_DELAY_MIN, interval.max(RECHECK_DELAY_MIN)),
            is_different: false,
            may_write: false,
            is_hopeful: false,
            last_id: 0,
        }
    }

    pub(super) fn set_cluster_size(&mut self, members: usize) {
        self.cluster_size = members;
    }

    /// Returns the action that is due. `pending` is true if there are changes to write.
    pub(super) fn next_action(&self, now: Instant, pending: bool) -> SyncAction {
        match self.phase {
            Phase::Reading | Phase::Writing { .. } => SyncAction::Rest,
            Phase::Idle if now >= self.next_comparison_time() => SyncAction::Compare,
            Phase::Idle if pending && self.may_write => SyncAction::Write,
            Phase::Idle => SyncAction::Rest,
        }
    }

    fn next_comparison_time(&self) -> Instant {
        self.recheck_at.map_or(self.full_at, |at| at.min(self.full_at))
    }

    pub(super) fn start_read(&mut self) {
        self.phase = Phase::Reading;
        self.recheck_at = None;
        self.is_hopeful = false;
    }

    /// Records a completed comparison. `agrees` is true if the catalog was in sync.
    pub(super) fn finish_comparison(&mut self, now: Instant, random: u64, agrees: bool) {
        self.phase = Phase::Idle;
        self.may_write = true;
        if agrees {
            self.recheck.reset();
            self.is_different = false;
        }
        if self.is_hopeful {
            // The servers or the agent's token changed while the catalog was being read. Compare again, because the
            // result of that read may be outdated.
            self.schedule_recheck(now, random);
        }
        self.full_at =
            now + self.interval + random_fraction(self.interval * jitter_multiplier(self.cluster_size), random);
    }

    pub(super) fn start_write(&mut self, covered: Vec<Vec<SyncedRecords>>) -> SyncId {
        self.last_id += 1;
        self.is_hopeful = false;
        self.phase = Phase::Writing { id: self.last_id, covered };
        self.last_id
    }

    /// Completes a batch of writes and returns the records that each command covered; `None` if `id` is not the batch
    /// in flight.
    pub(super) fn finish_write(&mut self, id: SyncId) -> Option<Vec<Vec<SyncedRecords>>> {
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Writing { id: current, covered } if current == id => Some(covered),
            other => {
                self.phase = other;
                None
            }
        }
    }

    /// Records a failed read or write. Nothing more is written before the next comparison.
    pub(super) fn record_sync_failure(&mut self, now: Instant, random: u64) {
        self.phase = Phase::Idle;
        self.may_write = false;
        let retry = SYNC_RETRY_DELAY + random_fraction(SYNC_RETRY_DELAY * jitter_multiplier(self.cluster_size), random);
        let wait = if std::mem::take(&mut self.is_hopeful) {
            self.servers_changed_jitter(random)
        } else if self.is_different {
            // The catalog is known to be out of sync. Retry sooner than usual, because the sync may have failed when
            // newly started servers did not have a leader yet.
            self.next_recheck_delay(random).min(retry)
        } else {
            retry
        };
        self.full_at = now + wait;
    }

    /// Schedules an early comparison because the servers changed.
    pub(super) fn on_servers_changed(&mut self, now: Instant, random: u64) {
        self.is_hopeful = !matches!(self.phase, Phase::Idle);
        self.full_at = self.full_at.min(now + self.servers_changed_jitter(random));
    }

    /// Schedules an early comparison because the catalog was changed externally, or because the servers are new and
    /// lack this node's records.
    pub(super) fn on_catalog_drift(&mut self, now: Instant, random: u64) {
        self.is_different = true;
        // If a write is in flight, remember that the catalog changed. If the servers reject the write, an early retry
        // may succeed, because the catalog change may have removed the cause of the rejection.
        self.is_hopeful |= matches!(self.phase, Phase::Writing { .. });
        // Schedule a comparison even if a write is in flight. If that write leaves the catalog unchanged, no further
        // change notification arrives to trigger the comparison.
        self.schedule_recheck(now, random);
    }

    fn schedule_recheck(&mut self, now: Instant, random: u64) {
        if self.recheck_at.is_none() {
            self.recheck_at = Some(now + self.next_recheck_delay(random));
        }
    }

    /// Returns the delay before the next early comparison. The delay doubles with each call until the catalog is in
    /// sync.
    fn next_recheck_delay(&mut self, random: u64) -> Duration {
        self.recheck.next_delay() + random_fraction(RECHECK_JITTER * jitter_multiplier(self.cluster_size), random)
    }

    /// Returns the random delay between a server change and the next full sync. The delay prevents the agents of a
    /// large cluster from all syncing at once.
    fn servers_changed_jitter(&self, random: u64) -> Duration {
        random_fraction(SERVERS_CHANGED_JITTER * (jitter_multiplier(self.cluster_size) - 1), random)
    }

    pub(super) fn deadline(&self) -> Option<(Instant, &'static str)> {
        match self.phase {
            Phase::Idle => Some((self.next_comparison_time(), "waiting for the next full catalog sync")),
            Phase::Reading | Phase::Writing { .. } => None,
        }
    }
}

/// Scales `span` by `random` as a fraction of the `u64` range, giving a duration from zero up to `span`.
pub(super) fn random_fraction(span: Duration, random: u64) -> Duration {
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
    fn a_server_change_triggers_an_immediate_sync_unless_the_cluster_is_large() {
        let wait = |members| {
            let mut cadence = SyncSchedule::new(Duration::from_secs(60));
            cadence.set_cluster_size(members);
            cadence.start_read();
            cadence.finish_comparison(Instant::START, 0, true);
            cadence.on_servers_changed(Instant::START, u64::MAX);
            cadence.deadline().map(|(at, _)| at.since_start().as_secs_f64().round())
        };
        assert_eq!([1, 128, 129, 5000].map(wait), [Some(0.0), Some(0.0), Some(3.0), Some(18.0)]);
    }

    #[test]
    fn the_jitter_grows_with_every_doubling_of_the_cluster() {
        for (members, expected) in [(0, 1), (1, 1), (128, 1), (129, 2), (256, 2), (257, 3), (512, 3), (5000, 7)] {
            assert_eq!(jitter_multiplier(members), expected, "{members} members");
        }
    }
}
