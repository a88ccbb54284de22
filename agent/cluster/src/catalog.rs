//! The interface through which anti-entropy accesses the catalog, on servers and on client agents.

use agent_core::local::SyncResult;
use agent_core::local::anti_entropy::CatalogNodeRecords;
use agent_core::state::tables::Index;
use agent_core::state::{Command, Reply};
use agent_raft::consensus::{ReadError, WriteError};
use agent_runtime::env::BoxFuture;

/// Reads and writes the catalog: through Raft on a server, or through any reachable server on a client agent.
pub trait Catalog: Send + Sync {
    /// Writes `command` and waits until it is applied.
    fn write<'a>(&'a self, command: Command, token: &'a str) -> BoxFuture<'a, SyncResult>;

    /// The tokens to try for `command`, in order. `given` is the token of the command's service or check, and is empty
    /// if there is none.
    fn tokens(&self, _command: &Command, given: &str) -> Vec<String> {
        vec![given.to_owned()]
    }

    /// Reads the catalog records of the node `name`, and returns them with their modify index. The result is as current
    /// as the leader's state.
    ///
    /// This is a blocking query: it waits until the records' index exceeds `past`. It returns at once if `past` is
    /// greater than the servers' current index.
    fn read<'a>(&'a self, name: &'a str, past: Index) -> BoxFuture<'a, Result<(Index, CatalogNodeRecords), ReadError>>;

    /// The number of known cluster members.
    fn members(&self) -> usize;

    /// Announces this agent to the servers through gossip. This is needed because a newly started server may have an
    /// empty member list. Only client agents use this method.
    fn introduce(&self) {}

    /// Waits until a new server appears. A new server may have missed this agent's earlier writes.
    ///
    /// A client agent waits for a server to be added. A server waits for the leader of a new term. The future resolves
    /// immediately if that has happened since the previous call. `seen` holds state between calls, and starts at zero.
    fn wait_for_new_server<'a>(&'a self, seen: &'a mut u64) -> BoxFuture<'a, ()>;
}

/// Converts the outcome of a write to a result for anti-entropy. ACL denials must be handled before this call.
pub fn to_sync_result(outcome: Result<Reply, WriteError>) -> SyncResult {
    match outcome {
        Ok(Reply::Refused(refusal)) => SyncResult::Failed(refusal.to_string()),
        Ok(Reply::Done | Reply::Bool(_) | Reply::Txn(_) | Reply::TxnRefused(_)) => SyncResult::Done,
        Err(error @ WriteError::Rejected(_)) => SyncResult::Deferred(error.to_string()),
        Err(error) => SyncResult::Failed(error.to_string()),
    }
}
