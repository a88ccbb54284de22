//! Brings a server back to full service after a power cut, a repair or the loss of its disk.
//!
//! This module owns the stored [`DurableRoleState`] and lifts the voting restrictions of [`crate::abstention`]. The
//! catch-up task sleeps while there are no restrictions and the membership does not change.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_core::store::Readiness;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep};

use crate::abstention::Abstention;
use crate::consensus::{Inner, ReadMode};
use crate::disk::{DurableRoleState, Integrity, Op, write_durably};
use crate::types::{LogId, TypeConfig, Vote, cluster_id_of};
use crate::wire::Rpc;

/// How often a server logs that it is still abstaining from elections.
const ABSTENTION_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Whether a pre-vote request is a probe, which only asks for the receiver's last log entry. A probe uses term 0, which
/// no election uses, so a probe does not change the receiver's state.
pub(crate) fn is_last_log_probe(request: &VoteRequest<TypeConfig>) -> bool {
    request.vote.leader_id.term == 0
}

/// Runs the catch-up task until Raft stops.
pub(crate) async fn run(weak: Weak<Inner>) {
    let watches = weak.upgrade().map(|inner| (inner.raft.server_metrics(), inner.leader_hint.subscribe()));
    let Some((mut metrics, mut hint)) = watches else { return };
    let mut report_at = Instant::now() + ABSTENTION_REPORT_INTERVAL;
    while let Some(inner) = weak.upgrade() {
        drop(metrics.borrow_and_update());
        // Return without logging, because a damaged disk also stops Raft, and Raft reports the error.
        if inner.reject_if_stopped().is_err() || inner.advance_catch_up().await.is_err() {
            return;
        }
        let DurableRoleState { integrity, required_index, .. } = inner.abstention().standing;
        let abstains = integrity != Integrity::Intact || required_index > 0;
        if !abstains {
            report_at = Instant::now() + ABSTENTION_REPORT_INTERVAL;
        } else if Instant::now() >= report_at {
            report_at = Instant::now() + ABSTENTION_REPORT_INTERVAL;
            tracing::warn!(
                "this server may have lost Raft log entries and is waiting to fetch them from a leader. If no \
                 leader is elected, stop all servers and run `lictor operator raft verify` on each server"
            );
        }
        let is_pending = abstains || !inner.store.is_ready();
        let retry = inner.timing.heartbeat;
        drop(inner);
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            Ok(()) = hint.changed() => {}
            () = sleep(retry), if is_pending => {}
        }
    }
}

impl Inner {
    pub(crate) fn abstention(&self) -> MutexGuard<'_, Abstention> {
        self.abstention.lock()
    }

    /// Stores a change to the role state, ordered after all log writes submitted so far. The change takes effect in
    /// memory only once it is stored.
    async fn update_role_state(&self, change: impl FnOnce(&mut DurableRoleState)) -> io::Result<()> {
        let _one_at_a_time = self.storing.lock().await;
        let before = self.abstention().standing;
        let mut standing = before;
        change(&mut standing);
        if standing != before {
            write_durably(&*self.disk, Op::Standing(standing)).await?;
            self.abstention().standing = standing;
        }
        Ok(())
    }

    /// Stores the last log index of the first leader that contacts this server, if this server started with an empty
    /// disk. The index is stored before this server accepts any entry.
    pub(crate) async fn record_first_leader_index(self: &Arc<Self>, known: Option<LogId>) -> io::Result<()> {
        self.store.advance_readiness(Readiness::Behind);
        if !self.abstention().awaits_leader {
            return Ok(());
        }
        let inner = Arc::clone(self);
        // Store the index in a separate task, because the leader's request may time out before a slow disk finishes the
        // write.
        let stored = tokio::spawn(async move {
            let require = |standing: &mut DurableRoleState| {
                if standing.required_index == 0 {
                    standing.required_index = known.map_or(0, |id| id.index);
                }
            };
            inner.update_role_state(require).await?;
            inner.abstention().awaits_leader = false;
            inner.update_candidacy();
            Ok(())
        });
        stored.await.map_err(io::Error::other)?
    }

    pub(crate) fn may_campaign(&self) -> bool {
        let own = self.log.newest_log_id();
        self.disk_fault().is_none() && Abstention { awaits_leader: false, ..*self.abstention() }.may_vote(own, own)
    }

    pub(crate) fn update_candidacy(&self) {
        self.raft.runtime_config().elect(self.may_campaign());
    }

    async fn advance_catch_up(&self) -> io::Result<()> {
        let Abstention { standing, is_matched, .. } = *self.abstention();
        let is_leader = self.raft.server_metrics().borrow_watched().current_leader == Some(self.raft_id);
        // Stop waiting for a leader if this server is the leader. No leader ever contacts the server that formed the
        // cluster, and a leader already has every committed entry.
        self.abstention().awaits_leader &= !is_leader;
        if standing.integrity == Integrity::Intact && !self.abstention().is_incomplete(self.log.newest_log_id()) {
            if !self.store.is_ready() {
                self.catch_up(ReadMode::Lease).await;
            }
        } else if (is_matched || is_leader) && self.catch_up(ReadMode::Quorum).await == Some(Ok(())) {
            // Clear the required index too. It may refer to an uncommitted entry that later leaders do not have.
            self.update_role_state(|standing| (standing.integrity, standing.required_index) = (Integrity::Intact, 0))
                .await?;
            if standing.integrity != Integrity::Intact {
                tracing::info!("this server has caught up with the cluster and can vote in Raft elections again");
            }
        } else if standing.integrity == Integrity::TornTail
            && let Some(newest) = self.probe_voters_last_log().await
        {
            self.abstention().newest_elsewhere = Some(newest);
        }
        self.record_membership().await?;
        self.update_candidacy();
        Ok(())
    }

    /// Stores the membership information that a repair needs. Does nothing if the log is incomplete, because the
    /// membership in such a log is outdated.
    async fn record_membership(&self) -> io::Result<()> {
        self.update_role_state(|standing| {
            let stored = self.membership();
            if stored.nodes().next().is_some() && !self.abstention().is_incomplete(self.log.newest_log_id()) {
                standing.required_index = 0;
                standing.cluster = cluster_id_of(stored.membership());
                standing.has_other_voters = Some(stored.voter_ids().any(|id| id != self.raft_id));
            }
        })
        .await
    }

    /// The newest entry among the other voters, if all of them respond.
    async fn probe_voters_last_log(&self) -> Option<Option<LogId>> {
        let stored = self.membership();
        let probe = VoteRequest::<TypeConfig>::new(Vote::new(0, self.raft_id), None);
        let mut newest = None;
        for id in stored.voter_ids().filter(|id| *id != self.raft_id) {
            let server = self.server(stored.membership(), id)?;
            let response: VoteResponse<TypeConfig> =
                self.call((id, &server), Rpc::PreVote, &probe, self.timing.election_min).await.ok()?;
            newest = newest.max(response.last_log_id);
        }
        Some(newest)
    }
}
