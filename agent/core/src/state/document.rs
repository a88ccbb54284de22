//! Documents: JSON records of all collections, in one table.
//!
//! A document's header has a fixed format, but its JSON body is extensible: a collection can gain fields without a
//! format change, and [`DocumentBody`] preserves unknown fields. This module treats the body as opaque; callers
//! validate a body before proposing it. A write is an atomic list of operations, so [`DocumentOp::Expect`] can make the
//! write conditional on the documents that the proposer read. Readers must check [`Document::expires_ms`] themselves,
//! because an expired document stays visible until the leader's [`crate::leader::document_timer`] deletes it.

mod content;
mod references;

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

pub use content::DocumentBody;

use super::QueryResult;
use super::command::{Refusal, Reply};
use super::invariants::{InvariantViolation, check_create_and_modify_indexes, ensure};
use super::tables::{Index, Record, State, UnixMs};
use super::write::WriteContext;
use crate::watch::Topic;
use references::referenced_services;

/// The field of a replicated record that names the record's source datacenter.
pub const SOURCE_DATACENTER_FIELD: &str = "SourceDatacenter";

/// The maximum number of operations per command.
pub const OPS_MAX: usize = 64;

/// The maximum total size of the document bodies in one command, in bytes.
pub const TEXT_BYTES_MAX: usize = 512 << 10;

/// The maximum length of an ID or a name, in bytes.
pub const NAME_BYTES_MAX: usize = 512;

/// The maximum number of secondary lookup keys (`Document::names`) of one document.
pub const NAMES_PER_DOCUMENT_MAX: usize = 16;

/// The type of a document. Add variants only at the end. Commands that use a new variant need a higher feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Collection {
    /// Datacenter-wide settings.
    Setting,
    /// Certificate authorities.
    Authority,
    /// Invitations for new agents.
    Invitation,
    /// Nodes that are blocked from renewing their certificates.
    Revocation,
    /// ACL policies, indexed by name.
    AclPolicy,
    /// ACL roles, indexed by name.
    AclRole,
    /// ACL tokens, indexed by secret.
    AclToken,
    /// Auth methods, which exchange an external identity for a token.
    AuthMethod,
    /// Binding rules, which determine the permissions of an auth method's tokens.
    BindingRule,
    /// Prepared queries, indexed by name.
    Query,
    /// Config entries for services and their proxies.
    ConfigEntry,
    /// The mesh CA, including its previous roots.
    MeshAuthority,
    /// The records of hubs and sites: see `agent_fleet_records`.
    Site,
    /// The open alerts and queued messages of notifiers: see `agent_monitor_rules::alert`.
    Alert,
    /// A hub's revisions: see `agent_fleet_records::desired`.
    Revision,
    /// A hub's rollouts: see `agent_fleet_records::rollout`.
    Rollout,
    /// The content of revisions, at a hub or a site: see [`crate::state::blob`].
    Blob,
    /// The desired state that a site has applied.
    Applied,
}

impl Collection {
    /// Whether token permissions depend on the collection.
    fn affects_permissions(self) -> bool {
        matches!(self, Collection::AclToken | Collection::AclPolicy | Collection::AclRole)
    }

    /// Returns the table name that identifies the collection in `Topic::Table` and `Topic::Record`.
    fn table_name(self) -> &'static str {
        match self {
            Collection::Setting => "settings",
            Collection::Authority => "authorities",
            Collection::Invitation => "invitations",
            Collection::Revocation => "revocations",
            Collection::AclPolicy => "acl-policies",
            Collection::AclRole => "acl-roles",
            Collection::AclToken => "acl-tokens",
            Collection::AuthMethod => "auth-methods",
            Collection::BindingRule => "binding-rules",
            Collection::Query => "queries",
            Collection::ConfigEntry => "config-entries",
            Collection::MeshAuthority => "mesh-authorities",
            Collection::Site => "sites",
            Collection::Alert => "alerts",
            Collection::Revision => "revisions",
            Collection::Rollout => "rollouts",
            Collection::Blob => "blobs",
            Collection::Applied => "applied",
        }
    }
}

/// A record with a JSON body.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// The document's collection.
    pub collection: Collection,
    /// The ID, unique in the collection.
    pub id: String,
    /// Secondary lookup keys, each unique in the collection.
    pub names: Vec<String>,
    /// A JSON object. See [`DocumentBody`].
    pub text: Arc<str>,
    /// The expiry time; zero for never.
    pub expires_ms: UnixMs,
    /// The Raft index at which the document was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

impl Document {
    /// Creates a document that has no secondary lookup keys (`names`) and never expires.
    pub fn new(collection: Collection, id: &str, text: Arc<str>) -> Document {
        let id = id.to_owned();
        let names = Vec::new();
        Document { collection, id, names, text, expires_ms: 0, create_index: 0, modify_index: 0 }
    }

    /// Whether the body may have a string with this value. This is much faster than decoding it.
    pub fn may_contain(&self, value: &str) -> bool {
        self.text.contains(&serde_json::Value::from(value).to_string())
    }

    fn key(&self) -> Key {
        (self.collection, self.id.clone())
    }
}

impl fmt::Debug for Document {
    /// Formats the document without its body and names, which may be secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Document { collection, id, names, text, expires_ms, create_index, modify_index } = self;
        write!(f, "{collection:?} {id:?} of {} bytes with {} names, ", text.len(), names.len())?;
        write!(f, "expires {expires_ms}, created {create_index}, modified {modify_index}")
    }
}

/// One operation of [`super::Command::Documents`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DocumentOp {
    /// Write a document. Indexes inside the record are ignored.
    Put {
        /// The document to write.
        document: Box<Document>,
        /// The expected modify index. Zero means that the document must not exist.
        cas: Option<Index>,
    },
    /// Remove a document, if it exists.
    Delete {
        /// The document's collection.
        collection: Collection,
        /// The document ID.
        id: String,
        /// The expected modify index.
        cas: Option<Index>,
    },
    /// Write nothing, but abort the whole command unless the document has the expected modify index.
    Expect {
        /// The document's collection.
        collection: Collection,
        /// The document ID.
        id: String,
        /// The expected modify index. Zero means that the document must not exist.
        index: Index,
    },
}

type Key = (Collection, String);

/// All documents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Documents {
    /// The documents by collection and ID.
    records: OrdMap<Key, Arc<Document>>,
    /// The IDs by collection and name.
    names: OrdMap<Key, String>,
    /// Pairs of a service and the ID of a config entry that refers to it.
    references: OrdMap<(String, String), ()>,
    /// The expiring documents, soonest first.
    expiries: OrdMap<(UnixMs, Key), ()>,
    /// The Raft indexes of each collection's last change and last removal. A collection that has never changed has no
    /// entry.
    indexes: OrdMap<Collection, DocumentIndexes>,
    /// The index of the last change that affects permissions. It is cached, because every request reads this index.
    permissions_index: Index,
}

/// The Raft indexes of a collection's latest changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentIndexes {
    /// The index of the last change to any document.
    pub changed: Index,
    /// The Raft index of the last removal: a document was deleted, or one of its secondary lookup keys
    /// (`Document::names`) was removed.
    pub extinction: Index,
}

impl Documents {
    fn insert(&mut self, document: Arc<Document>) {
        for name in &document.names {
            self.names.insert((document.collection, name.clone()), document.id.clone());
        }
        if document.expires_ms > 0 {
            self.expiries.insert((document.expires_ms, document.key()), ());
        }
        for service in referenced_services(&document) {
            self.references.insert((service, document.id.clone()), ());
        }
        self.records.insert(document.key(), document);
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<Arc<Document>> {
        let document = self.records.remove(key)?;
        for name in &document.names {
            self.names.remove(&(document.collection, name.clone()));
        }
        for service in referenced_services(&document) {
            self.references.remove(&(service, document.id.clone()));
        }
        self.expiries.remove(&(document.expires_ms, document.key()));
        Some(document)
    }

    /// During a restore, copies the records that decide which agents belong to the datacenter into the restored
    /// documents. `before` holds the documents from before the restore.
    ///
    /// The datacenter-wide settings (`Collection::Setting`) are always copied. The CAs, invitations and revocations are
    /// copied only if `before` has a CA.
    pub(super) fn copy_settings_and_ca_records_from(&mut self, before: &Documents) {
        let of_certificates = [Collection::Authority, Collection::Invitation, Collection::Revocation];
        let has_any = before.records.keys().any(|(collection, _)| *collection == Collection::Authority);
        if has_any {
            let ours = |key: &&Key| of_certificates.contains(&key.0);
            let gone: Vec<Key> = self.records.keys().filter(ours).cloned().collect();
            gone.iter().for_each(|key| drop(self.remove(key)));
        }
        for document in before.records.values() {
            let collection = document.collection;
            if collection == Collection::Setting || has_any && of_certificates.contains(&collection) {
                self.remove(&document.key());
                self.insert(Arc::clone(document));
                let indexes = self.indexes.get(&collection).copied().unwrap_or_default();
                let before = before.indexes.get(&collection).copied().unwrap_or_default();
                let latest = |one: Index, other: Index| one.max(other);
                let extinction = latest(indexes.extinction, before.extinction);
                self.set_indexes(
                    collection,
                    DocumentIndexes { changed: latest(indexes.changed, before.changed), extinction },
                );
            }
        }
    }

    /// Adds a document, and removes any documents that have the same ID or share one of its names.
    pub(super) fn overwrite(&mut self, document: Arc<Document>) {
        self.remove(&document.key());
        for name in &document.names {
            if let Some(id) = self.names.get(&(document.collection, name.clone())).cloned() {
                self.remove(&(document.collection, id));
            }
        }
        self.insert(document);
    }

    /// Marks every collection in `self` or `other` as changed, as if all its documents had been replaced. `index`
    /// becomes the Raft index of both the last change and the last removal.
    pub(super) fn mark_all_collections_changed(&mut self, other: &Documents, index: Index) {
        let collections: Vec<Collection> = self.indexes.keys().chain(other.indexes.keys()).copied().collect();
        for collection in collections {
            self.set_indexes(collection, DocumentIndexes { changed: index, extinction: index });
        }
    }

    /// The index of the last change in any collection.
    pub(super) fn last_change_index(&self) -> Index {
        self.indexes.values().map(|indexes| indexes.changed).max().unwrap_or(0)
    }

    /// Returns the expiring documents, soonest first.
    pub fn expiring_documents(&self) -> impl Iterator<Item = &Arc<Document>> {
        self.expiries.keys().filter_map(|(_, key)| self.records.get(key))
    }

    /// Returns the IDs of the documents in `collection` that differ between `self` and `later`. The cost is
    /// proportional to the number of changes.
    pub fn changed_ids<'a>(&'a self, later: &'a Documents, collection: Collection) -> impl Iterator<Item = &'a str> {
        self.records.diff(&later.records).filter_map(move |change| {
            let (DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. }) = change;
            (key.0 == collection).then_some(key.1.as_str())
        })
    }

    /// Returns the snapshot records for all documents.
    pub(super) fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        let indexes = self.indexes.iter().map(|(collection, at)| Record::DocumentIndexes(*collection, *at));
        self.records.values().cloned().map(Record::Document).chain(indexes)
    }

    /// Inserts a document from a snapshot.
    pub(super) fn restore(&mut self, document: Arc<Document>) {
        self.insert(document);
    }

    /// Stores the Raft indexes of a collection's latest changes.
    pub(super) fn set_indexes(&mut self, collection: Collection, indexes: DocumentIndexes) {
        self.indexes.insert(collection, indexes);
        if collection.affects_permissions() {
            self.permissions_index = self.permissions_index.max(indexes.changed);
        }
    }
}

impl Topic {
    /// The topic whose watchers are woken whenever a document with an expiry time is written.
    pub const EXPIRIES: Topic = Topic::Table("expiries");

    /// The topic for changes to any document in a collection.
    pub fn documents(collection: Collection) -> Topic {
        Topic::Table(collection.table_name())
    }

    /// The topic for changes to one document.
    pub fn document(collection: Collection, id: &str) -> Topic {
        Topic::Record(collection.table_name(), id.to_owned())
    }
}

impl State {
    /// Looks up a document by ID. Blocking queries watch `Topic::document`.
    pub fn document(&self, collection: Collection, id: &str) -> QueryResult<Option<Arc<Document>>> {
        let value = self.documents.records.get(&(collection, id.to_owned())).cloned();
        let gone = self.document_indexes(collection).extinction;
        QueryResult { index: value.as_ref().map_or(gone, |document| document.modify_index).max(1), value }
    }

    /// Looks up a document by name. Blocking queries watch `Topic::documents`.
    pub fn document_by_name(&self, collection: Collection, name: &str) -> QueryResult<Option<Arc<Document>>> {
        match self.documents.names.get(&(collection, name.to_owned())) {
            Some(id) => self.document(collection, id),
            None => QueryResult { index: self.document_indexes(collection).extinction.max(1), value: None },
        }
    }

    /// Lists the documents of a collection, sorted by ID. Blocking queries watch `Topic::documents`.
    pub fn document_list(&self, collection: Collection) -> QueryResult<Vec<Arc<Document>>> {
        let from = (Bound::Included((collection, String::new())), Bound::Unbounded);
        let found = self.documents.records.range(from).take_while(|((of, _), _)| *of == collection);
        let value = found.map(|(_, document)| Arc::clone(document)).collect();
        QueryResult { index: self.document_indexes(collection).changed.max(1), value }
    }

    /// Iterates over the documents whose IDs start with `prefix`. Each item is the ID without that prefix, and the
    /// document.
    ///
    /// To wait for a change to these documents, watch `Topic::documents`.
    pub fn documents_with_id_prefix(
        &self,
        collection: Collection,
        prefix: impl AsRef<str>,
    ) -> impl Iterator<Item = (&str, &Arc<Document>)> {
        let from = (Bound::Included((collection, prefix.as_ref().to_owned())), Bound::Unbounded);
        let found = self.documents.records.range(from).take_while(move |((of, _), _)| *of == collection);
        found.map_while(move |((_, id), document)| Some((id.strip_prefix(prefix.as_ref())?, document)))
    }

    /// Iterates over the config entries of one kind that refer to a service.
    pub fn entries_referring_to(&self, kind: &str, service: &str) -> impl Iterator<Item = &Arc<Document>> {
        let service = service.to_lowercase();
        let prefix = format!("{kind}/");
        let references = self.documents.references.range((service.clone(), prefix.clone())..);
        let found = references.take_while(move |((to, id), ())| *to == service && id.starts_with(&prefix));
        found.filter_map(|((_, id), ())| self.documents.records.get(&(Collection::ConfigEntry, id.clone())))
    }

    /// Returns the index of a collection's last change, or zero.
    pub fn last_document_change_index(&self, collection: Collection) -> Index {
        self.document_indexes(collection).changed
    }

    /// Returns the Raft index of the last removal of a document from `collection`, or zero if there was none. It also
    /// counts as a removal if a document loses one of its secondary lookup keys (`Document::names`).
    pub fn last_document_removal_index(&self, collection: Collection) -> Index {
        self.document_indexes(collection).extinction
    }

    /// Returns the index of the last change that affects token permissions, or zero.
    pub fn last_permission_change_index(&self) -> Index {
        self.documents.permissions_index
    }

    fn document_indexes(&self, collection: Collection) -> DocumentIndexes {
        self.documents.indexes.get(&collection).copied().unwrap_or_default()
    }
}

impl WriteContext<'_> {
    /// Applies the operations atomically, and replies whether all their conditions were met.
    pub(super) fn apply_document_ops(&mut self, ops: &[DocumentOp]) -> Reply {
        if let Err(refusal) = check_document_op_sizes(ops) {
            return Reply::Refused(refusal);
        }
        let done = self.run_atomically(|draft| ops.iter().try_for_each(|op| draft.apply_document_op(op)));
        done.map_or_else(|stopped| stopped, |()| Reply::Bool(true))
    }

    pub(super) fn apply_document_op(&mut self, op: &DocumentOp) -> Result<(), Reply> {
        match op {
            DocumentOp::Put { document, cas } => {
                self.check_document_cas(document.collection, &document.id, *cas)?;
                self.put_document(document).map_err(Reply::Refused)
            }
            DocumentOp::Delete { collection, id, cas } => {
                self.check_document_cas(*collection, id, *cas)?;
                self.delete_document(&(*collection, id.clone()));
                Ok(())
            }
            DocumentOp::Expect { collection, id, index } => self.check_document_cas(*collection, id, Some(*index)),
        }
    }

    fn check_document_cas(&self, collection: Collection, id: &str, index: Option<Index>) -> Result<(), Reply> {
        let found = self.state.documents.records.get(&(collection, id.to_owned()));
        let modified = found.map_or(0, |document| document.modify_index);
        if index.is_none_or(|index| index == modified) { Ok(()) } else { Err(Reply::Bool(false)) }
    }

    /// Writes a document. An unchanged document keeps its modify index.
    ///
    /// This method removes the old version first, and does not put it back on failure. Call it on a draft copy of the
    /// state, and discard the draft if it fails.
    fn put_document(&mut self, document: &Document) -> Result<(), Refusal> {
        let before = self.state.documents.remove(&document.key());
        let (create_index, modify_index) =
            before.as_ref().map_or((self.index, self.index), |before| (before.create_index, before.modify_index));
        let written = Document { create_index, modify_index, ..document.clone() };
        if let Some(before) = before.as_ref().filter(|before| ***before == written) {
            self.state.documents.insert(Arc::clone(before));
            return Ok(());
        }
        for (place, name) in written.names.iter().enumerate() {
            let is_taken = self.state.documents.names.contains_key(&(written.collection, name.clone()));
            if is_taken || written.names[..place].contains(name) {
                // The error omits the name, which may be a secret.
                return Err(Refusal::Other(format!(
                    "could not store record {:?} because its name is already in use: choose another name",
                    written.id
                )));
            }
        }
        let lost_names = before.is_some_and(|before| before.names.iter().any(|name| !written.names.contains(name)));
        self.mark_document_changed(written.collection, &written.id, lost_names);
        if written.expires_ms > 0 {
            self.touched.insert(Topic::EXPIRIES);
        }
        self.state.documents.insert(Arc::new(Document { modify_index: self.index, ..written }));
        Ok(())
    }

    pub(super) fn delete_document(&mut self, key: &Key) {
        if self.state.documents.remove(key).is_some() {
            self.mark_document_changed(key.0, &key.1, true);
        }
    }

    /// Marks a document as changed. `is_gone` means that the document can no longer be found by its ID or by one of its
    /// names.
    fn mark_document_changed(&mut self, collection: Collection, id: &str, is_gone: bool) {
        let before = self.state.document_indexes(collection);
        let extinction = if is_gone { self.index } else { before.extinction };
        self.state.documents.set_indexes(collection, DocumentIndexes { changed: self.index, extinction });
        self.touched.insert(Topic::documents(collection));
        self.touched.insert(Topic::document(collection, id));
    }
}

fn check_document_op_sizes(ops: &[DocumentOp]) -> Result<(), Refusal> {
    let refuse = |why: String| Err(Refusal::Other(why));
    if ops.len() > OPS_MAX {
        return refuse(format!("the write changes too many records ({}); the limit is {OPS_MAX}", ops.len()));
    }
    let mut text_bytes = 0;
    for op in ops {
        let (id, names) = match op {
            DocumentOp::Put { document, .. } => {
                text_bytes += document.text.len();
                (&document.id, &document.names[..])
            }
            DocumentOp::Delete { id, .. } | DocumentOp::Expect { id, .. } => (id, &[][..]),
        };
        let fits = |name: &String| (1..=NAME_BYTES_MAX).contains(&name.len());
        if names.len() > NAMES_PER_DOCUMENT_MAX || !fits(id) || !names.iter().all(fits) {
            return refuse(format!(
                "could not store the record: at most {NAMES_PER_DOCUMENT_MAX} names are allowed, and the ID and each name \
                 must be 1 to {NAME_BYTES_MAX} bytes long"
            ));
        }
    }
    if text_bytes > TEXT_BYTES_MAX {
        return refuse(format!("the write is too large ({text_bytes} bytes); the limit is {TEXT_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// Checks the invariants of the document table.
pub(super) fn check_document_invariants(state: &State) -> Result<(), InvariantViolation> {
    let Documents { records, names, references, expiries, indexes, permissions_index } = &state.documents;
    for (key, document) in records {
        ensure(*key == document.key(), || format!("{document:?} is stored as {key:?}"))?;
        let found = |name: &String| names.get(&(document.collection, name.clone())) == Some(&document.id);
        ensure(document.names.iter().all(found), || format!("{document:?} is missing from the name index"))?;
        let is_due = document.expires_ms == 0 || expiries.contains_key(&(document.expires_ms, document.key()));
        ensure(is_due, || format!("{document:?} is missing from the expiry index"))?;
    }
    let referenced: usize = records.values().map(|document| referenced_services(document).len()).sum();
    ensure(references.len() == referenced, || "the index of references is out of date".to_string())?;
    let named: usize = records.values().map(|document| document.names.len()).sum();
    ensure(names.len() == named, || "the name index lists a deleted document".to_string())?;
    let expire = records.values().filter(|document| document.expires_ms > 0).count();
    ensure(expiries.len() == expire, || "the expiry index lists a deleted document".to_string())?;
    for document in records.values() {
        let changed = state.document_indexes(document.collection).changed;
        check_create_and_modify_indexes(
            "documents",
            [(document.create_index, document.modify_index)].into_iter(),
            changed,
        )?;
    }
    let granting = indexes.iter().filter(|(collection, _)| collection.affects_permissions());
    let latest = granting.map(|(_, indexes)| indexes.changed).max().unwrap_or(0);
    ensure(latest == *permissions_index, || {
        format!("the latest ACL change has index {latest}, but the recorded index is {permissions_index}")
    })?;
    for (collection, DocumentIndexes { changed, extinction }) in indexes {
        let in_order = extinction <= changed && *changed <= state.index;
        ensure(in_order, || {
            format!("{collection:?} has inconsistent indexes: last change {changed}, last deletion {extinction}")
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
