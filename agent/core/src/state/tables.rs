//! The schema: every replicated table with its key and record type.
//!
//! Each record type is defined next to its rules. The record types are the storage and snapshot format; the HTTP layer
//! converts them to API types. Postcard is positional, so adding a field would make old records unreadable.
//! `tests/golden.rs` pins the bytes.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

pub use super::autopilot::AutopilotConfig;
pub use super::catalog::{
    Check, CheckDefinition, CheckId, Node, NodeName, Service, ServiceAddress, ServiceId, ServiceName, Status, Weights,
};
use super::catalog::{HealthInstance, NodeTable, ServiceTags};
pub use super::document::{Collection, Document, DocumentIndexes, DocumentOp, Documents};
use super::invariants::InvariantViolation;
pub use super::kv::KvEntry;
use super::kv::{KvTable, LastChangeByDirectory};
pub use super::plugin::{Plugin, PluginFile, PluginIndexes, PluginVersion};
pub use super::restore::{PartialSnapshotUpload, RestoreChunk};
pub use super::session::{Session, SessionBehavior, SessionId};
use super::{autopilot, catalog, document, kv, plugin, session};
use crate::digest::Digest;

/// The Raft log index of a change. Zero means "never", and is never returned by a query.
pub type Index = u64;

/// Wall time in milliseconds since the Unix epoch, stamped by the proposer.
pub type UnixMs = u64;

/// Case-folds a name for use as a table key.
pub fn fold_case(name: &str) -> String {
    name.to_ascii_lowercase()
}

/// The index of the last change to each table, and the indexes of the most recent deletions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableIndexes {
    /// The last change to any node.
    pub nodes: Index,
    /// The last change to any service instance.
    pub services: Index,
    /// The last change to any check.
    pub checks: Index,
    /// The last change to any key.
    pub kv: Index,
    /// The last change to any session.
    pub sessions: Index,
    /// The index at which a service last lost its only remaining instance.
    pub service_extinction: Index,
    /// The Raft index at which a node was last removed ("extinction"). A change of a node's ID also counts, because the
    /// old ID no longer exists.
    pub node_extinction: Index,
    /// The index of the newest reaped tombstone. Queries for missing keys return at least this index.
    pub tombstones_reaped: Index,
    /// The Raft index of the last change that may affect the list of service names and tags. Adding, removing, renaming
    /// or retagging an instance is such a change.
    pub service_names: Index,
    /// The Raft index of the last removal ("extinction") of a session.
    pub session_extinction: Index,
}

impl TableIndexes {
    /// Returns table indexes that all equal `index`.
    pub(super) fn all_set_to(index: Index) -> TableIndexes {
        TableIndexes {
            nodes: index,
            services: index,
            checks: index,
            kv: index,
            sessions: index,
            service_extinction: index,
            node_extinction: index,
            tombstones_reaped: index,
            service_names: index,
            session_extinction: index,
        }
    }
}

/// All replicated state. Cloning takes a cheap snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The index of the last applied command.
    pub index: Index,
    /// Nodes by case-folded name.
    pub nodes: OrdMap<NodeName, Arc<Node>>,
    /// Maps each node ID to the node's name. Both are case-folded. Nodes without an ID have no entry.
    pub node_ids: OrdMap<String, NodeName>,
    /// Instances by case-folded node name and ID.
    pub services: NodeTable<Service>,
    /// Instances with their nodes and checks, by case-folded service name. All service lookups use this index.
    pub instances: OrdMap<ServiceName, NodeTable<HealthInstance>>,
    /// The service names with their tags.
    pub service_tags: OrdMap<Arc<str>, Arc<ServiceTags>>,
    /// The proxies and Connect-native instances of each mesh service. A key consists of the case-folded name of the
    /// mesh service, the node name and the instance ID.
    pub mesh_instance_keys: OrdMap<(ServiceName, NodeName, ServiceId), ()>,
    /// Checks by case-folded node name and ID.
    pub checks: NodeTable<Check>,
    /// The checks of each [`Status`].
    pub checks_by_status: [NodeTable<Check>; 3],
    /// The KV entries.
    pub kv: KvTable,
    /// The deletion index of each deleted key.
    pub tombstones: OrdMap<String, Index>,
    /// The Raft index of the last change under each tracked KV directory (a key prefix that ends in `/`).
    pub kv_directories: LastChangeByDirectory,
    /// Sessions.
    pub sessions: OrdMap<SessionId, Arc<Session>>,
    /// Sessions by case-folded node name.
    pub node_sessions: OrdMap<(NodeName, SessionId), ()>,
    /// Locked keys by session.
    pub session_keys: OrdMap<(SessionId, String), ()>,
    /// The end of each key's lock delay, which starts when the session that holds the key's lock is invalidated.
    pub lock_delays: OrdMap<String, UnixMs>,
    /// For each service that has instances, the Raft index of the last change to an instance, or to an instance's node
    /// or checks.
    pub service_indexes: OrdMap<ServiceName, Index>,
    /// The last change to each node, its services or its checks.
    pub node_indexes: OrdMap<NodeName, Index>,
    /// The autopilot configuration; `None` until the first leader writes the configuration.
    pub autopilot: Option<Arc<AutopilotConfig>>,
    /// Plugins by name.
    pub plugins: OrdMap<String, Arc<Plugin>>,
    /// The plugin files, including partial uploads.
    pub plugin_files: OrdMap<Digest, Arc<PluginFile>>,
    /// The Raft indexes of the latest changes to the plugin table.
    pub plugin_indexes: PluginIndexes,
    /// Documents of all collections.
    pub documents: Documents,
    /// The snapshot being restored, if a restore is in progress.
    pub restoring: Option<Arc<PartialSnapshotUpload>>,
    /// The change indexes of the tables.
    pub indexes: TableIndexes,
}

/// The functions that check the state's invariants, one for each group of related tables.
pub(super) const INVARIANTS: [fn(&State) -> Result<(), InvariantViolation>; 6] = [
    catalog::invariants::check,
    kv::check_kv_invariants,
    session::check_session_invariants,
    autopilot::check_autopilot_invariants,
    plugin::check_plugin_invariants,
    document::check_document_invariants,
];

/// One record of a snapshot. Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Record {
    /// The first record.
    Start { index: Index, indexes: TableIndexes },
    /// A node.
    Node(Arc<Node>),
    /// An instance.
    Service(Arc<Service>),
    /// A check.
    Check(Arc<Check>),
    /// A key.
    Kv(Arc<KvEntry>),
    /// A deleted key.
    Tombstone(String, Index),
    /// A session.
    Session(Arc<Session>),
    /// The end of a key's lock delay.
    LockDelay(String, UnixMs),
    /// A case-folded service name, and the Raft index of that service's last change.
    ServiceIndex(ServiceName, Index),
    /// The last change to a node, by case-folded name.
    NodeIndex(NodeName, Index),
    /// The last record, with the number of preceding records.
    End { records: u64 },
    /// The autopilot configuration.
    Autopilot(Arc<AutopilotConfig>),
    /// A plugin.
    Plugin(Arc<Plugin>),
    /// A plugin's file; its chunks follow, one record each.
    PluginFile { digest: Digest, size: u64, create_index: Index },
    /// A chunk of the preceding plugin file.
    PluginChunk(Chunk),
    /// The change indexes of the plugin table. Omitted if that table has never changed.
    PluginIndexes(PluginIndexes),
    /// A document.
    Document(Arc<Document>),
    /// A collection of documents, and the Raft indexes of its latest changes.
    DocumentIndexes(Collection, DocumentIndexes),
    /// A staged chunk of a restore in progress, with the deadline for the next chunk.
    #[serde(rename = "RestorePiece")]
    RestoreChunk { piece: RestoreChunk, until_ms: UnixMs },
}

/// A byte buffer that Serde writes as a whole, which is faster than writing each byte as an element.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chunk(#[serde(with = "super::stored::shared_bytes")] pub Arc<[u8]>);

impl State {
    /// Returns the index of the last change to any data. Unlike [`State::index`], this index ignores commands that had
    /// no effect.
    pub fn last_change_index(&self) -> Index {
        let TableIndexes { nodes, services, checks, kv, sessions, .. } = self.indexes;
        let autopilot = self.autopilot.as_ref().map_or(0, |config| config.modify_index);
        let others = [autopilot, self.plugin_indexes.changed, self.documents.last_change_index()];
        [nodes, services, checks, kv, sessions].into_iter().chain(others).fold(0, Index::max)
    }

    /// Returns the snapshot records, which cover the tables that cannot be derived from other tables.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        let start = Record::Start { index: self.index, indexes: self.indexes };
        std::iter::once(start)
            .chain(self.nodes.values().cloned().map(Record::Node))
            .chain(self.services.values().cloned().map(Record::Service))
            .chain(self.checks.values().cloned().map(Record::Check))
            .chain(self.kv.values().cloned().map(Record::Kv))
            .chain(self.tombstones.iter().map(|(key, at)| Record::Tombstone(key.clone(), *at)))
            .chain(self.sessions.values().cloned().map(Record::Session))
            .chain(self.lock_delays.iter().map(|(key, until_ms)| Record::LockDelay(key.clone(), *until_ms)))
            .chain(self.service_indexes.iter().map(|(name, at)| Record::ServiceIndex(name.clone(), *at)))
            .chain(self.node_indexes.iter().map(|(name, at)| Record::NodeIndex(name.clone(), *at)))
            .chain(self.autopilot.iter().cloned().map(Record::Autopilot))
            .chain(self.plugin_records())
            .chain(self.documents.snapshot_records())
            .chain(self.pending_restore_records())
    }
}

/// Rebuilds a state from snapshot records.
#[derive(Default)]
pub(super) struct StateRestorer {
    /// The state restored so far.
    pub state: State,
    /// The plugin file that the next chunk belongs to.
    pub plugin_file: Option<Digest>,
}

/// An error for a snapshot record that appears out of order.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    /// A plugin chunk is not preceded by the `Record::PluginFile` that it belongs to.
    #[error("the snapshot is corrupt: it contains an incomplete plugin file")]
    ChunkWithoutFile,
    /// A `Record::End` appears among the snapshot's data records.
    #[error("the snapshot is corrupt: it has unexpected data at the end")]
    UnexpectedEnd,
}

impl StateRestorer {
    /// Inserts a record and updates the derived tables.
    ///
    /// # Errors
    /// The record is out of order: a plugin chunk without a preceding plugin file, or a `Record::End`.
    pub fn restore_record(&mut self, record: Record) -> Result<(), RecordError> {
        let state = &mut self.state;
        match record {
            Record::Start { index, indexes } => {
                state.index = index;
                state.indexes = indexes;
            }
            Record::Node(node) => state.store_node(node),
            Record::Service(service) => drop(state.store_service(service)),
            Record::Check(check) => state.store_check(check),
            Record::Kv(entry) => state.restore_key(entry),
            Record::Tombstone(key, at) => {
                state.record_change_in_directories(&key, at);
                state.tombstones.insert(key, at);
            }
            Record::Session(session) => state.restore_session(session),
            Record::LockDelay(key, until_ms) => {
                state.lock_delays.insert(key, until_ms);
            }
            Record::ServiceIndex(name, at) => {
                state.service_indexes.insert(name, at);
            }
            Record::NodeIndex(name, at) => {
                state.node_indexes.insert(name, at);
            }
            Record::Autopilot(config) => state.autopilot = Some(config),
            Record::Plugin(plugin) => {
                state.plugins.insert(plugin.name.clone(), plugin);
            }
            Record::PluginIndexes(indexes) => state.plugin_indexes = indexes,
            Record::PluginFile { digest, size, create_index } => self.begin_plugin_file(digest, size, create_index),
            Record::PluginChunk(Chunk(bytes)) => self.add_plugin_chunk(bytes)?,
            Record::Document(document) => state.documents.restore(document),
            Record::DocumentIndexes(collection, indexes) => state.documents.set_indexes(collection, indexes),
            Record::RestoreChunk { piece, until_ms } => state.load_staged_chunk(piece, until_ms),
            Record::End { .. } => return Err(RecordError::UnexpectedEnd),
        }
        Ok(())
    }
}
