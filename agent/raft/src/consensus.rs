//! The Raft handle: read barriers, leadership and shutdown.
//!
//! [`crate::start`] creates the handle, `crate::writes` proposes commands, [`crate::members`] changes the membership,
//! and `crate::serve` handles other servers' messages. No openraft type is exposed.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::store::Store;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::abstention::VotingRestrictions;
use crate::admission::WriteAdmission;
use crate::disk::{Disk, LogIntegrity};
use crate::election::Elections;
use crate::links::Links;
use crate::locks::LockDelayClock;
use crate::log::LogStore;
use crate::machine::StateMachine;
use crate::network::{Transport, TransportError, send_rpc, with_current_address};
use crate::proposals::ProposalTracker;
use crate::request_batcher::RequestBatcher;
use crate::serve::PartialSnapshot;
use crate::start::{ProposalStampFn, RaftTiming};
use crate::term::TermLease;
use crate::types::{Membership, TypeConfig, Vote, cluster_id_of, is_sole_voter, is_voter};
use crate::wire::{Envelope, Rpc, encode_with_envelope};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The delay before a write or read is retried.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(64));

/// A Raft member: a voter, or a server that will become one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The node ID, as a UUID string.
    pub id: String,
    /// The node name.
    pub node: String,
    /// The RPC address.
    pub address: SocketAddr,
    /// Whether the server counts toward the quorum.
    pub voter: bool,
}

/// The leader, as this server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, if one is known.
    pub leader: Option<Server>,
    /// Whether this server is the leader.
    pub is_self: bool,
    /// Raft's term.
    pub term: u64,
}

/// Statistics for `operator raft`, `agent/self` and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Raft's term.
    pub term: u64,
    /// The index of the last log entry.
    pub last_log_index: u64,
    /// The index of the last entry known to be committed.
    pub commit_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The last index included in the newest snapshot.
    pub snapshot_index: u64,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// `default`: the leader holds its lease.
    Lease,
    /// `consistent`: the leader confirms its leadership with a quorum.
    Quorum,
}

/// Why a write was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum WriteError {
    /// No leader was found within the hold time (`rpc_hold_timeout`). Nothing was written by this call.
    #[error("No cluster leader")]
    NoLeader,
    /// The outcome is unknown: the entry may or may not be applied later.
    #[error("leadership lost while committing log")]
    Unknown,
    /// Raft has stopped: the disk is damaged or the agent is shutting down.
    #[error("raft has stopped: {0}")]
    Stopped(String),
    /// The leader is short of disk space or memory. Nothing was written.
    #[error("the write was rejected: {0}")]
    Rejected(String),
    /// The disk failed during the write. The write still takes effect if the disk recovers before the server stops.
    #[error("the write is not stored, but may take effect later: {0}")]
    Suspended(String),
}

/// The reason a read could not be served in the requested mode. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReadError {
    /// No leader was found within the hold time (`rpc_hold_timeout`).
    #[error("No cluster leader")]
    NoLeader,
    /// Raft has stopped.
    #[error("raft has stopped: {0}")]
    Stopped(String),
}

/// The consensus handle. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) raft: Raft,
    pub(crate) raft_id: u64,
    pub(crate) server: Server,
    pub(crate) timing: RaftTiming,
    pub(crate) links: Arc<Links>,
    pub(crate) elections: Elections,
    /// The read index that this server has not applied in time; zero if there is none.
    pub(crate) overdue_index: AtomicU64,
    /// Notified when `overdue_index` is set.
    pub(crate) fell_behind: Notify,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) stamp: ProposalStampFn,
    pub(crate) hold_time: Duration,
    /// The `ReadMode::Lease` reads that are waiting for the leader's confirmation.
    pub(crate) lease_reads: Arc<RequestBatcher<Result<(), ReadError>>>,
    pub(crate) quorum_reads: Arc<RequestBatcher<Result<(), ReadError>>>,
    /// The lock that is held while this server, as leader, changes the membership.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// The snapshot that another server is sending.
    pub(crate) receiving: Mutex<Option<PartialSnapshot>>,
    /// The time at which this server last had contact with the leader, or last gained or lost leadership.
    pub(crate) heard: Mutex<Option<Instant>>,
    /// The restrictions on this server's votes, which apply if it may have lost log entries.
    pub(crate) voting_restrictions: Mutex<VotingRestrictions>,
    /// The lock that is held while the `LogRecoveryState` is written.
    pub(crate) storing: tokio::sync::Mutex<()>,
    pub(crate) log: LogStore,
    pub(crate) admission: WriteAdmission,
    /// A hint about which server is the leader, for use while the local disk accepts no writes.
    ///
    /// During that time, this server rejects messages from leaders. It still saves the newest `Vote` from those
    /// messages here, because a `Vote` names its leader.
    pub(crate) leader_hint: watch::Sender<Option<Vote>>,
    /// The state of this server's current [`crate::LeaderTerm`].
    pub(crate) leader_term: watch::Sender<Option<Arc<TermLease>>>,
    /// Notified repeatedly while this server has no leader.
    pub(crate) leader_lost: Notify,
    pub(crate) lock_delays: Arc<LockDelayClock>,
    pub(crate) store: Arc<Store>,
    /// Whether this server is the only voter, is the leader, and has applied all entries from before its election.
    pub(crate) alone: AtomicBool,
    /// Whether the state was ready for stale reads when a disk fault left it behind the leader's.
    pub(crate) has_usable_old_state: AtomicBool,
    /// The in-flight proposals of this server as leader.
    pub(crate) proposals: ProposalTracker,
    /// Whether [`Consensus::remove_self_from_cluster`] was called, after which the log is no longer replicated to this
    /// server.
    pub(crate) resigned: AtomicBool,
    /// Whether [`Consensus::shutdown`] was called. The flag is set before anything stops.
    pub(crate) shut_down: AtomicBool,
}

impl fmt::Debug for Consensus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consensus").field("server", &self.inner.server).finish_non_exhaustive()
    }
}

impl Consensus {
    /// Waits until a read of the local state is as fresh as `mode` requires.
    ///
    /// While this server is the only voter, the call costs one atomic load. This fast path is safe for three reasons.
    /// First, no entry commits without this server, so no other server can acknowledge a write. Second, each write is
    /// visible in the store before it is acknowledged, so the store has every write acknowledged before this call.
    /// Third, the set of voters changes only through this handle, which disables the fast path before it proposes the
    /// change. When the fast path does not apply, concurrent callers share one request to the leader.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn barrier(&self, mode: ReadMode) -> Result<(), ReadError> {
        if self.inner.alone.load(Ordering::Acquire) {
            return Ok(());
        }
        // Boxed to keep the future small for reads on a single server.
        let result = Box::pin(self.inner.run_read_barrier(mode)).await;
        tracing::debug!(?mode, ok = result.is_ok(), "finished the Raft consistency check for a read");
        result
    }

    /// How long a request waits for a leader (`rpc_hold_timeout`), plus the time that a slow link needs.
    pub fn hold_time(&self) -> Duration {
        self.inner.hold_time()
    }

    /// Whether this server has a leader, but needs so long to catch up that the leader should serve its requests.
    pub fn is_lagging(&self) -> bool {
        let index = self.inner.overdue_index.load(Ordering::Relaxed);
        index > 0 && self.stats().applied_index < index && self.has_leader()
    }

    /// Waits until a pending [`Consensus::barrier`] finds that this server [is lagging](Consensus::is_lagging).
    pub async fn wait_until_lagging(&self) {
        self.inner.fell_behind.notified().await;
    }

    /// The current leader and term.
    pub fn leadership(&self) -> Leadership {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let current = self.inner.current_leader(&metrics);
        let leader = current.and_then(|leader| self.server(membership, leader));
        let is_self = current == Some(self.inner.raft_id);
        Leadership { leader, is_self, term: metrics.vote.leader_id.term }
    }

    /// Returns the current term, but only if this server ran for election in that term.
    pub fn current_term_if_voted_for_self(&self) -> Option<u64> {
        let candidate = self.inner.raft.server_metrics().borrow_watched().vote.leader_id;
        (candidate.voted_for == self.inner.raft_id).then_some(candidate.term)
    }

    /// The time since the last contact with the leader; `None` if there was no contact since startup. On the leader,
    /// the result is zero while the leader is in contact with a quorum, and otherwise the time since that contact was
    /// lost.
    pub fn last_contact(&self) -> Option<Duration> {
        if self.inner.alone.load(Ordering::Acquire) {
            return Some(Duration::ZERO);
        }
        let leads = self.inner.raft.server_metrics().borrow_watched().current_leader == Some(self.inner.raft_id);
        if leads && self.inner.has_recent_leader_contact() {
            Some(Duration::ZERO)
        } else {
            self.inner.time_without_leader_contact()
        }
    }

    /// The cluster ID, chosen at random when the cluster was formed. `None` until this server is a member.
    pub fn cluster_id(&self) -> Option<u128> {
        Some(self.inner.cluster_id()).filter(|cluster| *cluster != 0)
    }

    /// Whether this server is in contact with a leader, or is a leader in contact with a quorum. Raft itself keeps
    /// reporting the old leader until a new one is elected. Every read calls this method, so it does not allocate.
    pub fn has_leader(&self) -> bool {
        if self.inner.alone.load(Ordering::Acquire) {
            return true;
        }
        let is_known = self.inner.current_leader(&self.inner.raft.server_metrics().borrow_watched()).is_some();
        is_known && self.inner.has_recent_leader_contact()
    }

    /// The time since this server's last contact with a leader or, as the leader, with a quorum. `None` if there was no
    /// contact.
    pub fn time_without_leader_contact(&self) -> Option<Duration> {
        self.inner.time_without_leader_contact()
    }

    /// The leader to report to operators; `None` unless [`Consensus::has_leader`] is true.
    pub fn known_leader(&self) -> Option<Server> {
        self.leadership().leader.filter(|_| self.has_leader())
    }

    /// Waits until [`Consensus::leadership`] differs from `seen`. Stays pending once Raft has stopped.
    pub async fn wait_for_leadership_change(&self, seen: &Leadership) -> Leadership {
        let mut metrics = self.inner.raft.server_metrics();
        let mut hint = self.inner.leader_hint.subscribe();
        loop {
            drop(metrics.borrow_and_update());
            let now = self.leadership();
            if now != *seen {
                return now;
            }
            tokio::select! {
                biased;
                changed = metrics.changed() => if changed.is_err() {
                    std::future::pending::<()>().await;
                },
                _ = hint.changed() => {}
            }
        }
    }

    /// The Raft members with their current addresses, ordered by Raft ID.
    pub fn servers(&self) -> Vec<Server> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.nodes().filter_map(|(id, _)| self.server(membership, *id)).collect()
    }

    /// The servers as recorded in the log's membership. Each server has the name and address from its last
    /// [`Change::Add`].
    ///
    /// [`Change::Add`]: crate::Change::Add
    pub fn servers_as_recorded_in_log(&self) -> Vec<Server> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.nodes().map(|(id, node)| node.to_server(is_voter(membership, *id))).collect()
    }

    fn server(&self, membership: &Membership, id: u64) -> Option<Server> {
        self.inner.server(membership, id)
    }

    /// Returns statistics for operators.
    pub fn stats(&self) -> Stats {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<crate::types::LogId>| id.map_or(0, |id| id.index);
        Stats {
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            commit_index: index(&metrics.local_committed),
            applied_index: index(&metrics.last_applied),
            snapshot_index: index(&metrics.snapshot),
        }
    }

    /// The term and index of the last entry in this server's log, and whether entries were lost to damage.
    pub fn log_end(&self) -> (Option<(u64, u64)>, bool) {
        let is_damaged = self.inner.voting_restrictions.lock().recovery_state.integrity == LogIntegrity::Damaged;
        (self.inner.log.newest_log_id().map(|id| (id.leader_id.term, id.index)), is_damaged)
    }

    /// Triggers a snapshot, after which the earlier log is purged. This also happens automatically as the log grows.
    pub async fn compact(&self) {
        // Ignore the error: the trigger fails if Raft has stopped, and `wait_for_fatal_error` reports an unexpected
        // stop.
        self.inner.raft.trigger().snapshot().await.ok();
    }

    /// Waits until Raft stops on its own, and returns the reason: a damaged disk or a violated invariant.
    ///
    /// No more writes are acknowledged, so the agent should exit. Stays pending after [`Consensus::shutdown`].
    pub async fn wait_for_fatal_error(&self) -> String {
        let mut metrics = self.inner.raft.server_metrics();
        // Wait for the metrics channel to close, which happens when Raft stops. The channel is updated only when
        // leadership or membership changes, so ordinary traffic does not wake this task.
        while metrics.changed().await.is_ok() {}
        if self.inner.shut_down.load(Ordering::Acquire) {
            std::future::pending::<()>().await;
        }
        match &self.inner.raft.metrics().borrow_watched().running_state {
            Err(fatal) => describe_fatal_error(fatal),
            Ok(()) => "the raft task has exited".to_owned(),
        }
    }

    /// Stops Raft. Returns when nothing more will be written to disk and the file can be opened again.
    pub async fn shutdown(&self) {
        self.inner.shut_down.store(true, Ordering::Release);
        self.inner.alone.store(false, Ordering::Release);
        // Close the disk if writes are suspended, because Raft cannot shut down while it is blocked on a suspended
        // write.
        let unblock = async {
            self.inner.admission.meter.health.until_writes_suspended().await;
            self.inner.disk.close().await;
            std::future::pending().await
        };
        let stopped = tokio::select! {
            biased;
            stopped = self.inner.raft.shutdown() => stopped,
            never = unblock => never,
        };
        if let Err(error) = stopped {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        self.inner.disk.close().await;
    }
}

/// The location of the leader.
pub(crate) enum LeaderLocation {
    Local,
    Remote(u64, Server),
    Unknown,
}

impl Inner {
    /// Returns a member with its current address. If the member is this server, the name and address come from the
    /// local configuration.
    pub(crate) fn server(&self, membership: &Membership, id: u64) -> Option<Server> {
        let voter = is_voter(membership, id);
        if id == self.raft_id {
            return Some(Server { voter, ..self.server.clone() });
        }
        membership.get_node(&id).map(|node| with_current_address(&*self.transport, node.to_server(voter)))
    }

    pub(crate) fn cluster_id(&self) -> u128 {
        let in_log = cluster_id_of(self.raft.server_metrics().borrow_watched().membership_config.membership());
        // Fall back to the stored cluster ID. A repair discards the log, including the membership. The server still
        // belongs to its cluster, so it must not join or form a different one.
        if in_log == 0 { self.voting_restrictions().recovery_state.cluster } else { in_log }
    }

    /// Returns the Raft ID of the current leader. Raft's metrics are not sufficient, because they can be stale: they
    /// show a new leader only after Raft has stored a vote, even if the new leader is this server.
    pub(crate) fn current_leader(&self, metrics: &RaftServerMetrics<TypeConfig>) -> Option<u64> {
        if self.alone.load(Ordering::Acquire) {
            return Some(self.raft_id);
        }
        let hint = self.leader_hint.borrow().filter(|hint| *hint >= metrics.vote && self.disk_fault().is_some());
        hint.map(|hint| hint.leader_id.voted_for).or(metrics.current_leader)
    }

    pub(crate) fn leader(&self) -> LeaderLocation {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        match self.current_leader(&metrics) {
            Some(id) if id == self.raft_id => LeaderLocation::Local,
            Some(id) => match self.server(metrics.membership_config.membership(), id) {
                Some(server) => LeaderLocation::Remote(id, server),
                None => LeaderLocation::Unknown,
            },
            None => LeaderLocation::Unknown,
        }
    }

    /// Sends an RPC to another server.
    pub(crate) async fn send_rpc<A: serde::de::DeserializeOwned>(
        &self,
        (to, server): (u64, &Server),
        rpc: Rpc,
        message: &impl Serialize,
    ) -> Result<A, TransportError> {
        let envelope = Envelope { cluster: self.cluster_id(), from: self.raft_id, to };
        send_rpc(&*self.transport, server, rpc, encode_with_envelope(envelope, message)).await
    }

    pub(crate) fn hold_time(&self) -> Duration {
        self.hold_time + 2 * self.links.slack()
    }

    /// The time since the last contact with the leader or, on the leader, since a quorum's last acknowledgment. `None`
    /// if there was no contact since startup.
    pub(crate) fn time_without_leader_contact(&self) -> Option<Duration> {
        if is_sole_voter(self.raft.server_metrics().borrow_watched().membership_config.membership(), self.raft_id) {
            return Some(Duration::ZERO);
        }
        let acked = self.raft.data_metrics().borrow_watched().last_quorum_acked.map(|at| at.elapsed());
        // `acked` is the time since a quorum last acknowledged this server as leader. It is `None` on a follower, and
        // on a new leader that has had no responses yet. The fallback is `heard`: the time since the last contact with
        // a leader, or since the last change of leadership.
        let heard = || self.heard.lock().map(|at| at.elapsed());
        // A former leader keeps its `acked` value until it has written its new vote to disk. A disk fault prevents that
        // write, so `acked` can keep growing even though the server hears from the new leader. During a disk fault,
        // therefore, use the smaller of `acked` and `heard`.
        if self.disk_fault().is_some() { acked.into_iter().chain(heard()).min() } else { acked.or_else(heard) }
    }

    /// Whether this server has heard from the leader within [`Links::contact_timeout`]. On the leader itself, whether it
    /// has heard from a quorum in that time. See [`Inner::time_without_leader_contact`].
    pub(crate) fn has_recent_leader_contact(&self) -> bool {
        self.time_without_leader_contact().is_some_and(|silence| silence < self.links.contact_timeout())
    }

    /// Whether that contact is so recent that no follower should want an election yet. A leader without it appends
    /// nothing to its log, so that the caller can try the next leader.
    pub(crate) fn has_current_contact(&self) -> bool {
        self.time_without_leader_contact()
            .is_some_and(|silence| silence < self.timing.election_max + self.links.slack())
    }

    /// Records contact with the leader.
    pub(crate) fn record_leader_contact(&self) {
        *self.heard.lock() = Some(Instant::now());
    }
}

/// The deadline and backoff of a request that waits for a leader.
pub(crate) struct LeaderWaitBackoff {
    until: Instant,
    backoff: Backoff,
}

/// No leader was found within the hold time (`rpc_hold_timeout`).
pub(crate) struct LeaderWaitTimeoutError;

impl LeaderWaitBackoff {
    pub(crate) fn new(time: Duration) -> Self {
        LeaderWaitBackoff { until: Instant::now() + time, backoff: BACKOFF }
    }

    /// Waits before the next retry, with exponential backoff.
    pub(crate) async fn wait_before_retry(&mut self) -> Result<(), LeaderWaitTimeoutError> {
        let next = Instant::now() + self.backoff.next_delay();
        if next > self.until {
            return Err(LeaderWaitTimeoutError);
        }
        tokio::time::sleep_until(next).await;
        Ok(())
    }
}

/// Describes why Raft stopped, using the original error's message.
pub(crate) fn describe_fatal_error(fatal: &Fatal<TypeConfig>) -> String {
    match fatal {
        Fatal::StorageError(error) => error.to_string(),
        Fatal::Panicked => "raft stopped because an internal consistency check failed".to_owned(),
        Fatal::Stopped => "raft is shutting down".to_owned(),
    }
}

#[cfg(test)]
mod tests;
