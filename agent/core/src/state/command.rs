//! The commands of the replicated log, and their results.
//!
//! A [`Proposal`] contains everything that servers must agree on: the command, the proposer's wall time and a unique
//! ID. It is stored as `[version][postcard]`. Variants and fields are only appended, and `tests/golden.rs` pins the
//! bytes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::bundle::BundleOp;
pub use super::catalog::Register;
pub use super::document::DocumentOp;
pub use super::kv::{KvOp, KvWrite};
use super::restore::Rules;
use super::tables::{
    AutopilotConfig, CheckId, Index, NodeName, PluginVersion, RestoreChunk, ServiceId, Session, SessionId, UnixMs,
};
pub use super::txn::{CatalogVerb, TxnFailure, TxnOp, TxnResult};
use super::{txn, write::Write};
use crate::history::Transition;
use crate::level::{Level, RECOVERY, ROLLOUTS, SNAPSHOTS, TLS};
use crate::plugin::digest::Digest;
use crate::watch::Topic;

/// The version byte in front of every stored command.
pub const COMMAND_VERSION: u8 = 1;

/// A command with the ID and timestamp that its proposer assigned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// Random, unique to this proposal: tells a retried write from a second one.
    pub id: u128,
    /// The proposer's wall clock.
    pub now_ms: UnixMs,
    /// What to do.
    pub command: Command,
}

/// A change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Add or update a node with optionally a service and checks. Indexes inside the records are ignored.
    Register(Box<Register>),
    /// Remove a check, a service or a whole node.
    Deregister {
        /// The node.
        node: NodeName,
        /// Only this service and its checks.
        service_id: Option<ServiceId>,
        /// Only this check.
        check_id: Option<CheckId>,
    },
    /// One key/value operation outside a transaction.
    Kv(KvOp),
    /// Create a session. The id was chosen by the proposer.
    SessionCreate(Box<Session>),
    /// End a session: its keys are released or deleted and get its lock-delay.
    SessionDestroy {
        /// The session.
        id: SessionId,
    },
    /// Do all of these or none.
    Txn(Vec<TxnOp>),
    /// Forget tombstones up to this index.
    TombstoneReap {
        /// The newest index to forget.
        up_to: Index,
    },
    /// Write how the leader cares for the servers. Indexes inside the record are ignored.
    Autopilot {
        /// What to write.
        config: Box<AutopilotConfig>,
        /// Write only if the record's modify index is this; zero means that there must be none.
        cas: Option<Index>,
    },
    /// A piece of a plugin's file. The first one begins the upload; one that is there already changes nothing.
    PluginChunk {
        /// Which file.
        digest: Digest,
        /// How many bytes the whole file has.
        size: u64,
        /// How many bytes come before this piece.
        offset: u64,
        /// The piece.
        #[serde(with = "super::stored::shared_bytes")]
        bytes: Arc<[u8]>,
    },
    /// Publish a file that is complete under a plugin's name, and have it run.
    PluginSet {
        /// What to publish. Its size and index are ignored.
        name: String,
        /// The file.
        version: Box<PluginVersion>,
        /// Publish only if the record's modify index is this; zero means that there must be none.
        cas: Option<Index>,
    },
    /// Remove a plugin's record, its key, and the files that no other record names.
    PluginRemove {
        /// The plugin.
        name: String,
    },
    /// Do all of these operations on documents, or none.
    Documents(Vec<DocumentOp>),
    /// A piece of a snapshot; with the last one that takes the place of the state.
    Restore(RestoreChunk),
    /// As [`Command::Restore`], for a larger snapshot, and without locking out the agents and tokens of either state.
    Recover(RestoreChunk),
    /// Applies the desired state from a hub: all of these operations, or none.
    ApplyBundle(Vec<BundleOp>),
}

impl Command {
    /// The level that an agent needs to understand it: see [`crate::level`].
    pub fn level(&self) -> Level {
        match self {
            Command::Register(_)
            | Command::Deregister { .. }
            | Command::Kv(_)
            | Command::SessionCreate(_)
            | Command::SessionDestroy { .. }
            | Command::Txn(_)
            | Command::TombstoneReap { .. }
            | Command::Autopilot { .. }
            | Command::PluginChunk { .. }
            | Command::PluginSet { .. }
            | Command::PluginRemove { .. } => 0,
            Command::Restore(_) => SNAPSHOTS,
            Command::Recover(_) => RECOVERY,
            Command::ApplyBundle(_) => ROLLOUTS,
            Command::Documents(ops) => ops.iter().map(DocumentOp::level).max().unwrap_or(TLS),
        }
    }

    /// Has the command's family apply it.
    pub(super) fn run(&self, write: &mut Write<'_>) -> Reply {
        match self {
            Command::Register(register) => write.register_whole(register).into(),
            Command::Deregister { node, service_id, check_id } => {
                write.deregister(node, service_id.as_deref(), check_id.as_deref());
                Reply::Done
            }
            Command::Kv(op) => write.kv_single(op),
            Command::SessionCreate(session) => write.session_create(session).into(),
            Command::SessionDestroy { id } => {
                write.session_end(id);
                Reply::Done
            }
            Command::Txn(ops) => txn::run(write, ops),
            Command::TombstoneReap { up_to } => {
                write.reap(*up_to);
                Reply::Done
            }
            Command::Autopilot { config, cas } => write.autopilot(config, *cas),
            Command::PluginChunk { digest, size, offset, bytes } => {
                write.plugin_chunk(digest, *size, *offset, bytes).into()
            }
            Command::PluginSet { name, version, cas } => match write.plugin_set(name, version, *cas) {
                Ok(written) => cas.map_or(Reply::Done, |_| Reply::Bool(written)),
                Err(refusal) => Reply::Refused(refusal),
            },
            Command::PluginRemove { name } => {
                write.plugin_remove(name);
                Reply::Done
            }
            Command::Documents(ops) => write.documents(ops),
            Command::Restore(piece) => write.restore(piece, Rules::Original).into(),
            Command::Recover(piece) => write.restore(piece, Rules::Recovery).into(),
            Command::ApplyBundle(ops) => write.apply_bundle(ops),
        }
    }
}

/// The result of applying a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyResult {
    /// The log index it was applied at.
    pub index: Index,
    /// The answer to the proposer.
    pub reply: Reply,
    /// What changed, for those who wait for it. Not part of the answer and not stored.
    pub changes: Vec<Topic>,
    /// The checks that came, went or changed their status. Not part of the answer either.
    pub turns: Vec<Transition>,
}

/// The state machine's answer. A refusal is an answer, not an error: the command was applied and changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Done: the answer to every command without a condition.
    Done,
    /// Whether a conditional write (`Cas`, `Lock`, `Unlock`, `DeleteCas`, `Autopilot` and `PluginSet` with an index,
    /// `Documents`) happened.
    Bool(bool),
    /// What a transaction read or wrote, in order; deletions leave nothing.
    Txn(Vec<TxnResult>),
    /// A transaction that was rolled back: what each failed operation said.
    TxnRefused(Vec<TxnFailure>),
    /// The command does not fit the state.
    Refused(Refusal),
}

impl From<Result<(), Refusal>> for Reply {
    /// The answer to a command that has no condition.
    fn from(outcome: Result<(), Refusal>) -> Reply {
        outcome.map_or_else(Reply::Refused, |()| Reply::Done)
    }
}

/// Why a command was refused. `Display` gives Consul's text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// A service, check or session names a node that is not registered.
    #[error("Missing node registration")]
    MissingNode,
    /// A check names a service that is not registered on its node.
    #[error("Missing service registration")]
    MissingService,
    /// A session names a check that is not registered on its node.
    #[error("Missing check '{0}' registration")]
    MissingCheck(CheckId),
    /// A session names a check that is critical.
    #[error("Check '{0}' is in critical state")]
    CriticalCheck(CheckId),
    /// A lock or unlock names no session.
    #[error("missing session")]
    MissingSession,
    /// A lock names a session that does not exist.
    #[error("{}", invalid_session(.0))]
    InvalidSession(SessionId),
    /// Anything else, in Consul's words.
    #[error("{0}")]
    Other(String),
    /// A plugin's file is not there up to where it should be.
    #[error("the plugin upload is not complete: resume the upload at byte offset {have}")]
    PluginIncomplete {
        /// How many bytes of it there are.
        have: u64,
    },
}

fn invalid_session(id: &str) -> String {
    match id.len() {
        UUID_TEXT_BYTES => format!("invalid session {id:?}"),
        _ => "failed session lookup: index error: UUID must be 36 characters".to_owned(),
    }
}

/// The length of a UUID in text form.
pub(super) const UUID_TEXT_BYTES: usize = 36;
