//! The catalog as anti-entropy uses it, on servers and on client agents.

use agent_core::local::SyncResult;
use agent_core::local::anti_entropy::Remote;
use agent_core::state::tables::Index;
use agent_core::state::{Command, Reply};
use agent_raft::consensus::{ReadError, WriteError};
use agent_runtime::env::BoxFuture;

/// Where the catalog is read and written: Raft on a server, whichever server answers on a client.
pub trait Catalog: Send + Sync {
    /// Writes `command` and waits until it is applied.
    fn write<'a>(&'a self, command: Command, token: &'a str) -> BoxFuture<'a, SyncResult>;

    /// The tokens to try for `command`, in order. `given` is the token of its service or check, or empty.
    fn tokens(&self, _command: &Command, given: &str) -> Vec<String> {
        vec![given.to_owned()]
    }

    /// The records of the node `name`, as fresh as the leader's, and their index; waits until that is past `past`. An
    /// index that these servers never had waits for nothing.
    fn read<'a>(&'a self, name: &'a str, past: Index) -> BoxFuture<'a, Result<(Index, Remote), ReadError>>;

    /// How many members the cluster has, as far as known.
    fn members(&self) -> usize;

    /// Tells the servers that this agent is there: they may be new and know nobody. A server is known to the others.
    fn introduce(&self) {}

    /// Resolves when there is somebody to write to to whom nothing may have been written yet; at once when there is
    /// already. `seen` is this call's own memory, zero at first.
    fn servers_changed<'a>(&'a self, seen: &'a mut u64) -> BoxFuture<'a, ()>;
}

/// Converts the outcome of a write that ACLs did not deny.
pub fn sync_result(outcome: Result<Reply, WriteError>) -> SyncResult {
    match outcome {
        Ok(Reply::Refused(refusal)) => SyncResult::Failed(refusal.to_string()),
        Ok(Reply::Done | Reply::Bool(_) | Reply::Txn(_) | Reply::TxnRefused(_)) => SyncResult::Done,
        Err(error @ WriteError::Rejected(_)) => SyncResult::Deferred(error.to_string()),
        Err(error) => SyncResult::Failed(error.to_string()),
    }
}
