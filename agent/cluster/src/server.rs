//! [`Server`] bundles the dependencies that an operation needs to read and change the replicated state.

use agent_core::state::tables::DocumentOp;
use agent_core::state::{ApplyResult, Command, Refusal, Reply, State};
use agent_core::store::Store;
use agent_http::message::ApiError;
use agent_raft::consensus::WriteError;
use agent_raft::{Consensus, ReadError, ReadMode};
use agent_runtime::env::Env;
use agent_runtime::telemetry::Metrics;
use hyper::StatusCode;

use crate::leader::levels::FeatureLevels;
use crate::leader::propose::propose;

/// A server's access to the replicated state. It checks no ACLs: callers authorize first.
///
/// Its writes are forwarded to the leader. Work that only the leader may do uses [`crate::leader::Leader`] instead.
#[derive(Clone, Copy)]
pub struct Server<'a> {
    /// The local datacenter.
    pub datacenter: &'a str,
    /// The clock and the source of randomness.
    pub env: &'a Env,
    /// This server's copy of the state.
    pub store: &'a Store,
    /// The Raft node.
    pub consensus: &'a Consensus,
    /// The datacenter's feature level. It keeps this server from using commands that older agents do not support.
    pub levels: &'a FeatureLevels,
    /// The metrics registry, which counts and times writes.
    pub metrics: &'a Metrics,
}

/// Why a read or write failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServerError {
    /// The leader did not confirm that the state is current.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The write was not acknowledged. It may still take effect.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The command was rejected. Nothing was written.
    #[error("{0}")]
    Refused(Refusal),
    /// A check-and-set lost a race. Nothing was written.
    #[error("the write conflicted with a concurrent change to the same data: try again")]
    Conflict,
}

impl From<ServerError> for ApiError {
    fn from(error: ServerError) -> ApiError {
        match error {
            ServerError::Conflict => ApiError::new(StatusCode::CONFLICT, error.to_string()),
            ServerError::Write(WriteError::Rejected(_)) => {
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
            }
            _ => ApiError::internal(error.to_string()),
        }
    }
}

impl Server<'_> {
    /// Reads this server's state, which may lag behind the leader's. See [`Server::barrier`].
    pub fn read<T>(&self, query: impl FnOnce(&State) -> T) -> T {
        self.store.read(query)
    }

    /// Waits until this server has applied every acknowledged write.
    ///
    /// # Errors
    /// There is no leader.
    pub async fn barrier(&self) -> Result<(), ServerError> {
        Ok(self.consensus.barrier(ReadMode::Lease).await?)
    }

    /// Proposes a command and waits for its result.
    ///
    /// # Errors
    /// The command was rejected or not acknowledged.
    pub async fn write(&self, command: Command) -> Result<ApplyResult, ServerError> {
        refusal_as_error(propose(self.consensus, self.levels, self.metrics, command).await?)
    }

    /// Writes documents and waits until this server can read them. Returns false if a check-and-set failed.
    ///
    /// # Errors
    /// Returns the errors of [`Server::write`] and [`Server::barrier`].
    pub async fn write_documents(&self, ops: Vec<DocumentOp>) -> Result<bool, ServerError> {
        let applied = self.write(Command::Documents(ops)).await?;
        self.barrier().await?;
        Ok(applied.reply != Reply::Bool(false))
    }

    /// Writes documents as [`Server::write_documents`] does, but returns an error if a check-and-set fails. Use this
    /// method if the caller cannot continue after losing a race.
    ///
    /// # Errors
    /// Returns [`ServerError::Conflict`] if a check-and-set failed. All other errors come from
    /// [`Server::write_documents`].
    pub async fn update_documents(&self, ops: Vec<DocumentOp>) -> Result<(), ServerError> {
        if self.write_documents(ops).await? { Ok(()) } else { Err(ServerError::Conflict) }
    }
}

pub(crate) fn refusal_as_error(applied: ApplyResult) -> Result<ApplyResult, ServerError> {
    match applied.reply {
        Reply::Refused(refusal) => Err(ServerError::Refused(refusal)),
        Reply::Done | Reply::Bool(_) | Reply::Txn(_) | Reply::TxnRefused(_) => Ok(applied),
    }
}

#[cfg(test)]
pub(crate) mod tests;
