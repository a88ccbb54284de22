//! Estimates how slow the cluster is, from the round trips to the other voters.
//!
//! The fastest quorum sets the pace, so one sick server cannot make the others patient with it. A follower measures the
//! leader by its heartbeats. If those are slow, it also probes the other voters, to learn whether they are as slow.
//!
//! This module contains only the rules; [`crate::links`] supplies the measurements.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::forwarding::timeouts::ROUND_TRIP_MAX;
use tokio::time::Instant;

use crate::RaftTiming;

/// TCP needs about this many round trips for a message that is lost twice in a row.
const ROUND_TRIPS_OF_SLACK: u32 = 6;

/// An estimate of this age says nothing about the next measurement.
const ESTIMATE_AGE_MAX: Duration = Duration::from_secs(60);

/// An estimate of the round-trip time that rises quickly and falls slowly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RoundTrip(pub Duration);

impl RoundTrip {
    /// Adds a measurement. A single one counts only up to a limit, because it may be an outage.
    fn record(&mut self, sample: Duration, timing: RaftTiming) {
        let sample = sample.min(2 * self.0 + timing.election_max);
        let estimate = if sample > self.0 { (3 * self.0 + sample) / 4 } else { (15 * self.0 + sample) / 16 };
        // Above the cap of the slack, an estimate only serves to compare servers.
        self.0 = estimate.min(2 * ROUND_TRIP_MAX);
    }

    /// The time to add to a timeout that was chosen for a fast network.
    pub fn slack(self) -> Duration {
        self.0.min(ROUND_TRIP_MAX) * ROUND_TRIPS_OF_SLACK
    }
}

/// What a server has measured.
#[derive(Debug, Default)]
pub(crate) struct Delays {
    timing: RaftTiming,
    /// The estimate for each server, and the time of its latest measurement.
    servers: BTreeMap<u64, (RoundTrip, Instant)>,
    other_voters: Vec<u64>,
    /// How many of `other_voters` a quorum needs.
    needed: usize,
    quorum: RoundTrip,
    /// The time that this server needs to answer a heartbeat. A slow disk adds to it, but not to a probe.
    own: RoundTrip,
}

impl Delays {
    pub fn new(timing: RaftTiming) -> Delays {
        Delays { timing, ..Delays::default() }
    }

    pub fn set_voters(&mut self, own_id: u64, voters: Vec<u64>) {
        self.needed = voters.len() / 2 + usize::from(!voters.contains(&own_id));
        self.other_voters = voters;
        self.other_voters.retain(|id| *id != own_id);
    }

    pub fn record(&mut self, now: Instant, server: u64, sample: Duration) {
        self.servers.retain(|_, (_, at)| now.saturating_duration_since(*at) < ESTIMATE_AGE_MAX);
        // Starting at zero would make a newly probed server look fast for a while.
        let (estimate, at) = self.servers.entry(server).or_insert((self.quorum.min(RoundTrip(sample)), now));
        estimate.record(sample, self.timing);
        *at = now;
        self.quorum = self.fastest_quorum(now).unwrap_or(self.quorum);
    }

    pub fn record_own_response_time(&mut self, sample: Duration) {
        self.own.record(sample, self.timing);
    }

    pub fn reset_own_response_time(&mut self) {
        self.own = RoundTrip::default();
    }

    /// The delay of the fastest quorum, or of this server if that is longer.
    pub fn cluster(&self) -> RoundTrip {
        self.quorum.max(self.own)
    }

    pub fn to_server(&self, server: u64) -> RoundTrip {
        self.servers.get(&server).map(|(estimate, _)| *estimate).unwrap_or_default()
    }

    /// Whether the leader's heartbeats are so much slower than the other voters that it deserves no slack at all. The
    /// slack for a slow quorum could otherwise cover a leader that is far slower still.
    pub fn is_outlier(&self, leader: u64) -> bool {
        self.to_server(leader).0 > 3 * self.quorum.0 + self.own.0 + self.timing.election_max
    }

    /// Counts only the voters that still respond. If they are too few for a quorum, all of them count.
    fn fastest_quorum(&self, now: Instant) -> Option<RoundTrip> {
        let responding = self.other_voters.iter().filter_map(|id| {
            let (estimate, at) = self.servers.get(id)?;
            (now <= *at + 2 * self.timing.election_max + estimate.slack()).then_some(*estimate)
        });
        let completes_quorum =
            |limit: &RoundTrip| responding.clone().filter(|estimate| estimate <= limit).count() >= self.needed;
        responding.clone().filter(completes_quorum).min().or_else(|| responding.clone().max())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Measures the other voters at once, and returns the cluster's delay at server 0.
    fn delay_ms(round_trips_ms: &[u32]) -> u128 {
        let mut delays = Delays::new(RaftTiming::default());
        let now = Instant::now();
        delays.set_voters(0, (0..=round_trips_ms.len() as u64).collect());
        for _ in 0..100 {
            (1..).zip(round_trips_ms).for_each(|(server, ms)| delays.record(now, server, *ms * MS));
        }
        (delays.cluster().slack() / ROUND_TRIPS_OF_SLACK + MS / 2).as_millis()
    }

    #[test]
    fn the_fastest_quorum_sets_the_delay_up_to_a_cap() {
        assert_eq!(delay_ms(&[8_000, 2]), 2);
        assert_eq!(delay_ms(&[900, 700]), 700);
        assert_eq!(delay_ms(&[3_000, 5, 3_000, 40]), 40);
        assert_eq!(delay_ms(&[60_000, 60_000]), 4_000);
    }

    #[test]
    fn a_slow_voter_counts_once_the_fast_one_is_gone() {
        let mut delays = Delays::new(RaftTiming::default());
        let now = Instant::now();
        delays.set_voters(0, vec![0, 1, 2]);
        delays.record(now, 1, MS);
        (0..20).for_each(|_| delays.record(now, 2, 2_000 * MS));
        assert!(delays.cluster().0 <= MS);

        delays.record(now + 2_000 * MS, 2, 2_000 * MS);

        assert!(delays.cluster().0 > 1_900 * MS);
    }

    #[test]
    fn the_estimate_follows_a_slow_link_and_forgets_an_outage() {
        let mut estimate = RoundTrip::default();
        let mut after = |count, sample| {
            (0..count).for_each(|_| estimate.record(sample, RaftTiming::default()));
            estimate.0
        };
        assert_eq!(after(1, 400_000 * MS), 150 * MS);
        assert!(after(50, MS) < 10 * MS);
        assert!(after(10, 2_000 * MS) > 1_500 * MS);
    }
}
