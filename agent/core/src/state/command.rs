//! The commands of the replicated log, and their results.
//!
//! A [`Proposal`] contains everything that servers must agree on: the command, the proposer's wall time and a unique
//! ID. A proposal is stored as `[version][postcard]`. Add new variants and fields only at the end. `tests/golden.rs`
//! verifies that the encoded bytes do not change.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::bundle::BundleOp;
pub use super::catalog::Register;
pub use super::document::DocumentOp;
pub use super::kv::{KvOp, KvWrite};
use super::plugin::{FILE_BYTES_MAX, RELEASE_FILE_BYTES_MAX};
use super::restore::RestoreRulesVersion;
use super::tables::{
    AutopilotConfig, Check, CheckId, Index, NodeName, PluginVersion, RestoreChunk, ServiceId, Session, SessionId,
    UnixMs,
};
pub use super::txn::{CatalogVerb, TxnFailure, TxnOp, TxnResult};
use super::{txn, write::WriteContext};
use crate::digest::Digest;
use crate::history::CheckTransition;
use crate::level::{BASE_LEVEL, Level};
use crate::watch::Topic;

/// The version byte in front of every stored command.
pub(crate) const COMMAND_VERSION: u8 = 1;

/// A command with the ID and timestamp that its proposer assigned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// A random, unique ID that distinguishes a retried write from a new write.
    pub id: u128,
    /// The proposer's wall clock.
    pub now_ms: UnixMs,
    /// The command to apply.
    pub command: Command,
}

/// A change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Add or update a node, optionally with a service and checks. Indexes inside the records are ignored.
    Register(Box<Register>),
    /// Remove a check, a service or a whole node.
    Deregister {
        /// The node.
        node: NodeName,
        /// If set, remove only this service and its checks.
        service_id: Option<ServiceId>,
        /// If set, remove only this check.
        check_id: Option<CheckId>,
    },
    /// One key/value operation outside a transaction.
    Kv(KvOp),
    /// Create a session. The proposer chooses the ID.
    SessionCreate(Box<Session>),
    /// Destroy a session. The session's keys are released or deleted, and its lock delay applies to those keys.
    SessionDestroy {
        /// The session.
        id: SessionId,
    },
    /// Apply these operations atomically.
    Txn(Vec<TxnOp>),
    /// Remove tombstones up to this index.
    TombstoneReap {
        /// The Raft index of the newest tombstones to remove.
        up_to: Index,
    },
    /// Write the autopilot configuration. Indexes inside the record are ignored.
    Autopilot {
        /// The new configuration.
        config: Box<AutopilotConfig>,
        /// The expected modify index. Zero means that the record must not exist.
        cas: Option<Index>,
    },
    /// A chunk of a plugin file. The first chunk starts the upload, and a duplicate has no effect.
    PluginChunk {
        /// The file's digest.
        digest: Digest,
        /// The size of the whole file, in bytes.
        size: u64,
        /// The chunk's byte offset.
        offset: u64,
        /// The chunk's contents.
        #[serde(with = "super::stored::shared_bytes")]
        bytes: Arc<[u8]>,
    },
    /// Publish a fully uploaded file under a plugin's name, and select it as the version to run.
    PluginSet {
        /// The plugin name.
        name: String,
        /// The version to publish. Its size and index are ignored.
        version: Box<PluginVersion>,
        /// The expected modify index. Zero means that the record must not exist.
        cas: Option<Index>,
    },
    /// Remove a plugin's record, the KV key that selects its version, and the files that no other plugin refers to.
    PluginRemove {
        /// The plugin name.
        name: String,
    },
    /// Apply these document operations atomically.
    Documents(Vec<DocumentOp>),
    /// A chunk of a snapshot. The last chunk replaces the state with the snapshot.
    Restore(RestoreChunk),
    /// A chunk of a snapshot, as in [`Command::Restore`], but with a higher limit on the snapshot's size.
    ///
    /// The last chunk merges the snapshot with the current state, so that the restore locks nobody out. Agents can
    /// connect afterwards whether they joined the current cluster or the cluster that took the snapshot. If the
    /// snapshot was taken before the ACL bootstrap, the current ACL tokens are kept.
    Recover(RestoreChunk),
    /// Atomically apply the desired state from a hub.
    ApplyBundle(Vec<BundleOp>),
}

impl Command {
    /// Returns the feature level that the datacenter needs to apply the command as intended. See [`crate::level`].
    pub fn required_feature_level(&self) -> Level {
        let is_session_check = |check: &Check| check.required_session_name().is_some();
        let has_session_check = |op: &TxnOp| matches!(op, TxnOp::Check { check, .. } if is_session_check(check));
        match self {
            Command::Register(register) if register.checks.iter().any(is_session_check) => BASE_LEVEL,
            Command::Txn(ops) if ops.iter().any(has_session_check) => BASE_LEVEL,
            Command::PluginChunk { size, .. } if (FILE_BYTES_MAX + 1..=RELEASE_FILE_BYTES_MAX).contains(size) => {
                BASE_LEVEL
            }
            Command::Restore(_) | Command::Recover(_) | Command::ApplyBundle(_) => BASE_LEVEL,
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
            | Command::PluginRemove { .. }
            | Command::Documents(_) => 0,
        }
    }

    /// Dispatches the command to its handler.
    pub(super) fn run(&self, write: &mut WriteContext<'_>) -> Reply {
        match self {
            Command::Register(register) => write.register_atomically(register).into(),
            Command::Deregister { node, service_id, check_id } => {
                write.deregister(node, service_id.as_deref(), check_id.as_deref());
                Reply::Done
            }
            Command::Kv(op) => write.apply_standalone_kv_op(op),
            Command::SessionCreate(session) => write.create_session(session).into(),
            Command::SessionDestroy { id } => {
                write.end_session(id);
                Reply::Done
            }
            Command::Txn(ops) => txn::run(write, ops),
            Command::TombstoneReap { up_to } => {
                write.reap_tombstones(*up_to);
                Reply::Done
            }
            Command::Autopilot { config, cas } => write.set_autopilot_config(config, *cas),
            Command::PluginChunk { digest, size, offset, bytes } => {
                write.store_plugin_chunk(digest, *size, *offset, bytes).into()
            }
            Command::PluginSet { name, version, cas } => match write.publish_plugin_version(name, version, *cas) {
                Ok(written) => cas.map_or(Reply::Done, |_| Reply::Bool(written)),
                Err(refusal) => Reply::Refused(refusal),
            },
            Command::PluginRemove { name } => {
                write.remove_plugin(name);
                Reply::Done
            }
            Command::Documents(ops) => write.apply_document_ops(ops),
            Command::Restore(piece) => write.restore(piece, RestoreRulesVersion::Original).into(),
            Command::Recover(piece) => write.restore(piece, RestoreRulesVersion::Recovery).into(),
            Command::ApplyBundle(ops) => write.apply_bundle(ops),
        }
    }
}

/// The result of applying a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyResult {
    /// The log index at which the proposal was applied.
    pub index: Index,
    /// The reply to the proposer.
    pub reply: Reply,
    /// The changed topics, for waking blocking queries. Not part of the reply, and not stored.
    pub changes: Vec<Topic>,
    /// The checks that the command added or removed, and those whose status it changed. Unlike `reply`, this list is
    /// not sent back to the proposer.
    pub turns: Vec<CheckTransition>,
}

/// The state machine's reply. A rejection is a reply, not an error: the command was applied and changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// An unconditional command succeeded.
    Done,
    /// Whether a conditional write took effect. `Cas`, `Lock`, `Unlock`, `DeleteCas` and `Documents` are always
    /// conditional. `Autopilot` and `PluginSet` are conditional if they have an expected index.
    Bool(bool),
    /// The results of a transaction, in order. Deletions have no result.
    Txn(Vec<TxnResult>),
    /// The transaction was rolled back. Holds the error of each failed operation.
    TxnRefused(Vec<TxnFailure>),
    /// The command is not valid in the current state.
    Refused(Refusal),
}

impl From<Result<(), Refusal>> for Reply {
    /// Converts the result of an unconditional command.
    fn from(outcome: Result<(), Refusal>) -> Reply {
        outcome.map_or_else(Reply::Refused, |()| Reply::Done)
    }
}

/// The reason a command was rejected. `Display` gives Consul's message.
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
    #[error("{}", invalid_session_message(.0))]
    InvalidSession(SessionId),
    /// Any other error, with Consul's message.
    #[error("{0}")]
    Other(String),
    /// The upload of a plugin file has not reached the required offset.
    #[error("the plugin upload is not complete: resume the upload at byte offset {have}")]
    PluginIncomplete {
        /// The number of bytes of the file that are already stored. The upload must resume at this offset.
        have: u64,
    },
}

fn invalid_session_message(id: &str) -> String {
    match id.len() {
        UUID_TEXT_BYTES => format!("invalid session {id:?}"),
        _ => "failed session lookup: index error: UUID must be 36 characters".to_owned(),
    }
}

/// The length of a UUID in text form.
pub(super) const UUID_TEXT_BYTES: usize = 36;
