//! Proposes commands, at this server or at the leader.
//!
//! A write is acknowledged only after it is durable on a quorum and published on the leader.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_core::state::{ApplyResult, Command, Proposal, Reply};
use agent_core::store::StateReadiness;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal};
use openraft::impls::ProgressResponder;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::consensus::{
    Consensus, Inner, LeaderLocation, LeaderWaitBackoff, LeaderWaitTimeoutError, Server, WriteError,
    describe_fatal_error,
};
use crate::disk::BoxFuture;
use crate::network::TransportError;
use crate::term::LeaderTerm;
use crate::trace::{self, TraceId};
use crate::types::{ApplyResponse, SharedProposal, is_quorum, leader_of_term};
use crate::wire::{ForwardResponse, Rpc};

/// How often a pending proposal checks that it can still be committed. Without a leader or quorum, the proposal fails
/// earlier: see [`Inner::wait_for_leader_contact_loss`].
const COMMIT_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The result of one attempt to propose a write.
pub(crate) enum ProposalOutcome {
    Applied(u64, Reply),
    /// The proposal was rejected before it reached the log, so a retry cannot write it twice.
    NotProposed,
}

impl Consensus {
    /// Proposes `command` and waits until it is durable on a quorum and applied on the leader. A follower forwards the
    /// command to the leader, and the leader does not forward it any further.
    ///
    /// The command is retried only if it was certainly not proposed, so nothing is applied twice.
    ///
    /// The result's `changes` list is always empty, because the leader has already notified the watchers of the changed
    /// data.
    ///
    /// # Errors
    /// Returns a [`WriteError`] if the write fails or its outcome is unknown. Only `NoLeader` and `Rejected` guarantee
    /// that nothing was written.
    pub fn write(&self, command: Command) -> BoxFuture<'_, Result<ApplyResult, WriteError>> {
        Box::pin(self.inner.write(command, None))
    }

    /// Returns the leader if it is another server and in contact, and a future that resolves once a request to it can no
    /// longer be expected to complete. A server that has left the cluster gets no heartbeats, and so needs no contact.
    pub fn remote_leader(&self) -> Option<(Server, impl Future<Output = ()>)> {
        let LeaderLocation::Remote(id, server) = self.inner.leader() else { return None };
        let is_in_contact = self.inner.has_current_contact() || self.has_left_cluster();
        is_in_contact.then(|| (server, self.inner.wait_until_leader_lost(id)))
    }

    /// Waits for the end of an election, if there is one. Returns false once this server has been without a leader for
    /// longer than elections take, and so is probably cut off from the others, or if it has left the cluster.
    pub async fn wait_for_contact_with_leader(&self) -> bool {
        let inner = &self.inner;
        while !(inner.alone.load(Ordering::Acquire) || self.has_leader() && inner.has_current_contact()) {
            let patience = inner.links.contact_timeout() + inner.patience().allowance();
            if self.has_left_cluster() || inner.time_without_leader_contact().is_none_or(|silence| silence >= patience)
            {
                return false;
            }
            tokio::time::sleep(inner.timing.heartbeat / 4).await;
        }
        true
    }
}

impl Inner {
    /// Implements [`Consensus::write`] and, with a `term`, [`LeaderTerm::write`].
    pub(crate) async fn write(&self, command: Command, term: Option<&LeaderTerm>) -> Result<ApplyResult, WriteError> {
        let (id, now_ms) = (self.stamp)();
        let proposed = SharedProposal(Arc::new(Proposal { id, now_ms, command }));
        trace::log_write_start(&proposed.0);
        let mut hold = LeaderWaitBackoff::new(self.hold_time());
        while term.is_none_or(LeaderTerm::is_current) {
            if self.must_recheck_condition() {
                Box::pin(self.recheck_condition()).await?;
            }
            if let ProposalOutcome::Applied(index, reply) = self.propose(&proposed, term).await? {
                return Ok(ApplyResult { index, reply, changes: Vec::new(), turns: Vec::new() });
            }
            let timed_out =
                |LeaderWaitTimeoutError| self.disk_fault().map_or(WriteError::NoLeader, WriteError::Rejected);
            hold.wait_before_retry().await.map_err(timed_out)?;
        }
        Err(WriteError::NoLeader)
    }

    /// Makes one attempt to propose, locally or through the leader.
    async fn propose(
        &self,
        proposed: &SharedProposal,
        term: Option<&LeaderTerm>,
    ) -> Result<ProposalOutcome, WriteError> {
        if self.alone.load(Ordering::Acquire) {
            let Some(_reserved) = self.admit(&proposed.0.command).await? else {
                return Ok(ProposalOutcome::NotProposed);
            };
            return tokio::select! {
                biased;
                outcome = self.propose_locally(proposed, term) => outcome,
                fault = self.admission.meter.health.until_writes_suspended() => Err(WriteError::Suspended(fault)),
            };
        }
        match self.leader() {
            LeaderLocation::Local | LeaderLocation::Remote(..) if self.must_recheck_condition() => {
                Ok(ProposalOutcome::NotProposed)
            }
            LeaderLocation::Local => self.propose_to_quorum(proposed, term).await,
            LeaderLocation::Remote(..) if term.is_some() => Ok(ProposalOutcome::NotProposed),
            // Reject the write instead of forwarding it. With a disk fault, this server may have checked the write's
            // ACL permissions against outdated state.
            LeaderLocation::Remote(..) if let Some(fault) = self.disk_fault() => Err(WriteError::Rejected(fault)),
            LeaderLocation::Remote(id, server) => {
                tracing::debug!(trace_id = %TraceId(proposed.0.id), leader = %server.node, "forwarding to the leader");
                match self.forward_to_leader((id, &server), Rpc::Forward, &*proposed.0).await {
                    Ok(ForwardResponse::Applied { index, reply }) => {
                        self.record_leader_contact();
                        Ok(ProposalOutcome::Applied(index, reply))
                    }
                    Ok(ForwardResponse::NotLeader)
                    | Err(TransportError::Unreachable(_) | TransportError::Refused(_)) => {
                        Ok(ProposalOutcome::NotProposed)
                    }
                    Ok(ForwardResponse::Rejected(why)) => Err(WriteError::Rejected(why)),
                    Ok(ForwardResponse::Unknown) | Err(TransportError::Broken(_)) => Err(WriteError::Unknown),
                }
            }
            LeaderLocation::Unknown => match &self.raft.metrics().borrow_watched().running_state {
                Err(fatal) => Err(WriteError::Stopped(describe_fatal_error(fatal))),
                Ok(()) => Ok(ProposalOutcome::NotProposed),
            },
        }
    }

    /// Sends a request to the leader, and waits for as long as that server leads and is in contact.
    pub(crate) async fn forward_to_leader<A: DeserializeOwned>(
        &self,
        leader: (u64, &Server),
        rpc: Rpc,
        message: &impl Serialize,
    ) -> Result<A, TransportError> {
        tokio::select! {
            biased;
            answer = self.send_rpc(leader, rpc, message) => answer,
            () = self.wait_until_leader_lost(leader.0) => Err(TransportError::Broken("the leader was lost".to_owned())),
        }
    }

    async fn wait_until_leader_lost(&self, leader: u64) {
        tokio::select! {
            biased;
            () = self.wait_until_leader_replaced(leader) => {}
            () = self.wait_for_leader_contact_loss() => {}
        }
    }

    /// Waits until this server can no longer commit its log. Stays pending while replication is only slow.
    pub(crate) async fn wait_until_commits_stop(&self) {
        loop {
            tokio::time::sleep(COMMIT_CHECK_INTERVAL).await;
            let is_replicating = self.term_as_leader().is_some()
                && self.has_recent_leader_contact()
                && self.disk_fault().is_none()
                && is_quorum(self.membership().membership(), |id| !self.links.is_failing(id));
            if !is_replicating {
                return;
            }
        }
    }

    /// Waits until another server replaces `leader`, and then for a grace period of one maximum election timeout.
    ///
    /// This wait acts as the timeout for a request to a frozen or partitioned leader. Such a leader never responds,
    /// although its connection stays open. The grace period lets a server that has transferred leadership respond to
    /// the requests that it received earlier.
    async fn wait_until_leader_replaced(&self, leader: u64) {
        self.wait_for_another_leader(leader).await;
        tokio::time::sleep(self.timing.election_max + self.patience().allowance() / 2).await;
    }

    /// Waits until a server other than `leader` leads. Stays pending once Raft has stopped.
    pub(crate) async fn wait_for_another_leader(&self, leader: u64) {
        let mut metrics = self.raft.server_metrics();
        let mut hint = self.leader_hint.subscribe();
        while self.current_leader(&metrics.borrow_and_update()).is_none_or(|now| now == leader) {
            tokio::select! {
                biased;
                changed = metrics.changed() => if changed.is_err() {
                    std::future::pending::<()>().await;
                },
                _ = hint.changed() => {}
            }
        }
    }

    /// Waits until this server has lost contact with the leader. On the leader, waits until it has lost contact with a
    /// quorum.
    ///
    /// Contact counts as lost after `hold_time` (`rpc_hold_timeout`) or `Links::contact_timeout`, whichever is
    /// longer.
    async fn wait_for_leader_contact_loss(&self) {
        let patience = || self.hold_time().max(self.links.contact_timeout());
        let mut left = patience();
        while !left.is_zero() {
            tokio::time::sleep(left).await;
            left = patience().saturating_sub(self.time_without_leader_contact().unwrap_or_default());
        }
    }

    /// Makes one attempt to propose as the leader, and gives up if the quorum is lost.
    pub(crate) async fn propose_to_quorum(
        &self,
        proposed: &SharedProposal,
        term: Option<&LeaderTerm>,
    ) -> Result<ProposalOutcome, WriteError> {
        let is_muted = self.links.is_muted.load(Ordering::Relaxed);
        if !matches!(self.leader(), LeaderLocation::Local) || !self.has_current_contact() || is_muted {
            return Ok(ProposalOutcome::NotProposed);
        }
        let Some(_reserved) = self.admit(&proposed.0.command).await? else { return Ok(ProposalOutcome::NotProposed) };
        tokio::select! {
            biased;
            answer = self.propose_locally(proposed, term) => answer,
            () = self.wait_for_leader_contact_loss() => Err(WriteError::Unknown),
            () = self.wait_until_commits_stop() => Err(WriteError::Unknown),
        }
    }

    /// Makes one attempt to append a proposal to this server's log.
    async fn propose_locally(
        &self,
        proposed: &SharedProposal,
        term: Option<&LeaderTerm>,
    ) -> Result<ProposalOutcome, WriteError> {
        let proposed = if proposed.0.command.acquired_locks().next().is_none() {
            proposed.clone()
        } else {
            match Box::pin(self.check_locks(&proposed.0)).await {
                ControlFlow::Continue(checked) => checked,
                ControlFlow::Break(outcome) => return Ok(outcome),
            }
        };
        let Some(_under_way) = self.proposals.begin() else { return Ok(ProposalOutcome::NotProposed) };
        let (responder, response) = ProgressResponder::complete_only();
        let request = self.raft.write(proposed).responder(responder);
        let request = match term {
            Some(term) if !term.is_current() => return Ok(ProposalOutcome::NotProposed),
            // Raft checks the term again, because the process can be paused at any point.
            Some(term) => request.with_leader(leader_of_term(term.raft_term())),
            None => request,
        };
        let stopped = |fatal| WriteError::Stopped(describe_fatal_error(&fatal));
        request.await.map_err(stopped)?;
        let cause = || self.raft.metrics().borrow_watched().running_state.clone().err().unwrap_or(Fatal::Stopped);
        match response.await.map_err(|_| stopped(cause()))? {
            Ok(response) => match response.data {
                ApplyResponse(Some((index, reply))) => {
                    self.store.advance_readiness(StateReadiness::Ready);
                    Ok(ProposalOutcome::Applied(index, reply))
                }
                ApplyResponse(None) => Err(WriteError::Unknown),
            },
            Err(ClientWriteError::LogEntryDiscarded(_)) => Err(WriteError::Unknown),
            Err(_) => Ok(ProposalOutcome::NotProposed),
        }
    }
}
