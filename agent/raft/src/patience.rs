//! How long a server waits for the others: the configured timing, extended by the [measured delay](crate::delays).
//!
//! On a fast network with fast disks, nothing is added. Patience decides only when a server gives up. It never extends
//! the lease of reads ([`crate::lease`]).
//!
//! This module contains only the rules; [`crate::election`] applies them.

use std::time::Duration;

use tokio::time::Instant;

use crate::RaftTiming;

/// A longer write of a vote is a stall, which says nothing about the disks of the other servers.
const VOTE_WRITE_TIME_MAX: Duration = Duration::from_secs(5);

/// The limit of the factor by which failed elections extend the next one.
const FAILED_ELECTIONS_MAX: u32 = 4;

/// This server's writes of its vote. Each step of an election waits for such a write, here or at another server.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct VoteWrites {
    pub is_pending: bool,
    /// When the latest write ended, and how long it took.
    pub latest: Option<(Instant, Duration)>,
    /// The number of votes since an election last had a winner.
    pub undecided: u32,
}

/// What a server knows about the leader and the current election.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    pub timing: RaftTiming,
    pub slack: Duration,
    /// Whether the leader gets none of the slack, because it is far slower than the other voters.
    pub is_leader_an_outlier: bool,
    /// Until when a transfer from the leader explains its silence.
    pub excused_until: Option<Instant>,
    /// The last contact with a leader.
    pub heard: Option<Instant>,
    pub votes: VoteWrites,
}

impl Patience {
    /// The time until which the leader may just be slow.
    fn leader_deadline(&self) -> Option<Instant> {
        let slack = if self.is_leader_an_outlier { Duration::ZERO } else { self.slack };
        self.heard.map(|at| at + slack).max(self.excused_until).map(|at| at + self.timing.election_max)
    }

    /// The time until which the election in which this server has voted may still find a winner.
    pub fn election_deadline(&self, now: Instant) -> Option<Instant> {
        if self.votes.is_pending {
            return Some(now + self.timing.heartbeat);
        }
        let (ended, took) = self.votes.latest.filter(|_| self.votes.undecided > 0)?;
        let wait = (self.timing.election_min + self.slack) * self.votes.undecided.min(FAILED_ELECTIONS_MAX);
        Some(ended + took.min(VOTE_WRITE_TIME_MAX) * 3 / 2 + wait)
    }

    /// The time that slow links and disks add to an election or to a change of the membership.
    pub fn allowance(&self) -> Duration {
        2 * (self.slack + self.votes.latest.map_or(Duration::ZERO, |(_, took)| took.min(VOTE_WRITE_TIME_MAX)))
    }

    /// Whether this server agrees to a new election.
    pub fn is_exhausted(&self, now: Instant) -> bool {
        self.leader_deadline().max(self.election_deadline(now)) <= Some(now)
    }

    /// When this server asks for an election itself. `random` keeps the servers from asking at the same time.
    pub fn campaign_time(&self, now: Instant, not_before: Instant, random: u64) -> Instant {
        let RaftTiming { election_min, election_max, heartbeat: _ } = self.timing;
        let earliest = self.leader_deadline().map(|at| at + election_min).max(self.election_deadline(now));
        let spread = election_max.saturating_sub(election_min) / 2 + self.slack / 4;
        earliest.map_or(not_before, |at| at.max(not_before)) + spread.mul_f64((random % 1_000) as f64 / 1_000.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn campaign_after(slack: Duration, vote_write: Duration, undecided: u32) -> [u128; 2] {
        let now = Instant::now();
        let votes = VoteWrites { is_pending: false, latest: Some((now, vote_write)), undecided };
        let patience = Patience {
            timing: RaftTiming::default(),
            slack,
            is_leader_an_outlier: false,
            excused_until: None,
            heard: (undecided == 0).then_some(now),
            votes,
        };
        [0, 999].map(|random| (patience.campaign_time(now, now, random) - now).as_millis())
    }

    #[test]
    fn patience_grows_only_with_delay_slow_votes_and_failed_elections() {
        assert_eq!(campaign_after(Duration::ZERO, 1_000 * MS, 0), [900, 1_049]);
        assert_eq!(campaign_after(2_000 * MS, Duration::ZERO, 0), [2_900, 3_549]);
        assert_eq!(campaign_after(Duration::ZERO, 1_000 * MS, 1), [1_800, 1_949]);
        assert_eq!(
            [1, 2, 99].map(|failed| campaign_after(Duration::ZERO, Duration::ZERO, failed)[0]),
            [300, 600, 1_200]
        );
    }
}
