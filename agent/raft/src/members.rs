//! Membership changes: bootstrap, add, promote, demote, remove and leadership transfer.
//!
//! Changes run one at a time, and a change left incomplete by a failed leader is finished first. Every change is
//! idempotent and can be requested on any server.
//!
//! A single voter has a fast path, which skips checks such as confirming its leadership for a read. The fast path is
//! disabled before any change is proposed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_core::leader::autopilot::LinkHealth;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Instant as _};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::consensus::{
    Consensus, Inner, LeaderLocation, LeaderWaitBackoff, LeaderWaitTimeoutError, Raft, Server, describe_fatal_error,
};
use crate::network::TransportError;
use crate::term::LeaderTerm;
use crate::types::{LogId, ServerNode, StoredMembership, cluster_id_of, is_voter, leader_of_term, raft_id};
use crate::wire::Rpc;

/// A membership change. Servers are identified by node ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds a server as a non-voter, or updates its name or address.
    ///
    /// If the membership lists another server at the same address, that record is assumed to be outdated. The other
    /// server is removed first, unless it is known to have moved.
    Add(Server),
    /// Makes a non-voter a voter, once it has caught up.
    Promote(String),
    /// Makes a voter a non-voter. The server still receives the log.
    Demote(String),
    /// Removes a server. A leader that is removed transfers leadership first.
    Remove(String),
    /// Transfers leadership to the given server, or to the most up-to-date voter.
    Transfer(Option<String>),
}

/// Why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeError {
    /// No leader was found within the hold time (`rpc_hold_timeout`). Nothing was changed by this call.
    #[error("No cluster leader")]
    NoLeader,
    /// The outcome is unknown. Retrying is safe.
    #[error("leadership lost while committing log")]
    Unknown,
    /// The change is invalid, or would certainly cost the cluster its quorum.
    #[error("{0}")]
    Refused(String),
}

/// The replication progress of a follower, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Follower {
    /// The server.
    pub server: Server,
    /// The index of the last entry that the follower is known to have.
    pub last_log_index: u64,
    /// The term of the last entry that the follower is known to have.
    pub last_log_term: u64,
    /// The time since the follower's last response; `None` if there was none since this server became leader.
    pub last_contact: Option<Duration>,
    /// The measurements of the link to the follower.
    pub link: LinkHealth,
}

/// The leader's response to a request for a membership change.
#[derive(Serialize, Deserialize)]
pub(crate) enum ChangeResponse {
    Done,
    NotLeader,
    Failed(ChangeError),
}

impl Consensus {
    /// Forms a cluster of `servers`, which must include this server, and `others`. Each of `servers` calls this method
    /// with the same sets, and repeats the call while [`Consensus::servers`] is empty. The `others` only vote.
    ///
    /// Only the caller with the lowest Raft ID writes anything. This rule prevents two clusters with the same ID if the
    /// servers disagree about the set. The writing server chooses the cluster ID, and the other servers replicate its
    /// log. Returns whether this server formed the cluster.
    ///
    /// # Errors
    /// Returns [`ChangeError::Refused`] if this server is not among `servers`, and [`ChangeError::Unknown`] if Raft has
    /// stopped.
    pub async fn bootstrap(&self, servers: &[Server], others: &[Server]) -> Result<bool, ChangeError> {
        let lowest = servers.iter().map(|server| raft_id(&server.id)).min();
        if !servers.iter().any(|server| raft_id(&server.id) == self.inner.raft_id) {
            return Err(ChangeError::Refused(
                "cannot bootstrap the cluster because this server is not one of the initial servers".to_owned(),
            ));
        }
        if lowest != Some(self.inner.raft_id) || self.inner.cluster_id() != 0 || !self.inner.may_campaign() {
            return Ok(false);
        }
        initialize(&self.inner.raft, &[servers, others].concat(), (self.inner.stamp)().0).await?;
        Ok(true)
    }

    /// Changes the membership. A follower forwards the change to the leader.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if the change fails or its outcome is unknown.
    pub async fn change_membership(&self, change: &Change) -> Result<(), ChangeError> {
        let mut hold = LeaderWaitBackoff::new(self.inner.hold_time());
        loop {
            let changed = match self.inner.leader() {
                LeaderLocation::Local => self.inner.change_membership_as_leader(change, None).await,
                LeaderLocation::Remote(id, server) => {
                    match self.inner.forward_to_leader((id, &server), Rpc::Change, change).await {
                        Ok(changed) => changed,
                        Err(TransportError::Unreachable(_) | TransportError::Refused(_)) => ChangeResponse::NotLeader,
                        Err(TransportError::Broken(_)) => ChangeResponse::Failed(ChangeError::Unknown),
                    }
                }
                LeaderLocation::Unknown => ChangeResponse::NotLeader,
            };
            match changed {
                ChangeResponse::Done => return Ok(()),
                ChangeResponse::Failed(error) => return Err(error),
                ChangeResponse::NotLeader => {
                    hold.wait_before_retry().await.map_err(|LeaderWaitTimeoutError| ChangeError::NoLeader)?
                }
            }
        }
    }

    /// Removes this server from the cluster, unless it is the last server. Until shutdown, the server still forwards
    /// writes, but serves only stale reads.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if the removal fails or its outcome is unknown.
    pub async fn remove_self_from_cluster(&self) -> Result<(), ChangeError> {
        if self.servers().len() < 2 {
            return Ok(());
        }
        self.inner.resigned.store(true, Ordering::Relaxed);
        self.change_membership(&Change::Remove(self.inner.server.id.clone())).await
    }

    /// Whether this server has removed itself from the cluster, so that its state is no longer current.
    pub fn has_left_cluster(&self) -> bool {
        self.inner.resigned.load(Ordering::Relaxed)
    }

    /// Transfers leadership before a shutdown, which saves the cluster an election timeout.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if the transfer fails or its outcome is unknown. This server may then still be the
    /// leader.
    pub async fn step_down(&self) -> Result<(), ChangeError> {
        let has_heirs = self.servers().iter().any(|server| server.voter && server.id != self.inner.server.id);
        if !has_heirs || !self.leadership().is_self {
            return Ok(());
        }
        // Do not forward the transfer, because it would depose the next leader.
        match self.inner.change_membership_as_leader(&Change::Transfer(None), None).await {
            ChangeResponse::Done | ChangeResponse::NotLeader => Ok(()),
            ChangeResponse::Failed(error) => Err(error),
        }
    }

    /// Runs `change`, such as [`Consensus::step_down`], for at most `limit` plus the time that slow links and disks need.
    pub async fn with_change_timeout<T>(&self, limit: Duration, change: impl Future<Output = T>) -> Option<T> {
        let started = Instant::now();
        let mut change = std::pin::pin!(change);
        // A leaving leader drains its writes, transfers the leadership, and is then removed with two commits.
        let deadline = || started + limit + 3 * self.inner.patience().allowance();
        while deadline() > Instant::now() {
            if let Ok(result) = tokio::time::timeout_at(deadline(), &mut change).await {
                return Some(result);
            }
        }
        None
    }

    /// The replication progress of the other servers; empty unless this server is the leader.
    pub fn followers(&self) -> Vec<Follower> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let Some(replication) = &metrics.replication else { return Vec::new() };
        let heard = |id| metrics.heartbeat.as_ref()?.get(id)?.as_ref().map(|at| at.elapsed());
        let others = replication.iter().filter(|(id, _)| **id != self.inner.raft_id);
        others
            .filter_map(|(id, matching)| {
                let server = self.inner.server(membership, *id)?;
                let (last_log_index, last_log_term) = matching.map_or((0, 0), |id| (id.index, id.leader_id.term));
                Some(Follower {
                    server,
                    last_log_index,
                    last_log_term,
                    last_contact: heard(id),
                    link: self.inner.links.health(*id),
                })
            })
            .collect()
    }
}

/// Writes the first entry of a new cluster's log.
pub(crate) async fn initialize(raft: &Raft, servers: &[Server], cluster: u128) -> Result<(), ChangeError> {
    let nodes: BTreeMap<_, _> =
        servers.iter().map(|server| (raft_id(&server.id), ServerNode::new(server, cluster))).collect();
    match raft.initialize(nodes).await {
        // Treat `NotAllowed` as success: an earlier start already stored a vote, and the election continues from that
        // vote.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(RaftError::APIError(error)) => Err(ChangeError::Refused(error.to_string())),
        Err(RaftError::Fatal(_)) => Err(ChangeError::Unknown),
    }
}

/// The reason that one step of a membership change was not completed.
pub(crate) enum ChangeStepError {
    NotLeader,
    Failed(ChangeError),
}

pub(crate) type ChangeStepResult = Result<(), ChangeStepError>;

fn refused_change_error(why: String) -> ChangeStepError {
    ChangeStepError::Failed(ChangeError::Refused(why))
}

/// How long a leader waits for in-flight proposals before transferring leadership. Far longer than a successful commit
/// takes.
const PROPOSAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

impl Inner {
    /// Applies a change, if this server is the leader.
    pub(crate) async fn change_membership_as_leader(
        &self,
        change: &Change,
        term: Option<&LeaderTerm>,
    ) -> ChangeResponse {
        let changing = async {
            let _one_at_a_time = self.changing.lock().await;
            if !matches!(self.leader(), LeaderLocation::Local) {
                return Err(ChangeStepError::NotLeader);
            }
            self.finish_joint_configuration().await?;
            match change {
                Change::Add(server) => self.add(server, term).await,
                Change::Promote(id) => self.promote(raft_id(id), id, term).await,
                Change::Demote(id) => self.demote(raft_id(id), id, term).await,
                Change::Remove(id) => self.remove(raft_id(id), term).await,
                Change::Transfer(to) => self.transfer_leadership_to(to.as_deref()).await,
            }
        };
        tokio::select! {
            biased;
            changed = changing => match changed {
                Ok(()) => ChangeResponse::Done,
                Err(ChangeStepError::NotLeader) => ChangeResponse::NotLeader,
                Err(ChangeStepError::Failed(error)) => ChangeResponse::Failed(error),
            },
            () = self.wait_until_commits_stop() => ChangeResponse::Failed(ChangeError::Unknown),
        }
    }

    /// Completes a joint configuration that a failed leader left behind. Until the configuration is completed, every
    /// decision needs a quorum of both the old and the new voters.
    ///
    /// This must happen before the next membership change. A change that starts from a joint configuration could leave
    /// the current leader out of the membership, which Raft cannot handle.
    pub(crate) async fn finish_joint_configuration(&self) -> ChangeStepResult {
        let membership = self.membership();
        let voters = membership.membership().get_joint_config();
        let (true, Some(last)) = (voters.len() > 1, voters.last()) else { return Ok(()) };
        if !last.contains(&self.raft_id) {
            self.hand_over_leadership(last.iter().copied().next()).await?;
            return Err(ChangeStepError::NotLeader);
        }
        self.propose_change(&membership, ChangeMembers::ReplaceAllVoters(last.clone()), true, None).await
    }

    pub(crate) fn membership(&self) -> StoredMembership {
        StoredMembership::clone(&self.raft.server_metrics().borrow_watched().membership_config)
    }

    async fn add(&self, server: &Server, term: Option<&LeaderTerm>) -> ChangeStepResult {
        let id = raft_id(&server.id);
        let stored = self.membership();
        let node = ServerNode::new(server, cluster_id_of(stored.membership()));
        if stored.membership().get_node(&id) == Some(&node) {
            return Ok(());
        }
        let is_at_its_place = |known: &ServerNode| {
            known.address == node.address
                && self.transport.address_of(&known.id).is_none_or(|address| address == node.address)
        };
        let at_its_place = stored.membership().nodes().find(|(other, known)| **other != id && is_at_its_place(known));
        if let Some((other, _)) = at_its_place {
            self.remove(*other, term).await?;
        }
        let stored = self.membership();
        let nodes = BTreeMap::from([(id, node)]);
        let change = match stored.membership().get_node(&id) {
            Some(_) => ChangeMembers::SetNodes(nodes),
            None => ChangeMembers::AddNodes(nodes),
        };
        self.propose_change(&stored, change, true, term).await
    }

    async fn promote(&self, id: u64, name: &str, term: Option<&LeaderTerm>) -> ChangeStepResult {
        let stored = self.membership();
        if is_voter(stored.membership(), id) {
            return Ok(());
        }
        if stored.membership().get_node(&id).is_none() {
            return Err(refused_change_error(format!("server {name} is not a member of the Raft cluster")));
        }
        self.wait_for_replication(id, name).await?;
        self.propose_change(&stored, ChangeMembers::AddVoterIds(BTreeSet::from([id])), true, term).await
    }

    /// Waits until a server has the whole current log. A server that lacks entries does not vote, so promoting that
    /// server would raise the quorum without adding a vote. Autopilot's `max_trailing_logs` check is not enough,
    /// because even a server with no entries passes it while the log is short.
    async fn wait_for_replication(&self, id: u64, name: &str) -> ChangeStepResult {
        let target = self.log.newest_log_id();
        let mut hold = LeaderWaitBackoff::new(self.links.contact_timeout_of(id));
        loop {
            let metrics = self.raft.metrics();
            let matched = metrics.borrow_watched().replication.as_ref().map(|all| all.get(&id).copied().flatten());
            if matched.ok_or(ChangeStepError::NotLeader)? >= target {
                return Ok(());
            }
            hold.wait_before_retry().await.map_err(|LeaderWaitTimeoutError| {
                refused_change_error(format!("server {name} has not caught up with the log yet"))
            })?;
        }
    }

    async fn demote(&self, id: u64, name: &str, term: Option<&LeaderTerm>) -> ChangeStepResult {
        let stored = self.membership();
        if !is_voter(stored.membership(), id) {
            return Ok(());
        }
        self.prepare_voter_removal(&stored, id, name).await?;
        self.propose_change(&stored, ChangeMembers::RemoveVoters(BTreeSet::from([id])), true, term).await
    }

    async fn remove(&self, id: u64, term: Option<&LeaderTerm>) -> ChangeStepResult {
        let stored = self.membership();
        let Some(node) = stored.membership().get_node(&id) else { return Ok(()) };
        let ids = BTreeSet::from([id]);
        if !is_voter(stored.membership(), id) {
            return self.propose_change(&stored, ChangeMembers::RemoveNodes(ids), true, term).await;
        }
        self.prepare_voter_removal(&stored, id, &node.id).await?;
        self.propose_change(&stored, ChangeMembers::RemoveVoters(ids), false, term).await
    }

    /// Prepares to remove a voter: rejects removing the last voter, and transfers leadership if the voter is this
    /// server.
    async fn prepare_voter_removal(&self, stored: &StoredMembership, id: u64, name: &str) -> ChangeStepResult {
        if stored.membership().voter_ids().count() < 2 {
            return Err(refused_change_error(format!(
                "server {name} is the last voter; add another voting server first"
            )));
        }
        if id == self.raft_id {
            self.transfer_leadership_to(None).await?;
            // Return `NotLeader`, so that the change is retried on the new leader.
            return Err(ChangeStepError::NotLeader);
        }
        Ok(())
    }

    async fn transfer_leadership_to(&self, to: Option<&str>) -> ChangeStepResult {
        let id = to.map(raft_id);
        if id == Some(self.raft_id) {
            return Ok(());
        }
        let Some((id, name)) = id.zip(to) else { return self.hand_over_leadership(None).await.map(drop) };
        if !is_voter(self.membership().membership(), id) {
            return Err(refused_change_error(format!("server {name} is not a voter")));
        }
        // First check that the target responds and has the whole log, because a transfer cannot be undone. If the
        // target does not win, the cluster has no leader until the next election.
        self.wait_for_heartbeat_response(id, name).await?;
        self.wait_for_replication(id, name).await?;
        match self.hand_over_leadership(Some(id)).await? == id {
            true => Ok(()),
            false => Err(refused_change_error(format!("server {name} did not become leader; another server did"))),
        }
    }

    /// Waits until a server acknowledges a message that was sent after this call.
    async fn wait_for_heartbeat_response(&self, id: u64, name: &str) -> ChangeStepResult {
        let started = Instant::now();
        let mut hold = LeaderWaitBackoff::new(self.links.contact_timeout_of(id) / 2);
        loop {
            let metrics = self.raft.metrics();
            let heard = metrics.borrow_watched().heartbeat.as_ref().map(|all| all.get(&id).copied().flatten());
            if heard.ok_or(ChangeStepError::NotLeader)?.is_some_and(|sent| sent.elapsed() <= started.elapsed()) {
                return Ok(());
            }
            hold.wait_before_retry().await.map_err(|LeaderWaitTimeoutError| {
                refused_change_error(format!("server {name} does not respond, so the leader stays the same"))
            })?;
        }
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter if `to` is `None`. Returns the new leader, which
    /// may differ from the requested server.
    async fn hand_over_leadership(&self, to: Option<u64>) -> Result<u64, ChangeStepError> {
        let Some(to) = to.or_else(|| self.most_up_to_date_voter()) else {
            return Err(refused_change_error("there is no other voter to transfer leadership to".to_owned()));
        };
        // Block new proposals, which then go to the next leader. Let the proposals in flight finish before the
        // transfer. If a write takes longer than `PROPOSAL_DRAIN_TIMEOUT`, its outcome may be unknown.
        let _closed = self.proposals.block_new_proposals();
        let _ = tokio::time::timeout(
            PROPOSAL_DRAIN_TIMEOUT + self.patience().allowance(),
            self.proposals.wait_until_drained(),
        )
        .await;
        if self.raft.trigger().transfer_leader(to).await.is_err() {
            return Err(ChangeStepError::Failed(ChangeError::Unknown));
        }
        let mut metrics = self.raft.server_metrics();
        let mut ends = Instant::now() + 4 * self.timing.election_max + self.patience().allowance();
        loop {
            match metrics.borrow_and_update().current_leader {
                Some(leader) if leader != self.raft_id => return Ok(leader),
                _ => {}
            }
            match tokio::time::timeout_at(ends, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(ChangeStepError::Failed(ChangeError::Unknown)),
                Err(_) => match self.patience().election_deadline(ends) {
                    Some(later) if later > ends && self.disk_fault().is_none() => ends = later,
                    _ => return Err(refused_change_error("the leadership transfer timed out".to_owned())),
                },
            }
        }
    }

    /// Returns the other voter with the most up-to-date log. Ties go to the most recently contacted.
    fn most_up_to_date_voter(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let heard = |id: &u64| metrics.heartbeat.as_ref().and_then(|heard| heard.get(id).copied().flatten());
        let voters = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.raft_id);
        let voters = voters.filter(|(id, _)| is_voter(membership, **id));
        voters.max_by_key(|(id, matching)| (**matching, heard(id).map(|at| *at))).map(|(id, _)| *id)
    }

    /// Disables the single-voter fast path, because other servers may count toward the quorum from now on.
    fn disable_single_voter_fast_path(&self) {
        if self.alone.swap(false, Ordering::AcqRel) {
            self.raft.runtime_config().tick(true);
        }
    }

    /// Proposes `change`, on condition that `from` is still the current membership, and that `term` has not ended.
    async fn propose_change(
        &self,
        from: &StoredMembership,
        change: ChangeMembers<u64, ServerNode>,
        retain: bool,
        term: Option<&LeaderTerm>,
    ) -> ChangeStepResult {
        if term.is_some_and(|term| !term.is_current()) || !self.has_current_contact() {
            return Err(ChangeStepError::NotLeader);
        }
        self.disable_single_voter_fast_path();
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *from.log_id() };
        let in_term =
            term.map(|term| Precondition::CommittedLeaderId { committed_leader_id: leader_of_term(term.raft_term()) });
        let change = self.raft.change_membership_if(change, retain, in_term.into_iter().chain([unchanged])).await;
        match change {
            Ok(response) => self.wait_for_membership(response.log_id).await,
            Err(RaftError::Fatal(fatal)) => {
                tracing::warn!("could not change the cluster membership: {}", describe_fatal_error(&fatal));
                Err(ChangeStepError::Failed(ChangeError::Unknown))
            }
            Err(RaftError::APIError(error)) => Err(match error {
                ClientWriteError::ForwardToLeader(_) | ClientWriteError::PreconditionFailed(_) => {
                    ChangeStepError::NotLeader
                }
                ClientWriteError::LogEntryDiscarded(_) => ChangeStepError::Failed(ChangeError::Unknown),
                ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                ) => ChangeStepError::NotLeader,
                ClientWriteError::ChangeMembershipError(error) => refused_change_error(error.to_string()),
            }),
        }
    }

    /// Waits until Raft's metrics show the membership of entry `log_id`, or a later one. The next change then starts
    /// from the new membership.
    async fn wait_for_membership(&self, log_id: LogId) -> ChangeStepResult {
        let mut metrics = self.raft.server_metrics();
        while *metrics.borrow_and_update().membership_config.log_id() < Some(log_id) {
            if metrics.changed().await.is_err() {
                return Err(ChangeStepError::Failed(ChangeError::Unknown));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
