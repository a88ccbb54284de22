//! Schedules anti-entropy syncs.
//!
//! The intervals match Consul's. A full sync runs every minute, plus jitter that grows with the cluster; 15 to 30
//! seconds after a failure; and soon after the servers change. Local changes are sent immediately, one batch at a time,
//! except before the first full sync and during backoff. An external catalog change triggers a full sync within
//! seconds. That delay grows with each repetition, so two agents that claim the same records cannot overload the
//! servers.

use std::time::Duration;

use super::anti_entropy::SyncedRecords;
use super::input::SyncId;
use crate::Instant;

/// How long to wait after a failure, before the random part of up to the same.
const RETRY: Duration = Duration::from_secs(15);

/// The longest wait after servers changed, for each doubling beyond [`SMALL_CLUSTER`] members. Fewer may come at once.
const SERVERS_CHANGED: Duration = Duration::from_secs(3);

/// The least time before a catalog that was found to differ is compared.
const DIFFERS: Duration = Duration::from_secs(1);

/// The random part of that time, in a cluster of up to [`SMALL_CLUSTER`] members.
const DIFFERS_SPREAD: Duration = Duration::from_secs(2);

/// Up to this many members the random part is one interval; it doubles its share with every doubling of the cluster.
const SMALL_CLUSTER: usize = 128;

#[derive(Debug)]
enum Phase {
    Idle,
    Reading,
    Writing { id: SyncId, covered: Vec<Vec<SyncedRecords>> },
}

/// What to do next about the catalog.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SyncAction {
    /// Nothing, or wait for what is in flight.
    Rest,
    /// Compare with the catalog.
    Compare,
    /// Write what is pending.
    Write,
}

/// The rhythm of syncing.
#[derive(Debug)]
pub(super) struct Cadence {
    interval: Duration,
    cluster_size: usize,
    phase: Phase,
    full_at: Instant,
    /// When to compare because the catalog was seen to differ.
    recheck_at: Option<Instant>,
    /// How long to hold back when it is seen to differ again.
    recheck_wait: Duration,
    /// The catalog was seen to differ, and has not been found to agree since.
    is_different: bool,
    may_write: bool,
    /// Servers changed while something was in flight: if that fails, the reason may be gone already.
    is_hopeful: bool,
    last_id: SyncId,
}

impl Cadence {
    /// Compares for the first time at once.
    pub(super) fn new(interval: Duration) -> Self {
        Cadence {
            interval,
            cluster_size: 1,
            phase: Phase::Idle,
            full_at: Instant::START,
            recheck_at: None,
            recheck_wait: DIFFERS,
            is_different: false,
            may_write: false,
            is_hopeful: false,
            last_id: 0,
        }
    }

    pub(super) fn set_cluster_size(&mut self, members: usize) {
        self.cluster_size = members;
    }

    /// What is to be done now; `pending` says whether there is anything to write.
    pub(super) fn turn(&self, now: Instant, pending: bool) -> SyncAction {
        match self.phase {
            Phase::Reading | Phase::Writing { .. } => SyncAction::Rest,
            Phase::Idle if now >= self.compare_at() => SyncAction::Compare,
            Phase::Idle if pending && self.may_write => SyncAction::Write,
            Phase::Idle => SyncAction::Rest,
        }
    }

    fn compare_at(&self) -> Instant {
        self.recheck_at.map_or(self.full_at, |at| at.min(self.full_at))
    }

    pub(super) fn reading(&mut self) {
        self.phase = Phase::Reading;
        self.recheck_at = None;
        self.is_hopeful = false;
    }

    /// The catalog was read, and was as it should be when it `agrees`.
    pub(super) fn compared(&mut self, now: Instant, random: u64, agrees: bool) {
        self.phase = Phase::Idle;
        self.may_write = true;
        if agrees {
            self.recheck_wait = DIFFERS;
            self.is_different = false;
        }
        self.full_at = now + self.interval + part(self.interval * scale(self.cluster_size), random);
    }

    pub(super) fn writing(&mut self, covered: Vec<Vec<SyncedRecords>>) -> SyncId {
        self.last_id += 1;
        self.is_hopeful = false;
        self.phase = Phase::Writing { id: self.last_id, covered };
        self.last_id
    }

    /// A batch ended: what each of its commands covered, unless it is not the one in flight.
    pub(super) fn written(&mut self, id: SyncId) -> Option<Vec<Vec<SyncedRecords>>> {
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Writing { id: current, covered } if current == id => Some(covered),
            other => {
                self.phase = other;
                None
            }
        }
    }

    /// Reading or writing failed: nothing more before a new comparison.
    pub(super) fn failed(&mut self, now: Instant, random: u64) {
        self.phase = Phase::Idle;
        self.may_write = false;
        let retry = RETRY + part(RETRY * scale(self.cluster_size), random);
        let wait = if std::mem::take(&mut self.is_hopeful) {
            self.spread(random)
        } else if self.is_different {
            // Servers that begin anew have no leader yet.
            self.wait_before_recheck(random).min(retry)
        } else {
            retry
        };
        self.full_at = now + wait;
    }

    /// Servers changed: compares soon.
    pub(super) fn servers_changed(&mut self, now: Instant, random: u64) {
        self.is_hopeful = !matches!(self.phase, Phase::Idle);
        self.full_at = self.full_at.min(now + self.spread(random));
    }

    /// Others changed the catalog, or its servers are new and never had our records: compares soon.
    pub(super) fn differs(&mut self, now: Instant, random: u64) {
        self.is_different = true;
        if matches!(self.phase, Phase::Writing { .. }) {
            // What is written now shows in the catalog next; if it is refused, the reason may be gone already.
            self.is_hopeful = true;
        } else if self.recheck_at.is_none() {
            self.recheck_at = Some(now + self.wait_before_recheck(random));
        }
    }

    /// Twice as long each time, until the catalog agrees.
    fn wait_before_recheck(&mut self, random: u64) -> Duration {
        let wait = self.recheck_wait + part(DIFFERS_SPREAD * scale(self.cluster_size), random);
        self.recheck_wait = (self.recheck_wait * 2).min(self.interval.max(DIFFERS));
        wait
    }

    /// How long to hold back after servers changed, so that a large cluster does not come all at once.
    fn spread(&self, random: u64) -> Duration {
        part(SERVERS_CHANGED * (scale(self.cluster_size) - 1), random)
    }

    pub(super) fn deadline(&self) -> Option<(Instant, &'static str)> {
        match self.phase {
            Phase::Idle => Some((self.compare_at(), "waiting for the next full catalog sync")),
            Phase::Reading | Phase::Writing { .. } => None,
        }
    }
}

/// A time from zero up to `span`: the share of it that `random` is of the largest number.
pub(super) fn part(span: Duration, random: u64) -> Duration {
    let nanos = u128::from(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX));
    let share = (u128::from(random) * nanos) >> 64;
    Duration::from_nanos(u64::try_from(share).expect("a fraction of a u64 fits in a u64"))
}

/// One for small clusters, one more for each doubling beyond.
fn scale(members: usize) -> u32 {
    members.max(1).div_ceil(SMALL_CLUSTER).next_power_of_two().trailing_zeros() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_cluster_holds_back_when_servers_changed() {
        let wait = |members| {
            let mut cadence = Cadence::new(Duration::from_secs(60));
            cadence.set_cluster_size(members);
            cadence.reading();
            cadence.compared(Instant::START, 0, true);
            cadence.servers_changed(Instant::START, u64::MAX);
            cadence.deadline().map(|(at, _)| at.since_start().as_secs_f64().round())
        };
        assert_eq!([1, 128, 129, 5000].map(wait), [Some(0.0), Some(0.0), Some(3.0), Some(18.0)]);
    }

    #[test]
    fn the_spread_grows_with_every_doubling() {
        for (members, expected) in [(0, 1), (1, 1), (128, 1), (129, 2), (256, 2), (257, 3), (512, 3), (5000, 7)] {
            assert_eq!(scale(members), expected, "{members} members");
        }
    }
}
