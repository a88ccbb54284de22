//! [`Leader`], the handle through which all leader-only work changes the state.

use std::sync::Arc;

use agent_core::level::{Level, raise_level_command};
use agent_core::state::tables::DocumentOp;
use agent_core::state::{ApplyResult, Command, Reply};
use agent_core::store::Store;
use agent_raft::{Consensus, LeaderTerm, ReadMode, WriteError};
use agent_runtime::telemetry::Metrics;

use super::levels::FeatureLevels;
use super::propose::{measure_write, propose_with};
use crate::ServerError;
use crate::server::refusal_as_error;

/// Runs work while this server is the leader. It cannot write by itself.
#[derive(Clone)]
pub struct LeaderScope {
    consensus: Consensus,
    levels: Arc<FeatureLevels>,
    metrics: Arc<Metrics>,
}

/// The leader's access to the replicated state for one [`LeaderTerm`]. Unlike those of [`crate::Server`], its writes
/// are never forwarded, so a former leader's decisions have no effect. Cheap to clone.
#[derive(Clone)]
pub struct Leader {
    /// The term to which all writes are bound.
    pub term: LeaderTerm,
    levels: Arc<FeatureLevels>,
    metrics: Arc<Metrics>,
}

impl LeaderScope {
    /// Creates the scope of the server that runs `consensus`.
    pub fn new(consensus: &Consensus, levels: &Arc<FeatureLevels>, metrics: &Arc<Metrics>) -> Self {
        LeaderScope { consensus: consensus.clone(), levels: Arc::clone(levels), metrics: Arc::clone(metrics) }
    }

    /// Runs `work` until this server's current or next term as the leader ends, and then drops it.
    pub async fn run_for_one_term<F: Future>(&self, work: impl FnOnce(Leader) -> F) {
        let term = self.consensus.wait_for_leader_term().await;
        tokio::select! {
            biased;
            () = term.ended() => return,
            _ = Box::pin(work(self.leader_for(term.clone()))) => {}
        }
        term.ended().await;
    }

    /// Runs `work` anew in each of this server's terms as the leader. Never returns.
    pub async fn run<F: Future>(self, mut work: impl FnMut(Leader) -> F) {
        loop {
            self.run_for_one_term(&mut work).await;
        }
    }

    /// The handle for a single task, if this server is the leader now.
    pub fn current(&self) -> Option<Leader> {
        self.consensus.leader_term().map(|term| self.leader_for(term))
    }

    fn leader_for(&self, term: LeaderTerm) -> Leader {
        Leader { term, levels: Arc::clone(&self.levels), metrics: Arc::clone(&self.metrics) }
    }
}

impl Leader {
    /// Confirms that this server still leads, and has applied every acknowledged write.
    ///
    /// # Errors
    /// The term has ended, or the quorum does not respond.
    pub async fn barrier(&self) -> Result<(), ServerError> {
        Ok(self.term.barrier(ReadMode::Lease).await?)
    }

    /// Proposes a command as [`super::propose::propose`] does.
    pub(crate) async fn propose(&self, command: Command) -> Result<ApplyResult, WriteError> {
        propose_with(|command| self.term.write(command), &self.levels, &self.metrics, command).await
    }

    /// Proposes a command, and waits until this server can read its result.
    ///
    /// # Errors
    /// The command was rejected or not acknowledged.
    pub async fn write(&self, command: Command) -> Result<ApplyResult, ServerError> {
        refusal_as_error(self.propose(command).await?)
    }

    /// Writes documents. Returns false if a check-and-set failed.
    ///
    /// # Errors
    /// The same as for [`Leader::write`].
    pub async fn write_documents(&self, ops: Vec<DocumentOp>) -> Result<bool, ServerError> {
        Ok(self.write(Command::Documents(ops)).await?.reply != Reply::Bool(false))
    }

    /// Writes a command that contains a check-and-set.
    ///
    /// # Errors
    /// Returns [`ServerError::Conflict`] if the check-and-set failed, and the errors of [`Leader::write`].
    pub async fn update(&self, command: Command) -> Result<(), ServerError> {
        if self.write(command).await?.reply == Reply::Bool(false) { Err(ServerError::Conflict) } else { Ok(()) }
    }

    /// Proposes the command that raises the feature level. This is the only command that may exceed the current level.
    pub(super) async fn raise_feature_level(&self, store: &Store, level: Level) -> Result<ApplyResult, WriteError> {
        measure_write(&self.metrics, None, self.term.write(store.read(|state| raise_level_command(state, level)))).await
    }
}
