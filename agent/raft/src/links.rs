//! Measurements of the links to the other servers: round-trip times, and replication that does not advance.
//!
//! `network` and `serve` record them. They extend the timeouts ([`crate::patience`]), and tell autopilot why a server is
//! unhealthy.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use agent_core::leader::autopilot::{LinkHealth, PendingReplication};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::RaftTiming;
use crate::patience::RoundTrip;
use crate::replication::AwaitedCommit;

/// Replication counts as failing after this many consecutive errors. One error may be a connection that was replaced.
const FAILURES_THRESHOLD: u32 = 2;

pub(crate) struct Links {
    timing: RaftTiming,
    /// Whether this server sends nothing as the leader; see [`crate::election`].
    pub is_muted: AtomicBool,
    pub awaited_commit: AwaitedCommit,
    state: Mutex<Measurements>,
}

#[derive(Default)]
struct Measurements {
    round_trip: RoundTrip,
    /// The term and the arrival time of the latest heartbeat.
    heartbeat: Option<(u64, Instant)>,
    /// The term to which `followers` belongs.
    term: u64,
    followers: BTreeMap<u64, FollowerLink>,
}

#[derive(Default)]
struct FollowerLink {
    round_trip: RoundTrip,
    /// Since when the follower has been sent data without storing any, and the size of that data.
    pending: Option<(Instant, u64)>,
    failures: u32,
    error: Option<String>,
}

/// The term of a leader, and the Raft ID of one of its followers.
pub(crate) type FollowerInTerm = (u64, u64);

impl Links {
    pub fn new(timing: RaftTiming) -> Links {
        Links {
            timing,
            is_muted: AtomicBool::new(false),
            awaited_commit: AwaitedCommit::default(),
            state: Mutex::default(),
        }
    }

    /// The time to add to a timeout that was chosen for a fast network.
    pub fn slack(&self) -> Duration {
        self.state.lock().round_trip.slack()
    }

    /// The silence after which a leader or its quorum counts as lost. It is longer than two elections, which allows for
    /// a split vote.
    pub fn contact_timeout(&self) -> Duration {
        4 * self.timing.election_max + 2 * self.slack()
    }

    pub fn record_round_trip(&self, time: Duration) {
        self.state.lock().round_trip.record(time, self.timing);
    }

    /// Measures the round trip on a follower. A leader sends a heartbeat only after the response to the previous one, so
    /// a gap beyond the interval is a round trip.
    pub fn record_heartbeat_arrival(&self, term: u64) {
        let (now, mut state) = (Instant::now(), self.state.lock());
        if let Some((_, previous)) = state.heartbeat.replace((term, now)).filter(|(known, _)| *known == term) {
            let gap = Some(now.saturating_duration_since(previous)).filter(|gap| *gap > self.timing.heartbeat * 5 / 4);
            state.round_trip.record(gap.unwrap_or_default(), self.timing);
        }
    }

    pub fn record_heartbeat_response(&self, from: FollowerInTerm, time: Duration) {
        self.record_round_trip(time);
        self.update(from, |link| link.round_trip.record(time, self.timing));
    }

    /// Runs `transfer`, which sends `bytes` of entries or of a snapshot, and records its outcome.
    pub async fn track_transfer<T, E: ToString>(
        &self,
        to: FollowerInTerm,
        bytes: u64,
        transfer: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.update(to, |link| link.pending.get_or_insert_with(|| (Instant::now(), 0)).1 = bytes);
        let result = transfer.await;
        self.update(to, |link| match &result {
            Ok(_) => (link.pending, link.failures, link.error) = (None, 0, None),
            Err(error) => (link.failures, link.error) = (link.failures.saturating_add(1), Some(error.to_string())),
        });
        result
    }

    /// Whether transfers to a follower keep failing. One that has not failed makes progress, because the transport ends
    /// a silent call, and the follower rejects it if its disk hangs.
    pub fn is_failing(&self, follower: u64) -> bool {
        self.state.lock().followers.get(&follower).is_some_and(|link| link.failures >= FAILURES_THRESHOLD)
    }

    pub fn health(&self, follower: u64) -> LinkHealth {
        self.state.lock().followers.get(&follower).map_or_else(LinkHealth::default, |link| LinkHealth {
            round_trip: link.round_trip.0,
            slack: link.round_trip.slack(),
            pending: link.pending.map(|(since, bytes)| PendingReplication { waited: since.elapsed(), bytes }),
            error: link.error.clone(),
        })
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
