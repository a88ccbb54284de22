//! The schema: every replicated table with its key and record type.
//!
//! Records are defined next to their rules. They are the storage and snapshot format; the HTTP layer converts them to
//! API types. Postcard is positional, so adding a field would make old records unreadable. `tests/golden.rs` pins the
//! bytes.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

pub use super::autopilot::AutopilotConfig;
pub use super::catalog::{
    Check, CheckDefinition, CheckId, Node, NodeName, Service, ServiceAddress, ServiceId, ServiceName, Status, Weights,
};
use super::catalog::{HealthInstance, NodeTable, ServiceTags};
pub use super::document::{Collection, Document, DocumentIndexes, DocumentOp, Documents};
pub use super::kv::KvEntry;
use super::kv::{Directories, Keys};
pub use super::plugin::{Plugin, PluginFile, PluginIndexes, PluginVersion};
pub use super::restore::{RestoreChunk, RestoreDraft};
pub use super::session::{Session, SessionBehavior, SessionId};
use super::{autopilot, catalog, document, kv, plugin, session};
use crate::plugin::digest::Digest;

/// The Raft log index of a change. Zero means "never"; answers never carry it.
pub type Index = u64;

/// Wall time in milliseconds since the Unix epoch, stamped by the proposer.
pub type UnixMs = u64;

/// The form of a name that tables are keyed by.
pub fn fold(name: &str) -> String {
    name.to_ascii_lowercase()
}

/// The indexes of the last change to each table, and of deletions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableIndexes {
    /// Any change of a node.
    pub nodes: Index,
    /// Any change of a service instance.
    pub services: Index,
    /// Any change of a check.
    pub checks: Index,
    /// Any change of a key.
    pub kv: Index,
    /// Any change of a session.
    pub sessions: Index,
    /// A service lost its last instance.
    pub service_extinction: Index,
    /// A node was removed, or gave up its id.
    pub node_extinction: Index,
    /// The newest tombstone that has been reaped; absent keys answer at least this.
    pub tombstones_reaped: Index,
    /// An instance came, went, or changed its name or tags.
    pub service_names: Index,
    /// A session ended.
    pub session_extinction: Index,
}

impl TableIndexes {
    /// Everything changed at once.
    pub(super) fn all(index: Index) -> TableIndexes {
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

/// All replicated state. `clone` is a snapshot and copies nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The index of the last applied command.
    pub index: Index,
    /// Nodes by folded name.
    pub nodes: OrdMap<NodeName, Arc<Node>>,
    /// Folded node names by folded node id, for the nodes that have one.
    pub node_ids: OrdMap<String, NodeName>,
    /// Instances by folded node name and id.
    pub services: NodeTable<Service>,
    /// Instances with their nodes and checks, by folded service name: the index behind every lookup.
    pub instances: OrdMap<ServiceName, NodeTable<HealthInstance>>,
    /// The service names with their tags.
    pub service_tags: OrdMap<Arc<str>, Arc<ServiceTags>>,
    /// Instances that speak the mesh protocol, by the folded name of the service that they speak for.
    pub speakers: OrdMap<(ServiceName, NodeName, ServiceId), ()>,
    /// Checks by folded node name and id.
    pub checks: NodeTable<Check>,
    /// The checks of each [`Status`].
    pub checks_by_status: [NodeTable<Check>; 3],
    /// Keys.
    pub kv: Keys,
    /// When a key that is gone was deleted.
    pub tombstones: OrdMap<String, Index>,
    /// The last change under each directory of keys.
    pub kv_directories: Directories,
    /// Sessions.
    pub sessions: OrdMap<SessionId, Arc<Session>>,
    /// Sessions by folded node name.
    pub node_sessions: OrdMap<(NodeName, SessionId), ()>,
    /// Keys held by a session.
    pub session_keys: OrdMap<(SessionId, String), ()>,
    /// Until when a key may not be acquired, after the session that held it was invalidated.
    pub lock_delays: OrdMap<String, UnixMs>,
    /// The last change of each service that has instances: of an instance, its node or its checks.
    pub service_indexes: OrdMap<ServiceName, Index>,
    /// The last change of each node: of itself, its services or its checks.
    pub node_indexes: OrdMap<NodeName, Index>,
    /// How the leader cares for the servers; `None` until the first leader has said so.
    pub autopilot: Option<Arc<AutopilotConfig>>,
    /// Plugins by name.
    pub plugins: OrdMap<String, Arc<Plugin>>,
    /// Their files, and those under way.
    pub plugin_files: OrdMap<Digest, Arc<PluginFile>>,
    /// The last change of the plugins as a whole.
    pub plugin_indexes: PluginIndexes,
    /// Documents of all collections.
    pub documents: Documents,
    /// A snapshot that is being restored; `None` but for that time.
    pub restoring: Option<Arc<RestoreDraft>>,
    /// The last change of whole tables.
    pub indexes: TableIndexes,
}

/// What must hold of the tables of each family, in every state.
pub(super) const INVARIANTS: [fn(&State) -> Result<(), String>; 6] = [
    catalog::invariants::check,
    kv::invariants,
    session::invariants,
    autopilot::invariants,
    plugin::invariants,
    document::invariants,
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
    /// Until when a key may not be acquired.
    LockDelay(String, UnixMs),
    /// The last change of a service, by folded name.
    ServiceIndex(ServiceName, Index),
    /// The last change of a node, by folded name.
    NodeIndex(NodeName, Index),
    /// The last record: how many there were before it.
    End { records: u64 },
    /// How the leader cares for the servers.
    Autopilot(Arc<AutopilotConfig>),
    /// A plugin.
    Plugin(Arc<Plugin>),
    /// A plugin's file; its chunks follow, one record each.
    PluginFile { digest: Digest, size: u64, create_index: Index },
    /// A chunk of the file that was begun last.
    PluginChunk(Chunk),
    /// The last change of the plugins as a whole. Left out while there never was one.
    PluginIndexes(PluginIndexes),
    /// A document.
    Document(Arc<Document>),
    /// The last change of a collection of documents.
    DocumentIndexes(Collection, DocumentIndexes),
    /// A piece of a snapshot that is being restored, and when that is given up.
    #[serde(rename = "RestorePiece")]
    RestoreChunk { piece: RestoreChunk, until_ms: UnixMs },
}

/// Bytes in one piece.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chunk(#[serde(with = "super::stored::shared_bytes")] pub Arc<[u8]>);

impl State {
    /// The index of the last change of any data. Unlike [`State::index`], it ignores commands that had no effect.
    pub fn last_change(&self) -> Index {
        let TableIndexes { nodes, services, checks, kv, sessions, .. } = self.indexes;
        let autopilot = self.autopilot.as_ref().map_or(0, |config| config.modify_index);
        let others = [autopilot, self.plugin_indexes.changed, self.documents.last_change()];
        [nodes, services, checks, kv, sessions].into_iter().chain(others).fold(0, Index::max)
    }

    /// All that a snapshot holds of the state: the tables that can't be derived from others.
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
            .chain(self.documents.stored())
            .chain(self.restore_records())
    }
}

/// A state that is put together again from the records of a snapshot.
#[derive(Default)]
pub(super) struct Restore {
    /// What has been restored so far.
    pub state: State,
    /// The plugin file that was begun last: the next chunk is its.
    pub plugin_file: Option<Digest>,
}

impl Restore {
    /// Puts a record back, and what is derived from it.
    ///
    /// # Errors
    /// Why the record can't come here.
    pub fn record(&mut self, record: Record) -> Result<(), String> {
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
                state.note_key_change(&key, at);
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
            Record::RestoreChunk { piece, until_ms } => state.restore_piece(piece, until_ms),
            Record::End { .. } => return Err("the snapshot is corrupt: it has unexpected data at the end".to_string()),
        }
        Ok(())
    }
}
