//! Linearizable reads on any server.
//!
//! A read gets the read index from the leader and waits until this server has applied it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use agent_core::store::StateReadiness;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::linearizable_read::LinearizerOption;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::consensus::{Inner, LeaderLocation, ReadError, ReadMode, describe_fatal_error};
use crate::lease::{LEASE_MAX, usable_part};
use crate::types::LogId;
use crate::wire::{ReadIndexResponse, Rpc};

impl Inner {
    /// Implements [`crate::Consensus::barrier`] for a cluster with several servers.
    pub(crate) async fn run_read_barrier(self: &Arc<Self>, mode: ReadMode) -> Result<(), ReadError> {
        let rounds = match mode {
            ReadMode::Lease => &self.lease_reads,
            ReadMode::Quorum => &self.quorum_reads,
        };
        let inner = Arc::downgrade(self);
        let round = rounds.wait_for_next_result(move || {
            let inner = inner.upgrade();
            async move {
                match inner {
                    Some(inner) => inner.catch_up_with_leader(mode).await,
                    None => Some(Err(ReadError::Stopped("the agent is shutting down".to_owned()))),
                }
            }
        });
        let started = Instant::now();
        let mut round = std::pin::pin!(round);
        let mut result = timeout(self.hold_time(), &mut round).await;
        if result.is_err() && self.has_current_contact() {
            // The hold time limits only the wait for a leader to exist, and may be zero.
            result = timeout_at(started + self.links.contact_timeout(), round).await;
        }
        match result {
            Ok(Some(answer)) => answer,
            Ok(None) => Err(ReadError::Stopped("an internal error interrupted the read".to_owned())),
            Err(_) => Err(ReadError::NoLeader),
        }
    }

    /// Makes one attempt to catch up: gets the read index from the leader, and waits until this server has applied it.
    /// The local state then has every write acknowledged so far. Returns `None` if the caller should retry.
    pub(crate) async fn catch_up_with_leader(&self, mode: ReadMode) -> Option<Result<(), ReadError>> {
        if self.resigned.load(Ordering::Relaxed) {
            return Some(Err(ReadError::NoLeader));
        }
        // With a disk fault, this server cannot apply the writes that the leader has acknowledged.
        if let Some(fault) = self.disk_fault() {
            return Some(Err(ReadError::Stopped(fault)));
        }
        let patience = 2 * self.timing.election_max;
        let entry = match self.leader() {
            LeaderLocation::Local => self.read_index(mode).await,
            LeaderLocation::Remote(id, server) => {
                let is_quorum = mode == ReadMode::Quorum;
                let request = self.send_rpc((id, &server), Rpc::ReadIndex, &is_quorum);
                let response = tokio::select! {
                    biased;
                    response = timeout(patience + 2 * self.links.slack(), request) => response.ok()?,
                    () = self.wait_for_another_leader(id) => return None,
                };
                match response {
                    Ok(ReadIndexResponse::Entry(entry)) => {
                        self.record_leader_contact();
                        Ok(Some(entry))
                    }
                    Ok(ReadIndexResponse::NotLeader) | Err(_) => Ok(None),
                }
            }
            LeaderLocation::Unknown => self.check_running().map(|()| None),
        };
        let entry = match entry {
            Ok(entry) => entry?,
            Err(stopped) => return Some(Err(stopped)),
        };
        let mut applied = self.raft.watch_apply_progress();
        let give_up = async {
            sleep(self.timing.election_min).await;
            if matches!(self.leader(), LeaderLocation::Remote(..)) {
                self.overdue_index.store(entry.index, Ordering::Relaxed);
                self.fell_behind.notify_waiters();
            }
            sleep(patience + self.links.slack() - self.timing.election_min).await;
        };
        let target = Some(entry);
        let applied = tokio::select! {
            biased;
            applied = applied.wait_until_ge(&target) => applied,
            () = give_up => return None,
        };
        match applied {
            Ok(_) => {
                self.overdue_index.store(0, Ordering::Relaxed);
                self.store.advance_readiness(StateReadiness::Ready);
                Some(Ok(()))
            }
            // Raft stopped while this call was waiting. Return Raft's error. If Raft has not published its error yet,
            // return `None` so that the caller retries.
            Err(_) => self.check_running().err().map(Err),
        }
    }

    /// On the leader, returns the read index: the log position that a read starting now must observe.
    pub(crate) async fn read_index(&self, mode: ReadMode) -> Result<Option<LogId>, ReadError> {
        if self.links.is_muted.load(Ordering::Relaxed) {
            // A response would count as contact, and delay the election.
            return Ok(None);
        }
        // Raft checks that a quorum has acknowledged a message of at most this age, and otherwise waits for a heartbeat.
        let age_max = match mode {
            ReadMode::Lease if self.has_stated_lease() => usable_part(LEASE_MAX),
            ReadMode::Lease | ReadMode::Quorum => std::time::Duration::ZERO,
        };
        let wait = self.timing.election_max + self.links.slack();
        match self.raft.get_read_linearizer(LinearizerOption::new(Some(age_max), true).with_wait_timeout(wait)).await {
            Ok(linearizer) => Ok(Some(*linearizer.read_log_id().log_id())),
            Err(RaftError::Fatal(fatal)) => Err(ReadError::Stopped(describe_fatal_error(&fatal))),
            Err(RaftError::APIError(_)) => Ok(None),
        }
    }

    fn has_stated_lease(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        self.links.has_stated_lease(metrics.vote.leader_id.term, metrics.membership_config.membership())
    }

    fn check_running(&self) -> Result<(), ReadError> {
        match &self.raft.metrics().borrow_watched().running_state {
            Err(fatal) => Err(ReadError::Stopped(describe_fatal_error(fatal))),
            Ok(()) => Ok(()),
        }
    }
}
