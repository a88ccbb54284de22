//! Measurements of the links to the other servers: round-trip times, leases, and replication that does not advance.
//!
//! `network` and `serve` record them. They extend the timeouts ([`crate::delays`]), and tell autopilot why a server is
//! unhealthy.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use agent_core::leader::autopilot::{LinkHealth, PendingReplication};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::RaftTiming;
use crate::delays::{Delays, RoundTrip};
use crate::replication::AwaitedCommit;
use crate::types::{Membership, Vote, is_quorum};

/// Replication counts as failing after this many consecutive errors. One error may be a connection that was replaced.
const FAILURES_THRESHOLD: u32 = 2;

/// How long after a transfer the leader's heartbeats may still be queued behind it: 16 KiB at 16 kbit/s.
const TRANSFER_QUEUE_TIME_MAX: Duration = Duration::from_secs(8);

pub(crate) struct Links {
    own_id: u64,
    timing: RaftTiming,
    /// Whether this server sends nothing as the leader; see [`crate::election`].
    pub is_muted: AtomicBool,
    pub awaited_commit: AwaitedCommit,
    state: Mutex<Measurements>,
}

#[derive(Default)]
struct Measurements {
    delays: Delays,
    /// The sender's vote and the arrival time of the latest heartbeat. `None` on the leader.
    heartbeat: Option<(Vote, Instant)>,
    /// When part of a large message from the leader last arrived.
    transfer_at: Option<Instant>,
    /// The term to which `followers` belongs.
    term: u64,
    followers: BTreeMap<u64, FollowerLink>,
}

impl Measurements {
    fn leader_round_trip(&self) -> RoundTrip {
        self.heartbeat.map(|(vote, _)| self.delays.to_server(vote.leader_id.voted_for)).unwrap_or_default()
    }
}

#[derive(Default)]
struct FollowerLink {
    /// Until when the follower votes for no other candidate.
    lease_until: Option<Instant>,
    /// Since when the follower has been sent data without storing any, and the size of that data.
    pending: Option<(Instant, u64)>,
    failures: u32,
    /// The time and the text of the latest of those failures.
    error: Option<(Instant, String)>,
}

/// The term of a leader, and the Raft ID of one of its followers.
pub(crate) type FollowerInTerm = (u64, u64);

impl Links {
    pub fn new(own_id: u64, timing: RaftTiming) -> Links {
        Links {
            own_id,
            timing,
            is_muted: AtomicBool::new(false),
            awaited_commit: AwaitedCommit::default(),
            state: Mutex::new(Measurements { delays: Delays::new(timing), ..Measurements::default() }),
        }
    }

    pub fn set_membership(&self, membership: &Membership) {
        self.state.lock().delays.set_voters(self.own_id, membership.voter_ids().collect());
    }

    /// The time to add to the timeouts of elections. No single other server can raise it.
    pub fn election_slack(&self) -> Duration {
        self.state.lock().delays.cluster().slack()
    }

    /// The time to add to a wait for the current leader, whose link may be slower than the quorum's.
    pub fn slack(&self) -> Duration {
        let state = self.state.lock();
        state.delays.cluster().max(state.leader_round_trip()).slack()
    }

    /// The silence after which a leader or its quorum counts as lost. It is longer than two elections, which allows for
    /// a split vote.
    pub fn contact_timeout(&self) -> Duration {
        4 * self.timing.election_max + 2 * self.slack()
    }

    /// The [`Links::contact_timeout`] for one server, which may be slower than the quorum.
    pub fn contact_timeout_of(&self, server: u64) -> Duration {
        4 * self.timing.election_max + 2 * self.slack_of(server)
    }

    pub fn slack_of(&self, server: u64) -> Duration {
        let state = self.state.lock();
        state.delays.cluster().max(state.delays.to_server(server)).slack()
    }

    /// See [`Delays::is_outlier`].
    pub fn is_leader_an_outlier(&self) -> bool {
        let state = self.state.lock();
        state.heartbeat.is_some_and(|(vote, _)| state.delays.is_outlier(vote.leader_id.voted_for))
    }

    pub fn record_transfer_from_leader(&self) {
        self.state.lock().transfer_at = Some(Instant::now());
    }

    /// Until when the leader's own data explains that its heartbeats are late. Any other leader would fill its links too.
    pub fn leader_excused_until(&self) -> Option<Instant> {
        let state = self.state.lock();
        Some(state.transfer_at? + state.leader_round_trip().slack().min(TRANSFER_QUEUE_TIME_MAX))
    }

    pub fn record_round_trip(&self, server: u64, time: Duration) {
        self.state.lock().delays.record(Instant::now(), server, time);
    }

    /// Measures the round trip on a follower. A leader sends a heartbeat only after the response to the previous one, so
    /// a gap beyond the interval is a round trip.
    pub fn record_heartbeat_arrival(&self, vote: Vote) {
        let now = Instant::now();
        let mut state = self.state.lock();
        if let Some((_, previous)) = state.heartbeat.replace((vote, now)).filter(|(known, _)| *known == vote) {
            let gap = Some(now.saturating_duration_since(previous)).filter(|gap| *gap > self.timing.heartbeat * 5 / 4);
            state.delays.record(now, vote.leader_id.voted_for, gap.unwrap_or_default());
        }
    }

    pub fn record_own_response_time(&self, time: Duration) {
        self.state.lock().delays.record_own_response_time(time);
    }

    /// Forgets what this server has measured as a follower.
    pub fn record_own_leadership(&self) {
        let mut state = self.state.lock();
        state.heartbeat = None;
        state.delays.reset_own_response_time();
    }

    pub fn record_lease(&self, from: FollowerInTerm, until: Instant) {
        self.update(from, |link| link.lease_until = link.lease_until.max(Some(until)));
    }

    /// Whether a quorum has stated leases for the leader of `term` that have not ended.
    pub fn has_stated_lease(&self, term: u64, membership: &Membership) -> bool {
        let now = Instant::now();
        let state = self.state.lock();
        let has_granted = |id| state.followers.get(&id).is_some_and(|link| link.lease_until > Some(now));
        state.term == term && is_quorum(membership, |id| id == self.own_id || has_granted(id))
    }

    /// Runs `transfer`, which sends some of `bytes` of entries or of a snapshot, and records its outcome.
    pub async fn track_transfer<T, E: ToString>(
        &self,
        to: FollowerInTerm,
        bytes: u64,
        transfer: impl Future<Output = Result<T, E>>,
        is_complete: impl FnOnce(&T) -> bool,
    ) -> Result<T, E> {
        self.update(to, |link| link.pending.get_or_insert_with(|| (Instant::now(), 0)).1 = bytes);
        let result = transfer.await;
        self.update(to, |link| match &result {
            Ok(response) => {
                (link.failures, link.error) = (0, None);
                link.pending.take_if(|_| is_complete(response));
            }
            Err(error) => {
                link.failures = link.failures.saturating_add(1);
                link.error = Some((Instant::now(), error.to_string()));
            }
        });
        result
    }

    /// Whether transfers to a follower keep failing. One that has not failed makes progress, because the transport ends
    /// a silent call, and the follower rejects it if its disk hangs.
    pub fn is_failing(&self, follower: u64) -> bool {
        self.state.lock().followers.get(&follower).is_some_and(|link| link.failures >= FAILURES_THRESHOLD)
    }

    /// Whether a follower has stored nothing for longer than the contact timeout, and its transfer is not merely slow:
    /// it has just failed, or has been silent for that long.
    pub fn is_stuck(&self, follower: u64, transfer_silence: Duration) -> bool {
        let timeout = self.contact_timeout_of(follower);
        self.state.lock().followers.get(&follower).is_some_and(|link| {
            link.pending.is_some_and(|(since, _)| since.elapsed() >= timeout)
                && (transfer_silence >= timeout || link.error.as_ref().is_some_and(|(at, _)| at.elapsed() < timeout))
        })
    }

    pub fn health(&self, follower: u64) -> LinkHealth {
        let state = self.state.lock();
        let round_trip = state.delays.to_server(follower);
        let link = state.followers.get(&follower);
        LinkHealth {
            round_trip: round_trip.0,
            slack: round_trip.slack(),
            pending: link
                .and_then(|link| link.pending)
                .map(|(since, bytes)| PendingReplication { waited: since.elapsed(), bytes }),
            error: link.and_then(|link| link.error.as_ref()).map(|(_, text)| text.clone()),
        }
    }

    fn update(&self, (term, follower): FollowerInTerm, change: impl FnOnce(&mut FollowerLink)) {
        let mut state = self.state.lock();
        if term > state.term {
            (state.term, state.followers) = (term, BTreeMap::new());
        }
        if term == state.term {
            change(state.followers.entry(follower).or_default());
        }
    }
}
