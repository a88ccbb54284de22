//! Measures the other voters while timeouts are extended, so that a server can tell one sick peer from a slow cluster.
//!
//! A probe is a pre-vote that nobody can grant, which every version answers. A fast cluster sends none.

use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteResponse;
use tokio::time::{Instant, sleep};

use crate::catch_up::probe_from;
use crate::consensus::Inner;
use crate::types::{TypeConfig, is_voter};
use crate::wire::Rpc;

/// Probes the voters until Raft stops. Starts over when the leader or the membership changes.
pub(crate) async fn run(weak: Weak<Inner>) {
    let Some(mut metrics) = weak.upgrade().map(|inner| inner.raft.server_metrics()) else { return };
    loop {
        drop(metrics.borrow_and_update());
        let Some(voters) = weak.upgrade().map(|inner| inner.voters_to_probe()) else { return };
        let probes = async {
            join_all(voters.into_iter().map(|voter| probe_repeatedly(&weak, voter))).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            () = probes => {}
        }
    }
}

async fn probe_repeatedly(weak: &Weak<Inner>, voter: u64) {
    while let Some(inner) = weak.upgrade() {
        let round_trip = if inner.links.slack() > inner.timing.heartbeat { inner.probe(voter).await } else { None };
        // A slow link gets fewer probes.
        let pause = inner.timing.election_min + round_trip.unwrap_or_default();
        drop(inner);
        sleep(pause).await;
    }
}

impl Inner {
    /// Tells `links` the membership, and returns the voters that heartbeats do not measure.
    fn voters_to_probe(&self) -> Vec<u64> {
        let stored = self.membership();
        self.links.set_membership(stored.membership());
        let leader = self.current_leader(&self.raft.server_metrics().borrow_watched());
        if leader == Some(self.raft_id) || !is_voter(stored.membership(), self.raft_id) {
            return Vec::new();
        }
        stored.membership().voter_ids().filter(|id| *id != self.raft_id && Some(*id) != leader).collect()
    }

    async fn probe(&self, voter: u64) -> Option<Duration> {
        let server = self.server(self.membership().membership(), voter)?;
        let sent = Instant::now();
        let request = probe_from(self.raft_id);
        self.send_rpc::<VoteResponse<TypeConfig>>((voter, &server), Rpc::PreVote, &request).await.ok()?;
        self.links.record_round_trip(voter, sent.elapsed());
        Some(sent.elapsed())
    }
}
