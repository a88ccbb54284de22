//! Brings a server back to full service after a power cut, a repair or the loss of its disk.
//!
//! Such a server may have lost log entries, so it must not vote; see [`crate::abstention`]. A background task checks
//! whether the server has caught up, and then lets it vote again. The task sleeps while voting is unrestricted and the
//! membership does not change.
//!
//! This module also owns the stored [`LogRecoveryState`].

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_core::store::StateReadiness;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteResponse;
use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep, timeout};

use crate::abstention::VotingRestrictions;
use crate::consensus::{Inner, ReadMode};
use crate::disk::{LogIntegrity, LogRecoveryState, Op, write_durably};
use crate::runtime::spawn;
use crate::types::{LogId, TypeConfig, Vote, cluster_id_of};
use crate::wire::{Rpc, VoteMessage};

/// How often a server logs that it still cannot vote in elections.
const CANNOT_VOTE_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Whether a pre-vote request is a probe, which only asks for the receiver's last log entry. A probe uses term 0, which
/// no election uses, so a probe does not change the receiver's state.
pub(crate) fn is_probe_for_last_entry(request: &VoteMessage) -> bool {
    request.vote.leader_id.term == 0
}

/// The request that [`is_probe_for_last_entry`] recognizes.
pub(crate) fn probe_from(sender: u64) -> VoteMessage {
    VoteMessage { vote: Vote::new(0, sender), last_log_id: None, is_transfer: false }
}

/// Runs the catch-up task until Raft stops.
pub(crate) async fn run(weak: Weak<Inner>) {
    let watches = weak.upgrade().map(|inner| (inner.raft.server_metrics(), inner.leader_hint.subscribe()));
    let Some((mut metrics, mut hint)) = watches else { return };
    let mut report_at = Instant::now() + CANNOT_VOTE_WARNING_INTERVAL;
    while let Some(inner) = weak.upgrade() {
        drop(metrics.borrow_and_update());
        // Return without logging. If `advance_catch_up` fails because the disk is damaged, Raft stops too and reports
        // that error.
        if inner.reject_if_stopped().is_err() || inner.advance_catch_up().await.is_err() {
            return;
        }
        let LogRecoveryState { integrity, required_index, .. } = inner.voting_restrictions().recovery_state;
        let abstains = integrity != LogIntegrity::Intact || required_index > 0;
        if !abstains {
            report_at = Instant::now() + CANNOT_VOTE_WARNING_INTERVAL;
        } else if Instant::now() >= report_at {
            report_at = Instant::now() + CANNOT_VOTE_WARNING_INTERVAL;
            tracing::warn!(
                "this server may have lost Raft log entries and is waiting to fetch them from a leader. If no \
                 leader is elected, stop all servers and run `lictor operator raft verify` on each server"
            );
        }
        let is_pending = abstains || !inner.store.is_ready_for_stale_reads();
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
    pub(crate) fn voting_restrictions(&self) -> MutexGuard<'_, VotingRestrictions> {
        self.voting_restrictions.lock()
    }

    /// Changes the `LogRecoveryState` on disk, and then in memory. The disk write is ordered after all log writes
    /// submitted so far.
    async fn update_recovery_state(&self, change: impl FnOnce(&mut LogRecoveryState)) -> io::Result<()> {
        let _one_at_a_time = self.storing.lock().await;
        let before = self.voting_restrictions().recovery_state;
        let mut recovery_state = before;
        change(&mut recovery_state);
        if recovery_state != before {
            write_durably(&*self.disk, Op::RecoveryState(recovery_state)).await?;
            self.voting_restrictions().recovery_state = recovery_state;
        }
        Ok(())
    }

    /// Records how far a server that started with an empty disk must catch up before it may vote.
    ///
    /// This is called for the messages that leaders send. `known` is a log position that the sending leader is known to
    /// have. Only the first message counts: its index is stored as `required_index` before this server accepts any
    /// entry.
    pub(crate) async fn record_catch_up_target(self: &Arc<Self>, known: Option<LogId>) -> io::Result<()> {
        self.store.advance_readiness(StateReadiness::Behind);
        if !self.voting_restrictions().awaits_leader {
            return Ok(());
        }
        let inner = Arc::clone(self);
        // Store the index in a separate task, because the leader's request may time out before a slow disk finishes the
        // write.
        let stored = spawn(async move {
            let require = |recovery_state: &mut LogRecoveryState| {
                if recovery_state.required_index == 0 {
                    recovery_state.required_index = known.map_or(0, |id| id.index);
                }
            };
            inner.update_recovery_state(require).await?;
            inner.voting_restrictions().awaits_leader = false;
            inner.update_election_eligibility();
            Ok(())
        });
        stored.await.map_err(io::Error::other)?
    }

    pub(crate) fn may_campaign(&self) -> bool {
        let own = self.log.newest_log_id();
        self.disk_fault().is_none()
            && VotingRestrictions { awaits_leader: false, ..*self.voting_restrictions() }.may_vote(own, own)
    }

    pub(crate) fn update_election_eligibility(&self) {
        self.raft.runtime_config().elect(self.may_campaign());
    }

    async fn advance_catch_up(&self) -> io::Result<()> {
        let VotingRestrictions { recovery_state, has_accepted_append, .. } = *self.voting_restrictions();
        let is_leader = self.raft.server_metrics().borrow_watched().current_leader == Some(self.raft_id);
        // A leader need not wait for contact from another leader, because it already has every committed entry. The
        // server that formed the cluster would otherwise wait forever.
        self.voting_restrictions().awaits_leader &= !is_leader;
        if recovery_state.integrity == LogIntegrity::Intact
            && !self.voting_restrictions().is_log_incomplete(self.log.newest_log_id())
        {
            if !self.store.is_ready_for_stale_reads() {
                self.catch_up_with_leader(ReadMode::Lease).await;
            }
        } else if (has_accepted_append || is_leader)
            && self.catch_up_with_leader(ReadMode::Quorum).await == Some(Ok(()))
        {
            // The server has caught up, so mark its log as intact. Also clear `required_index`, because the log might
            // never reach it. That index came from the first leader that contacted this server, and may belong to an
            // uncommitted entry that later leaders do not have.
            self.update_recovery_state(|recovery_state| {
                (recovery_state.integrity, recovery_state.required_index) = (LogIntegrity::Intact, 0)
            })
            .await?;
            if recovery_state.integrity != LogIntegrity::Intact {
                tracing::info!("this server has caught up with the cluster and can vote in Raft elections again");
            }
        } else if recovery_state.integrity == LogIntegrity::TornTail
            && let Some(newest) = self.fetch_newest_log_id_from_voters().await
        {
            self.voting_restrictions().newest_elsewhere = Some(newest);
        }
        self.save_membership_for_recovery().await?;
        self.update_election_eligibility();
        Ok(())
    }

    /// Stores the cluster ID, and whether the cluster has other voters, outside the log. A repair needs this
    /// information if the log is ever damaged.
    ///
    /// The information is taken from the membership in the log. If this server has lost entries and has not caught up
    /// yet, that membership may be outdated, so nothing is updated.
    async fn save_membership_for_recovery(&self) -> io::Result<()> {
        self.update_recovery_state(|recovery_state| {
            let stored = self.membership();
            if stored.nodes().next().is_some()
                && !self.voting_restrictions().is_log_incomplete(self.log.newest_log_id())
            {
                recovery_state.required_index = 0;
                recovery_state.cluster = cluster_id_of(stored.membership());
                recovery_state.has_other_voters = Some(stored.voter_ids().any(|id| id != self.raft_id));
            }
        })
        .await
    }

    /// Asks each other voter for its last log ID, and returns the newest one. Returns `None` if any voter does not
    /// respond, and `Some(None)` if none of them has an entry.
    async fn fetch_newest_log_id_from_voters(&self) -> Option<Option<LogId>> {
        let stored = self.membership();
        let probe = probe_from(self.raft_id);
        let mut newest = None;
        for id in stored.voter_ids().filter(|id| *id != self.raft_id) {
            let server = self.server(stored.membership(), id)?;
            let response: VoteResponse<TypeConfig> = timeout(
                self.timing.election_max + self.links.slack_of(id),
                self.send_rpc((id, &server), Rpc::PreVote, &probe),
            )
            .await
            .ok()?
            .ok()?;
            newest = newest.max(response.last_log_id);
        }
        Some(newest)
    }
}
