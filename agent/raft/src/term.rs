//! The scope of the leader's work.
//!
//! A leader decides from what only it knows: session deadlines, its view of gossip, the silence of its followers. That
//! knowledge is worthless after another server may have led. Such work therefore gets a [`LeaderTerm`], whose writes
//! are never forwarded. One task starts and ends these terms, and reports the loss of the leader to blocking queries.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_core::state::{ApplyResult, Command};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::consensus::{Consensus, Inner, ReadError, ReadMode, WriteError};
use crate::disk::BoxFuture;
use crate::members::{Change, ChangeError, ChangeResponse};
use crate::types::is_sole_voter;

/// A period in which this server leads and has a quorum. Cheap to clone.
///
/// It starts once the server has applied its whole log. It ends with Raft's term, or when the quorum is lost. If the
/// quorum returns within Raft's term, a new `LeaderTerm` starts.
#[derive(Clone)]
pub struct LeaderTerm {
    consensus: Consensus,
    lease: Arc<TermLease>,
}

/// The state that all clones of a [`LeaderTerm`] share.
pub(crate) struct TermLease {
    raft_term: u64,
    /// When the term ends unless a quorum responds; `None` for the only voter. An expired lease is never extended, so
    /// it does not matter which task runs first after a pause.
    expires: Mutex<Option<Instant>>,
}

impl LeaderTerm {
    pub(crate) fn raft_term(&self) -> u64 {
        self.lease.raft_term
    }

    /// Whether the term has not ended.
    pub fn is_current(&self) -> bool {
        self.lease.expires.lock().is_none_or(|at| Instant::now() < at)
            && self.consensus.inner.term_as_leader() == Some(self.raft_term())
    }

    /// Whether this leader rejects new data for lack of memory.
    pub fn is_memory_short(&self) -> bool {
        self.consensus.is_memory_short()
    }

    /// Whether a quorum has responded so recently that [`LeaderTerm::barrier`] would probably succeed.
    pub fn is_serving(&self) -> bool {
        let inner = &self.consensus.inner;
        self.is_current()
            && (inner.alone.load(Ordering::Acquire) || inner.disk_fault().is_none() && inner.has_current_contact())
    }

    /// Resolves when the term has ended.
    pub async fn ended(&self) {
        let mut current = self.consensus.inner.leader_term.subscribe();
        let _ = current.wait_for(|lease| lease.as_ref().is_none_or(|lease| !Arc::ptr_eq(lease, &self.lease))).await;
    }

    /// Waits as [`Consensus::barrier`] does.
    ///
    /// # Errors
    /// Also returns [`ReadError::NoLeader`] if the term has ended.
    pub async fn barrier(&self, mode: ReadMode) -> Result<(), ReadError> {
        self.consensus.barrier(mode).await?;
        if self.is_current() { Ok(()) } else { Err(ReadError::NoLeader) }
    }

    /// Writes as [`Consensus::write`] does, but only to this server's log, and only in this term.
    ///
    /// # Errors
    /// Also returns [`WriteError::NoLeader`] if the term has ended.
    pub fn write(&self, command: Command) -> BoxFuture<'_, Result<ApplyResult, WriteError>> {
        Box::pin(self.consensus.inner.write(command, Some(self)))
    }

    /// Changes the membership, but only in this term.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if the change fails, its outcome is unknown, or the term has ended.
    pub fn change_membership<'a>(&'a self, change: &'a Change) -> BoxFuture<'a, Result<(), ChangeError>> {
        Box::pin(async move {
            match self.consensus.inner.change_membership_as_leader(change, Some(self)).await {
                ChangeResponse::Done => Ok(()),
                ChangeResponse::NotLeader => Err(ChangeError::NoLeader),
                ChangeResponse::Failed(error) => Err(error),
            }
        })
    }
}

impl Consensus {
    /// This server's current term as the leader, if it has one.
    pub fn leader_term(&self) -> Option<LeaderTerm> {
        let lease = self.inner.leader_term.borrow().clone()?;
        Some(LeaderTerm { consensus: self.clone(), lease }).filter(LeaderTerm::is_current)
    }

    /// Waits until this server has a term as the leader.
    pub async fn wait_for_leader_term(&self) -> LeaderTerm {
        let mut current = self.inner.leader_term.subscribe();
        loop {
            if let Some(term) = self.leader_term() {
                return term;
            }
            current.changed().await.expect("the sender is part of this handle");
        }
    }

    /// Resolves within an election timeout once [`Consensus::has_leader`] is false.
    pub fn wait_for_leader_loss(&self) -> impl Future<Output = ()> {
        self.inner.leader_lost.notified()
    }

    /// Starts, extends or ends this server's term. Returns the delay until the next call; `None` if only a change of
    /// Raft's metrics requires one.
    async fn update_leader_term(&self) -> Option<Duration> {
        let inner = &self.inner;
        if let Some(term) = self.leader_term() {
            let extended = inner.lease_expiry();
            let mut expires = term.lease.expires.lock();
            if expires.is_none_or(|at| Instant::now() < at) {
                *expires = extended;
                return extended.map(|_| inner.timing.election_max);
            }
        }
        inner.end_leader_term();
        inner.serve_old_state_without_leader();
        if !self.has_leader() {
            inner.leader_lost.notify_waiters();
        }
        let Some(raft_term) = inner.term_as_leader() else { return Some(inner.timing.election_max) };
        let deposed = async {
            while inner.term_as_leader() == Some(raft_term) && self.has_leader() {
                sleep(inner.timing.heartbeat).await;
            }
        };
        let is_ready = tokio::select! {
            biased;
            is_applied = inner.apply_whole_log() => is_applied,
            () = deposed => false,
        };
        if is_ready {
            inner
                .leader_term
                .send_replace(Some(Arc::new(TermLease { raft_term, expires: Mutex::new(inner.lease_expiry()) })));
        }
        Some(inner.timing.heartbeat)
    }
}

impl Inner {
    /// Raft's term, if this server is the leader.
    pub(crate) fn term_as_leader(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (self.current_leader(&metrics) == Some(self.raft_id)).then_some(metrics.vote.leader_id.term)
    }

    fn lease_expiry(&self) -> Option<Instant> {
        let now = Instant::now();
        let silence = self.time_without_leader_contact().unwrap_or(Duration::MAX);
        let needs_others = !is_sole_voter(self.membership().membership(), self.raft_id);
        needs_others.then(|| now + self.links.contact_timeout().saturating_sub(silence))
    }

    /// Confirms the leadership, and waits until the log is applied. A write of an ended [`LeaderTerm`], such as the end
    /// of a session, can still be in the log.
    async fn apply_whole_log(&self) -> bool {
        self.alone.load(Ordering::Acquire)
            || matches!(self.read_index(ReadMode::Quorum).await, Ok(Some(_)))
                && self.raft.watch_apply_progress().wait_until_ge(&self.log.newest_log_id()).await.is_ok()
    }

    fn end_leader_term(&self) {
        self.leader_term
            .send_if_modified(|lease| lease.take().map(|ended| *ended.expires.lock() = Some(Instant::now())).is_some());
    }
}

/// Starts and ends this server's terms until Raft stops.
pub(crate) async fn run(weak: Weak<Inner>) {
    let Some(mut metrics) = weak.upgrade().map(|inner| inner.raft.server_metrics()) else { return };
    while let Some(inner) = weak.upgrade() {
        drop(metrics.borrow_and_update());
        let delay = Consensus { inner }.update_leader_term().await;
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { break },
            () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
        }
    }
    if let Some(inner) = weak.upgrade() {
        inner.end_leader_term();
    }
}
