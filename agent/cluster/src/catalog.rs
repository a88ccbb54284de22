//! The interface through which anti-entropy accesses the catalog, on servers and on client agents.

use agent_core::encoding::{self, DecodeError};
use agent_core::state::tables::Index;
use agent_core::state::{Command, Reply};
use agent_node_rules::local::SyncResult;
use agent_node_rules::local::anti_entropy::CatalogNodeRecords;
use agent_raft::consensus::{ReadError, WriteError};
use agent_runtime::env::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A server's reply to another agent's write.
pub type WriteReply = Result<Reply, WriteError>;

/// Appends a Raft index to a catalog write or to its reply.
///
/// A write can wait in a paused server until its sender has given up and written a newer status through another server.
/// A write therefore carries the index of the last reply that its sender has seen. If one of its records has changed
/// since, the server replies `Bool(false)`. Only a sender that is still waiting repeats the write, with the new index.
///
/// # Panics
/// The message cannot be serialized.
pub fn encode_with_index(message: &impl Serialize, index: Index) -> Vec<u8> {
    postcard::to_vec(&(message, index)).expect("commands and replies are serializable")
}

/// Decodes the result of [`encode_with_index`].
///
/// # Errors
/// The message is malformed.
pub fn decode_with_index<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, Index), DecodeError> {
    encoding::from_bytes(bytes)
}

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
        Ok(Reply::Bool(false) | Reply::TxnRefused(_)) => SyncResult::Failed(crate::ServerError::Conflict.to_string()),
        Ok(Reply::Done | Reply::Bool(true) | Reply::Txn(_)) => SyncResult::Done,
        Err(error @ WriteError::Rejected(_)) => SyncResult::Deferred(error.to_string()),
        Err(error) => SyncResult::Failed(error.to_string()),
    }
}
