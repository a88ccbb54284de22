//! Plans the replication of ACL records and config entries from the primary datacenter.
//!
//! A replicated record (a replica) stores the name of its source datacenter. A locally created record is
//! kept, and a source record that conflicts with it is skipped. The exception is a former primary datacenter: all its
//! records belong to its successor.

mod summary;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use self::summary::{InvalidSummary, ReplicaSummary};
use agent_core::acl::enforcement::{BOOTSTRAP_SETTING_ID, is_bootstrapped};
use agent_core::acl::record::Record;
use agent_core::encoding::{self, DecodeError, EncodeError};
use agent_core::state::document::{DocumentBody, OPS_MAX, SOURCE_DATACENTER_FIELD};
use agent_core::state::tables::{Collection, Document, DocumentOp, Index};
use agent_core::state::{Command, QueryResult, State};
use agent_mesh_rules::Kind;

/// The replicated ACL collections. Roles refer to policies, and tokens refer to both. If a role or token refers to a
/// record that has not been replicated yet, it grants fewer permissions until that record arrives.
pub const ACL_COLLECTIONS: &[Collection] = &[Collection::AclPolicy, Collection::AclRole, Collection::AclToken];

/// The replicated mesh collections: config entries, including intentions.
pub const CONFIG_ENTRY_COLLECTIONS: &[Collection] = &[Collection::ConfigEntry];

/// The maximum total document size per command, in bytes. A single larger document gets its own command.
const DOCUMENT_BYTES_PER_COMMAND_MAX: usize = 256 << 10;

/// A set of record changes. This type is exchanged between datacenters that may run adjacent lictor versions, so the
/// only allowed change is to append fields.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RecordChanges {
    /// The IDs of all records that exist at the source. The receiver deletes its replicas of any other records. `None`
    /// in an incremental update if no record was deleted.
    all: Option<Vec<(Collection, String)>>,
    /// The created or modified records.
    changed: Vec<Document>,
    /// The datacenters from which the source replicated before it became the primary.
    #[serde(skip)]
    pub former_primaries: BTreeSet<String>,
}

impl RecordChanges {
    /// Encodes the changes for another datacenter.
    ///
    /// # Errors
    /// Never, because postcard supports all types of the message.
    pub fn encode(&self) -> Result<Vec<u8>, EncodeError> {
        postcard::to_vec(&(self, &self.former_primaries))
    }

    /// Decodes the result of [`RecordChanges::encode`].
    ///
    /// # Errors
    /// The message is malformed.
    pub fn decode(bytes: &[u8]) -> Result<RecordChanges, DecodeError> {
        let (changes, former_primaries) = encoding::from_bytes(bytes)?;
        Ok(RecordChanges { former_primaries, ..changes })
    }

    /// Adds the records that an earlier update has skipped, unless the source has changed or deleted them since.
    #[must_use]
    pub fn with_retry_of(mut self, skipped: &SkippedRecords) -> RecordChanges {
        for document in &skipped.0 {
            let is_it = |collection: Collection, id: &String| collection == document.collection && *id == document.id;
            let exists = self.all.as_ref().is_none_or(|all| all.iter().any(|(collection, id)| is_it(*collection, id)));
            if exists && !self.changed.iter().any(|newer| is_it(newer.collection, &newer.id)) {
                self.changed.push(document.clone());
            }
        }
        self
    }
}

/// The source's records that are not replicated, because local records have their names or IDs.
#[derive(Clone, Debug, Default)]
pub struct SkippedRecords(Vec<Document>);

impl SkippedRecords {
    /// The replication error, if any record was skipped.
    pub fn error(&self) -> Option<String> {
        const NAMED_MAX: usize = 5;
        let mut names: Vec<String> = self.0.iter().take(NAMED_MAX).map(describe).collect();
        names.extend((self.0.len() > NAMED_MAX).then(|| format!("{} more", self.0.len() - NAMED_MAX)));
        (!names.is_empty()).then(|| {
            format!(
                "cannot replicate {} because a local record has the same name or ID: rename or delete the local record",
                names.join(", ")
            )
        })
    }
}

/// The two datacenters of a replication.
#[derive(Clone, Copy, Debug)]
pub struct Direction<'a> {
    /// The source datacenter.
    pub from: &'a str,
    /// The local datacenter.
    pub to: &'a str,
}

/// The datacenters whose records this one has received. The list outlasts those records.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SourceHistory {
    datacenters: BTreeSet<String>,
}

fn source_history_id(collections: &[Collection]) -> &'static str {
    if collections == ACL_COLLECTIONS { "replication/acl-sources" } else { "replication/entry-sources" }
}

fn source_history(state: &State, collections: &[Collection]) -> DocumentBody<SourceHistory> {
    let stored = state.document(Collection::Setting, source_history_id(collections)).value;
    stored.and_then(|document| DocumentBody::parse(&document.text).ok()).unwrap_or_default()
}

fn extend_source_history_op(
    state: &State,
    collections: &[Collection],
    mut sources: BTreeSet<String>,
) -> Option<DocumentOp> {
    let mut history = source_history(state, collections);
    if sources.is_subset(&history.known.datacenters) {
        return None;
    }
    history.known.datacenters.append(&mut sources);
    let document = Document::new(Collection::Setting, source_history_id(collections), history.to_json().ok()?);
    Some(DocumentOp::Put { document: Box::new(document), cas: None })
}

/// Returns the changes to `collections` after the index `since`. To wait for such changes, a blocking query watches the
/// topics of those collections.
#[must_use]
pub fn changed_records_since(state: &State, collections: &[Collection], since: Index) -> QueryResult<RecordChanges> {
    let lists: Vec<_> = collections.iter().map(|collection| state.document_list(*collection)).collect();
    let index = lists.iter().map(|list| list.index).max().unwrap_or(1);
    let since = if since > index { 0 } else { since };
    let records = || lists.iter().flat_map(|list| &list.value).filter(|document| is_shared(document));
    let is_complete =
        since == 0 || collections.iter().any(|collection| state.last_document_removal_index(*collection) > since);
    let all = is_complete.then(|| records().map(|document| (document.collection, document.id.clone())).collect());
    let changed = records().filter(|document| document.modify_index > since).map(|document| Document::clone(document));
    let changed: Vec<Document> = changed.collect();
    let mut former_primaries = source_history(state, collections).known.datacenters;
    // Version 0.8 has stored the source only in the replicas.
    former_primaries.extend(
        changed.iter().filter_map(|document| source_datacenter_of(&Record::from_document(document)).map(str::to_owned)),
    );
    QueryResult { index, value: RecordChanges { all, changed, former_primaries } }
}

/// Whether each datacenter has its own config entries of this kind: private keys, and the exports to its own peers.
#[must_use]
pub fn is_local_kind(kind: Kind) -> bool {
    matches!(kind, Kind::InlineCertificate | Kind::ExportedServices)
}

/// Whether a document is replicated to other datacenters. Local tokens and config entries of local kinds are not.
fn is_shared(document: &Document) -> bool {
    let kind = document.id.split('/').next().filter(|_| document.collection == Collection::ConfigEntry);
    !kind.is_some_and(|kind| kind.parse().is_ok_and(is_local_kind)) && !is_local_token(&Record::from_document(document))
}

/// Whether a token is local to its datacenter.
#[must_use]
pub fn is_local_token(record: &Record) -> bool {
    record.members.get("Local").is_some_and(|local| *local == true)
}

/// Returns a replica's source datacenter, or `None` for a local record.
#[must_use]
pub fn source_datacenter_of(record: &Record) -> Option<&str> {
    Some(record.string_field(SOURCE_DATACENTER_FIELD)).filter(|source| !source.is_empty())
}

/// Returns the writes that bring the local replicas in line with the source datacenter. Also returns the records that
/// were skipped.
#[must_use]
pub fn plan_writes(
    news: RecordChanges,
    collections: &[Collection],
    direction: Direction<'_>,
    state: &State,
) -> (Vec<Command>, SkippedRecords) {
    let was_primary = news.former_primaries.contains(direction.to);
    let is_copy = |document: &Document| {
        is_shared(document) && (was_primary || source_datacenter_of(&Record::from_document(document)).is_some())
    };
    let mut gone = BTreeSet::new();
    let mut written = Vec::new();
    let mut skipped = Vec::new();
    let has_records = !news.changed.is_empty() || news.all.as_ref().is_some_and(|all| !all.is_empty());
    if let Some(all) = news.all {
        let all: BTreeSet<(Collection, String)> = all.into_iter().collect();
        let ours = collections.iter().flat_map(|collection| state.document_list(*collection).value);
        let ours = ours.filter(|document| is_copy(document)).map(|document| (document.collection, document.id.clone()));
        gone.extend(ours.filter(|key| !all.contains(key)));
    }
    let mut sources = news.former_primaries;
    sources.extend(has_records.then(|| direction.from.to_owned()));
    for document in
        news.changed.into_iter().filter(|document| collections.contains(&document.collection) && is_shared(document))
    {
        let copy = to_replica(&document, direction.from);
        let is_same = |known: &Document| {
            (&known.text, &known.names, known.expires_ms) == (&copy.text, &copy.names, copy.expires_ms)
        };
        // An ACL record with the same ID is the same record, and so is a token with the same secret.
        let is_replaceable = |local: &Document| {
            let is_identical = match local.collection {
                Collection::ConfigEntry => is_same(&to_replica(local, direction.from)),
                collection => local.id == copy.id || collection == Collection::AclToken,
            };
            is_copy(local) || is_identical && is_shared(local)
        };
        let known = state.document(document.collection, &document.id).value;
        if known.as_deref().is_some_and(is_same) {
            continue;
        }
        // Another replica may have this record's name. For example, the source renamed policy A from `web` to
        // `web-old`, and then named policy B `web`. Delete A's outdated replica to free the name. A is among the
        // changes too, so it is written again under its new name.
        let holder = copy.names.first().and_then(|name| state.document_by_name(document.collection, name).value);
        let holder = holder.filter(|holder| holder.id != document.id);
        if known.iter().chain(&holder).all(|local| is_replaceable(local)) {
            gone.extend(holder.map(|holder| (holder.collection, holder.id.clone())));
            written.push(DocumentOp::Put { document: Box::new(copy), cas: None });
        } else {
            skipped.push(document);
        }
    }
    let mut ops: Vec<DocumentOp> =
        gone.into_iter().map(|(collection, id)| DocumentOp::Delete { collection, id, cas: None }).collect();
    ops.extend(written);
    // A datacenter with replicated tokens needs no bootstrap token and must not issue one, so mark the datacenter as
    // bootstrapped.
    if collections == ACL_COLLECTIONS && !ops.is_empty() && !is_bootstrapped(state) {
        let marker = Document::new(Collection::Setting, BOOTSTRAP_SETTING_ID, "{}".into());
        ops.push(DocumentOp::Put { document: Box::new(marker), cas: None });
    }
    ops.extend(extend_source_history_op(state, collections, sources));
    (split_into_commands(ops), SkippedRecords(skipped))
}

fn to_replica(document: &Document, source: &str) -> Document {
    let mut record = Record::from_document(document);
    record.set(SOURCE_DATACENTER_FIELD, source.into());
    record.to_document()
}

/// Describes a record for operators, without revealing a token's secret.
fn describe(document: &Document) -> String {
    let record = Record::from_document(document);
    match record.collection {
        Collection::AclToken => format!("token {}", record.id),
        Collection::AclRole => format!("role {}", record.name),
        Collection::AclPolicy => format!("policy {}", record.name),
        _ => format!("config entry {}", record.id),
    }
}

fn split_into_commands(ops: Vec<DocumentOp>) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut together = Vec::new();
    let mut bytes = 0;
    for op in ops {
        let size = if let DocumentOp::Put { document, .. } = &op { document.text.len() } else { 0 };
        if together.len() == OPS_MAX || !together.is_empty() && bytes + size > DOCUMENT_BYTES_PER_COMMAND_MAX {
            commands.push(Command::Documents(std::mem::take(&mut together)));
            bytes = 0;
        }
        bytes += size;
        together.push(op);
    }
    if !together.is_empty() {
        commands.push(Command::Documents(together));
    }
    commands
}

#[cfg(test)]
mod tests;
