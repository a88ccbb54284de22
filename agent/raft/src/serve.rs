//! Handles Raft messages from other servers.
//!
//! This module validates the version, cluster and recipient, and assembles incoming snapshots. Only one snapshot is
//! received at a time, and a partial snapshot is discarded if the sender times out.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_core::state::Proposal;
use agent_core::store::StateReadiness;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use tokio::time::Instant;

use crate::catch_up::is_probe_for_last_entry;
use crate::consensus::{Consensus, Inner, LeaderLocation, ReadError, ReadMode, WriteError, describe_fatal_error};
use crate::disk::{BoxFuture, SnapshotData, SnapshotSpool};
use crate::lease::stated_lease_ms;
use crate::runtime::spawn;
use crate::snapshot::{SNAPSHOT_ACTIVATION_RESERVE_BYTES, run_blocking};
use crate::trace::TraceId;
use crate::types::{SharedProposal, Snapshot, SnapshotMeta, TypeConfig, Vote};
use crate::wire::{
    AppendResponse, Chunk, ChunkResponse, Envelope, ForwardResponse, ReadIndexResponse, Rpc, RpcRejection,
    SNAPSHOT_BYTES_MAX, VoteMessage, decode_message, encode_response, split_envelope,
};
use crate::writes::ProposalOutcome;

/// How long a partial snapshot is kept after the latest message of its sender.
const PARTIAL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum size of a snapshot that is received in memory, in bytes. Receiving in memory avoids writing the snapshot
/// to disk twice.
const IN_MEMORY_SNAPSHOT_BYTES_MAX: u64 = 4 << 20;

/// The state of an incoming snapshot transfer after a chunk has been received.
enum SnapshotProgress {
    /// The transfer is incomplete. Holds the offset of the next chunk.
    Partial(u64),
    Complete(SnapshotData),
}

/// A partially received snapshot.
pub(crate) struct PartialSnapshot {
    from: u64,
    vote: Vote,
    meta: SnapshotMeta,
    size_bytes: u64,
    spool: Box<dyn SnapshotSpool>,
    touched: Instant,
}

impl Consensus {
    /// Records that part of a large message from the server with the name `node` has arrived.
    pub fn record_transfer_from(&self, node: &str) {
        if matches!(self.inner.leader(), LeaderLocation::Remote(_, leader) if leader.node == node) {
            self.inner.links.record_transfer_from_leader();
        }
    }

    /// Handles a message from another server. Safe to call with untrusted input.
    ///
    /// Dropping the future does not undo the message's effects.
    ///
    /// # Errors
    /// Returns an [`RpcRejection`] if the message is rejected, in which case the message had no effect. Report the
    /// rejection to the sender as [`crate::network::TransportError::Refused`].
    pub fn handle<'a>(&'a self, rpc: Rpc, message: &'a [u8]) -> BoxFuture<'a, Result<Vec<u8>, RpcRejection>> {
        Box::pin(async move {
            let (envelope, body) = split_envelope(message)?;
            self.inner.check_envelope(envelope)?;
            self.inner.reject_if_stopped()?;
            self.inner.reject_during_disk_fault(rpc, body)?;
            // The sender waits for as long as the connection lives, so a hung disk must end its wait. These messages
            // can be repeated, even if they take effect later.
            let needs_disk = matches!(rpc, Rpc::Append | Rpc::Heartbeat | Rpc::Vote | Rpc::Snapshot);
            tokio::select! {
                biased;
                response = self.inner.dispatch_rpc(rpc, envelope, body) => response,
                fault = self.inner.admission.meter.health.until_writes_suspended(), if needs_disk => {
                    Err(RpcRejection::Stopped(fault))
                }
            }
        })
    }
}

impl Inner {
    fn check_envelope(&self, Envelope { cluster, from: _, to }: Envelope) -> Result<(), RpcRejection> {
        let mine = self.cluster_id();
        if to != self.raft_id {
            return Err(RpcRejection::OtherServer);
        }
        if cluster != mine && cluster != 0 && mine != 0 {
            return Err(RpcRejection::OtherCluster);
        }
        Ok(())
    }

    /// Rejects a request immediately if Raft has stopped, so that the caller knows the request had no effect.
    pub(crate) fn reject_if_stopped(&self) -> Result<(), RpcRejection> {
        if self.shut_down.load(Ordering::Acquire) {
            return Err(RpcRejection::Stopped("the agent is shutting down".to_owned()));
        }
        match &self.raft.metrics().borrow_watched().running_state {
            Ok(()) => Ok(()),
            Err(fatal) => Err(RpcRejection::Stopped(describe_fatal_error(fatal))),
        }
    }

    /// Rejects messages while the disk accepts no writes, because the messages would pile up in Raft.
    ///
    /// The rejected messages still show which server is the leader, and what it has committed. If the leader has
    /// committed entries that this server has not applied, the local state is marked as stale and is no longer used.
    /// Otherwise this server could, for example, keep accepting an ACL token that has been deleted. See also
    /// [`Inner::serve_old_state_without_leader`].
    fn reject_during_disk_fault(&self, rpc: Rpc, body: &[u8]) -> Result<(), RpcRejection> {
        let Some(fault) = self.disk_fault() else { return Ok(()) };
        if matches!(rpc, Rpc::Append | Rpc::Heartbeat) {
            let AppendEntriesRequest::<TypeConfig> { vote, leader_commit, .. } = decode_message(body)?;
            let falls_behind =
                !self.store.is_behind_leader() && leader_commit > self.raft.metrics().borrow_watched().last_applied;
            if falls_behind {
                self.has_usable_old_state.store(self.store.is_ready_for_stale_reads(), Ordering::Relaxed);
                self.store.mark_behind_leader_and_wake_readers();
            }
            self.record_contact_if_current_leader(&vote);
            self.leader_hint.send_if_modified(|hint| {
                let is_newer = Some(vote) > *hint;
                if is_newer {
                    *hint = Some(vote);
                }
                is_newer || falls_behind
            });
        }
        Err(RpcRejection::Stopped(fault))
    }

    /// Lets a server that a disk fault has left behind serve stale reads again once the leader is gone, as any other
    /// server without a leader does.
    pub(crate) fn serve_old_state_without_leader(&self) {
        if !self.has_current_contact() && self.has_usable_old_state.swap(false, Ordering::Relaxed) {
            self.store.advance_readiness(StateReadiness::Ready);
        }
    }

    async fn dispatch_rpc(
        self: &Arc<Self>,
        rpc: Rpc,
        envelope: Envelope,
        body: &[u8],
    ) -> Result<Vec<u8>, RpcRejection> {
        let raft = &self.raft;
        match rpc {
            Rpc::Append | Rpc::Heartbeat => {
                let request: AppendEntriesRequest<TypeConfig> = decode_message(body)?;
                let vote = request.vote;
                let last = request.last_log_id();
                let arrived = Instant::now();
                let known = request.leader_commit.max(request.prev_log_id);
                self.record_catch_up_target(known).await.map_err(disk_failure_rejection)?;
                // Record contact with the leader before the append, so that the contact time is current when watchers
                // learn of the leader. Record contact again after the append, because the disk may be slow.
                self.record_contact_if_current_leader(&vote);
                if rpc == Rpc::Heartbeat {
                    self.record_heartbeat(&vote);
                }
                drop(self.elections.gate.lock().await);
                let answer = raft.append_entries(request).await.map_err(raft_error_to_rejection)?;
                self.voting_restrictions().has_accepted_append |= answer.is_ok();
                self.record_contact_if_current_leader(&vote);
                if rpc == Rpc::Heartbeat {
                    self.links.record_own_response_time(arrived.elapsed());
                }
                Ok(encode_response(&AppendResponse::new(answer, last, stated_lease_ms(self.timing))))
            }
            Rpc::Vote => {
                let request = self.decode_and_check_vote_request(body)?;
                let response = self.vote(request).await.map_err(raft_error_to_rejection)?;
                // A server that started with an empty disk may have lost its data, so it normally waits for a leader
                // before it votes. The exception is a cluster's first election. If this vote was granted, the cluster
                // is new and nothing was lost, so stop waiting.
                self.voting_restrictions().awaits_leader &= !response.vote_granted;
                Ok(encode_response(&response))
            }
            Rpc::PreVote if is_probe_for_last_entry(&decode_message(body)?) => {
                // The sender has lost its last log record, and is asking all voters for their last entry. It will vote
                // only for a candidate that has the newest of the reported entries.
                //
                // If this server's log is incomplete, this server cannot be a candidate, so it reports no entry. If it
                // reported an entry that no other server has, the sender would wait forever for a candidate with that
                // entry.
                let last =
                    self.log.newest_log_id().filter(|last| !self.voting_restrictions().is_log_incomplete(Some(*last)));
                let vote = raft.server_metrics().borrow_watched().vote;
                Ok(encode_response(&VoteResponse::<TypeConfig>::new(vote, last, false)))
            }
            Rpc::PreVote => Ok(encode_response(&self.pre_vote(&self.decode_and_check_vote_request(body)?))),
            Rpc::TransferLeader if !self.may_campaign() => Err(RpcRejection::Abstains),
            Rpc::TransferLeader => match raft.handle_transfer_leader(decode_message(body)?).await {
                Ok(answer) => Ok(encode_response(&answer)),
                Err(fatal) => Err(RpcRejection::Stopped(describe_fatal_error(&fatal))),
            },
            Rpc::Snapshot => {
                let chunk: Chunk = decode_message(body)?;
                self.record_catch_up_target(chunk.meta.last_log_id).await.map_err(disk_failure_rejection)?;
                self.record_contact_if_current_leader(&chunk.vote);
                drop(self.elections.gate.lock().await);
                self.receive_snapshot_chunk(envelope.from, chunk).await.map(|answer| encode_response(&answer))
            }
            Rpc::Forward => Ok(encode_response(&self.propose_forwarded(decode_message(body)?).await)),
            Rpc::ReadIndex => {
                let mode = if decode_message(body)? { ReadMode::Quorum } else { ReadMode::Lease };
                match self.read_index(mode).await {
                    Ok(entry) => {
                        self.links.awaited_commit.raise(entry.map_or(0, |entry| entry.index));
                        Ok(encode_response(&entry.map_or(ReadIndexResponse::NotLeader, ReadIndexResponse::Entry)))
                    }
                    Err(ReadError::Stopped(why)) => Err(RpcRejection::Stopped(why)),
                    Err(ReadError::NoLeader) => Ok(encode_response(&ReadIndexResponse::NotLeader)),
                }
            }
            Rpc::Change => {
                let change = decode_message(body)?;
                Ok(encode_response(&self.change_membership_as_leader(&change, None).await))
            }
        }
    }

    /// Decodes a vote request. Rejects it if this server may have lost entries and therefore must not vote for the
    /// candidate.
    fn decode_and_check_vote_request(&self, body: &[u8]) -> Result<VoteMessage, RpcRejection> {
        let request: VoteMessage = decode_message(body)?;
        let own = self.log.newest_log_id();
        if self.voting_restrictions().may_vote(own, request.last_log_id) {
            Ok(request)
        } else {
            Err(RpcRejection::Abstains)
        }
    }

    /// Records contact with the leader that sent `vote`. Does nothing if this server has a newer vote, because the
    /// sender is then a former leader.
    fn record_contact_if_current_leader(&self, vote: &Vote) {
        if *vote >= self.raft.server_metrics().borrow_watched().vote {
            self.record_leader_contact();
        }
    }

    /// Measures the link, and keeps the sender's partial snapshot, whose next chunk may take minutes.
    fn record_heartbeat(&self, vote: &Vote) {
        self.links.record_heartbeat_arrival(*vote);
        // The lock is held while a chunk is written to the disk.
        if let Some(mut receiving) = self.receiving.try_lock()
            && let Some(partial) = receiving.as_mut().filter(|partial| partial.vote == *vote)
            && partial.meta.last_log_id > self.log.newest_log_id()
        {
            partial.touched = Instant::now();
        }
    }

    async fn propose_forwarded(&self, proposal: Proposal) -> ForwardResponse {
        let trace = TraceId(proposal.id);
        tracing::debug!(
            trace_id = %trace, request_id = trace.request_id(),
            "received a write forwarded by another server"
        );
        match self.propose_to_quorum(&SharedProposal(Arc::new(proposal)), None).await {
            Ok(ProposalOutcome::Applied(index, reply)) => ForwardResponse::Applied { index, reply },
            Ok(ProposalOutcome::NotProposed) | Err(WriteError::NoLeader) => ForwardResponse::NotLeader,
            Err(WriteError::Rejected(why)) => ForwardResponse::Rejected(why),
            Err(WriteError::Unknown | WriteError::Stopped(_) | WriteError::Suspended(_)) => ForwardResponse::Unknown,
        }
    }

    /// Receives a snapshot chunk, and installs the snapshot after the last chunk.
    async fn receive_snapshot_chunk(self: &Arc<Self>, from: u64, chunk: Chunk) -> Result<ChunkResponse, RpcRejection> {
        let vote = chunk.vote;
        let meta = chunk.meta.clone();
        if chunk.offset == 0 {
            self.disk.refresh().await;
        }
        let inner = Arc::clone(self);
        let snapshot = match run_blocking(move || inner.append_snapshot_chunk(from, chunk))
            .await
            .map_err(disk_failure_rejection)??
        {
            SnapshotProgress::Partial(offset) => return Ok(ChunkResponse::From(offset)),
            SnapshotProgress::Complete(snapshot) => snapshot,
        };
        let raft = self.raft.clone();
        // Install the snapshot in a separate task, so that the installation cannot be canceled midway. The task also
        // catches the panic that an inconsistent snapshot causes in Raft.
        let install = spawn(async move { raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await });
        match install.await {
            Ok(Ok(response)) => Ok(ChunkResponse::Whole(response)),
            Ok(Err(fatal)) => Err(RpcRejection::Stopped(describe_fatal_error(&fatal))),
            Err(_) => {
                Err(RpcRejection::Damaged("the received snapshot conflicts with this server's Raft log".to_owned()))
            }
        }
    }

    /// Whether the disk has space to receive a snapshot. A large snapshot is briefly on disk twice: in the spool and in
    /// its final file.
    fn has_space_for_snapshot(&self, size_bytes: u64) -> bool {
        let copies = if size_bytes <= IN_MEMORY_SNAPSHOT_BYTES_MAX { 1 } else { 2 };
        copies * size_bytes + SNAPSHOT_ACTIVATION_RESERVE_BYTES <= self.admission.meter.health.free_bytes()
    }

    /// Appends a chunk to the partial snapshot. May block.
    fn append_snapshot_chunk(self: &Arc<Self>, from: u64, chunk: Chunk) -> Result<SnapshotProgress, RpcRejection> {
        let Chunk { vote, meta, size_bytes, offset, bytes } = chunk;
        if size_bytes > SNAPSHOT_BYTES_MAX || offset.saturating_add(bytes.len() as u64) > size_bytes {
            let piece = bytes.len();
            return Err(RpcRejection::Damaged(format!(
                "a snapshot chunk of {piece} bytes at offset {offset} exceeds the snapshot size of {size_bytes} bytes"
            )));
        }
        let mut receiving = self.receiving.lock();
        if receiving.is_none() {
            spawn(expire_partial_snapshot(Arc::downgrade(self)));
        }
        let resumed = receiving.take().filter(|known| {
            known.from == from && known.vote == vote && known.meta == meta && known.size_bytes == size_bytes
        });
        let mut spool = match resumed {
            Some(known) => known.spool,
            None if !self.has_space_for_snapshot(size_bytes) => {
                return Err(disk_failure_rejection(std::io::ErrorKind::StorageFull.into()));
            }
            None if size_bytes <= IN_MEMORY_SNAPSHOT_BYTES_MAX => Box::new(Vec::new()),
            None => self.disk.spool().map_err(disk_failure_rejection)?,
        };
        if spool.size_bytes() == offset {
            spool.push_chunk(&bytes).map_err(disk_failure_rejection)?;
        }
        let received = spool.size_bytes();
        if received == size_bytes {
            return Ok(SnapshotProgress::Complete(spool.finish()));
        }
        *receiving = Some(PartialSnapshot { from, vote, meta, size_bytes, spool, touched: Instant::now() });
        Ok(SnapshotProgress::Partial(received))
    }
}

/// Discards a partial snapshot when its sender times out.
async fn expire_partial_snapshot(inner: std::sync::Weak<Inner>) {
    loop {
        let until = {
            let Some(inner) = inner.upgrade() else { return };
            let mut receiving = inner.receiving.lock();
            let Some(known) = receiving.as_ref() else { return };
            let until = known.touched + PARTIAL_SNAPSHOT_TIMEOUT;
            if until <= Instant::now() {
                *receiving = None;
                return;
            }
            until
        };
        tokio::time::sleep_until(until).await;
    }
}

fn disk_failure_rejection(error: std::io::Error) -> RpcRejection {
    RpcRejection::Stopped(format!("could not write to the disk: {error}"))
}

fn raft_error_to_rejection(error: RaftError<crate::types::TypeConfig>) -> RpcRejection {
    match error {
        RaftError::Fatal(fatal) => RpcRejection::Stopped(describe_fatal_error(&fatal)),
        RaftError::APIError(never) => match never {},
    }
}
