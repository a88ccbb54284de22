//! Plans the replication of ACL records and config entries from the primary datacenter.
//!
//! A replicated record (a replica) stores the name of its source datacenter. Locally created records are never changed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::acl::enforcement::{BOOTSTRAP_SETTING_ID, is_bootstrapped};
use crate::acl::record::Record;
use crate::mesh::Kind;
use crate::state::document::OPS_MAX;
use crate::state::tables::{Collection, Document, DocumentOp, Index};
use crate::state::{Command, QueryResult, State};

/// The replicated ACL collections. Roles refer to policies, and tokens refer to both. If a role or token refers to a
/// record that has not been replicated yet, it grants fewer permissions until that record arrives.
pub const ACL_COLLECTIONS: &[Collection] = &[Collection::AclPolicy, Collection::AclRole, Collection::AclToken];

/// The replicated mesh collections: config entries, including intentions.
pub const CONFIG_ENTRY_COLLECTIONS: &[Collection] = &[Collection::ConfigEntry];

/// The field of a replicated record that names the record's source datacenter.
pub(crate) const SOURCE_DATACENTER_FIELD: &str = "SourceDatacenter";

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
}

/// Returns the changes to `collections` after the index `since`. To wait for such changes, a blocking query watches the
/// topics of those collections.
#[must_use]
pub fn changed_records_since(state: &State, collections: &[Collection], since: Index) -> QueryResult<RecordChanges> {
    let lists: Vec<_> = collections.iter().map(|collection| state.document_list(*collection)).collect();
    let index = lists.iter().map(|list| list.index).max().unwrap_or(1);
    let since = if since > index { 0 } else { since };
    let records = || lists.iter().flat_map(|list| &list.value).filter(|document| is_replicated(document));
    let is_complete =
        since == 0 || collections.iter().any(|collection| state.last_document_removal_index(*collection) > since);
    let all = is_complete.then(|| records().map(|document| (document.collection, document.id.clone())).collect());
    let changed = records().filter(|document| document.modify_index > since).map(|document| Document::clone(document));
    let changed = changed.collect();
    QueryResult { index, value: RecordChanges { all, changed } }
}

/// Whether a document is replicated to other datacenters. Local tokens and the private keys of gateways are not.
fn is_replicated(document: &Document) -> bool {
    let has_key = document.collection == Collection::ConfigEntry
        && document.id.split('/').next() == Some(Kind::InlineCertificate.name());
    !has_key && !is_local_token(&Record::from_document(document))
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

/// Returns the writes that bring the local replicas in line with the source datacenter. Also returns the names of the
/// records that were skipped because a local record has the same name.
#[must_use]
pub fn plan_writes(
    news: RecordChanges,
    collections: &[Collection],
    datacenter: &str,
    state: &State,
) -> (Vec<Command>, Vec<String>) {
    let is_copy = |document: &Document| source_datacenter_of(&Record::from_document(document)) == Some(datacenter);
    let (mut gone, mut written, mut in_the_way) = (BTreeSet::new(), Vec::new(), Vec::new());
    if let Some(all) = news.all {
        let all: BTreeSet<(Collection, String)> = all.into_iter().collect();
        let ours = collections.iter().flat_map(|collection| state.document_list(*collection).value);
        let ours = ours.filter(|document| is_copy(document)).map(|document| (document.collection, document.id.clone()));
        gone.extend(ours.filter(|key| !all.contains(key)));
    }
    for document in news.changed.into_iter().filter(|document| collections.contains(&document.collection)) {
        let mut record = Record::from_document(&document);
        record.set(SOURCE_DATACENTER_FIELD, datacenter.into());
        let copy = record.to_document();
        let known = state.document(document.collection, &document.id).value;
        let is_same = |known: &Document| {
            (&known.text, &known.names, known.expires_ms) == (&copy.text, &copy.names, copy.expires_ms)
        };
        if known.is_some_and(|known| !is_copy(&known) || is_same(&known)) {
            continue;
        }
        // Another replica may have this record's name. For example, the source renamed policy A from `web` to
        // `web-old`, and then named policy B `web`. Delete A's outdated replica to free the name. A is among the
        // changes too, so it is written again under its new name.
        let holder = copy.names.first().and_then(|name| state.document_by_name(document.collection, name).value);
        match holder.filter(|holder| holder.id != document.id) {
            Some(holder) if !is_copy(&holder) => in_the_way.push(describe(&record)),
            holder => {
                gone.extend(holder.map(|holder| (holder.collection, holder.id.clone())));
                written.push(DocumentOp::Put { document: Box::new(copy), cas: None });
            }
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
    (split_into_commands(ops), in_the_way)
}

/// Describes a record for operators, without revealing a token's secret.
fn describe(record: &Record) -> String {
    match record.collection {
        Collection::AclToken => format!("token {}", record.id),
        Collection::AclRole => format!("role {}", record.name),
        _ => format!("policy {}", record.name),
    }
}

fn split_into_commands(ops: Vec<DocumentOp>) -> Vec<Command> {
    let (mut commands, mut together, mut bytes) = (Vec::new(), Vec::new(), 0);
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
mod tests {
    use serde_json::json;

    use super::*;
    use crate::mesh::Entry;
    use crate::state::command::Reply;
    use crate::state::test_harness::StateHarness;

    fn put(trial: &mut StateHarness, collection: Collection, id: &str, name: &str, members: serde_json::Value) {
        let mut record = Record::new(collection, id, name);
        record.members = members.as_object().expect("an object").clone();
        let op = DocumentOp::Put { document: Box::new(record.to_document()), cas: None };
        assert_eq!(trial.apply(Command::Documents(vec![op])), Reply::Bool(true));
    }

    fn delete(trial: &mut StateHarness, collection: Collection, id: &str) {
        let op = DocumentOp::Delete { collection, id: id.to_owned(), cas: None };
        trial.apply(Command::Documents(vec![op]));
    }

    /// Replicates the changes since an index. Returns the next index and the records with name conflicts.
    fn replicate_acls(primary: &StateHarness, other: &mut StateHarness, since: Index) -> (Index, Vec<String>) {
        replicate_collections(ACL_COLLECTIONS, primary, other, since)
    }

    fn replicate_collections(
        what: &[Collection],
        primary: &StateHarness,
        other: &mut StateHarness,
        since: Index,
    ) -> (Index, Vec<String>) {
        let QueryResult { index, value } = changed_records_since(&primary.state, what, since);
        let sent = postcard::to_allocvec(&value).expect("it is plain data");
        let (commands, in_the_way) =
            plan_writes(postcard::from_bytes(&sent).expect("the same"), what, "dc1", &other.state);
        for command in commands {
            assert_eq!(other.apply(command), Reply::Bool(true));
        }
        (index, in_the_way)
    }

    fn document_names(trial: &StateHarness, collection: Collection) -> Vec<String> {
        trial.state.document_list(collection).value.iter().map(|document| document.names[0].clone()).collect()
    }

    #[test]
    fn replicated_acl_records_are_kept_in_sync_with_the_primary_datacenter() {
        let (mut primary, mut other) = (StateHarness::new(), StateHarness::new());
        put(&mut primary, Collection::AclPolicy, "p1", "read", json!({"Rules": "x"}));
        put(&mut primary, Collection::AclPolicy, "p2", "write", json!({"Rules": "y"}));
        put(&mut primary, Collection::AclToken, "t1", "secret", json!({"Policies": ["p1"]}));
        put(&mut primary, Collection::AclToken, "t2", "local", json!({"Local": true}));
        put(&mut other, Collection::AclPolicy, "own", "mine", json!({}));

        let (index, in_the_way) = replicate_acls(&primary, &mut other, 0);

        assert_eq!((document_names(&other, Collection::AclToken), in_the_way), (vec!["secret".to_owned()], vec![]));
        assert!(is_bootstrapped(&other.state), "nobody else gets a first token");
        let before = other.state.index;
        replicate_acls(&primary, &mut other, 0);
        assert_eq!(other.state.index, before, "nothing is written twice");

        // Two policies swap names, and the token is deleted.
        put(&mut primary, Collection::AclPolicy, "p1", "third", json!({}));
        put(&mut primary, Collection::AclPolicy, "p2", "read", json!({}));
        put(&mut primary, Collection::AclPolicy, "p1", "write", json!({}));
        delete(&mut primary, Collection::AclToken, "t1");
        replicate_acls(&primary, &mut other, index);
        assert_eq!(document_names(&other, Collection::AclPolicy), ["mine", "write", "read"]);
        assert_eq!(document_names(&other, Collection::AclToken), Vec::<String>::new());
    }

    #[test]
    fn replication_does_not_overwrite_locally_created_records() {
        let (mut primary, mut other) = (StateHarness::new(), StateHarness::new());
        put(&mut primary, Collection::AclPolicy, "p1", "read", json!({"Rules": "theirs"}));
        put(&mut primary, Collection::AclRole, "r1", "ops", json!({"Policies": ["p1"]}));
        put(&mut other, Collection::AclPolicy, "p9", "read", json!({"Rules": "ours"}));
        put(&mut other, Collection::AclRole, "r1", "other", json!({}));

        assert_eq!(replicate_acls(&primary, &mut other, 0).1, ["policy read"]);

        let ours = Record::by_name(&other.state, Collection::AclPolicy, "read").expect("it is there");
        assert_eq!((ours.string_field("Rules"), source_datacenter_of(&ours)), ("ours", None));
        assert_eq!(document_names(&other, Collection::AclRole), ["other"]);
    }
    #[test]
    fn config_entries_are_replicated_without_overwriting_local_ones() {
        let write = |trial: &mut StateHarness, name: &str, protocol: &str| {
            let entry = json!({"Kind": "service-defaults", "Name": name, "Protocol": protocol});
            trial.apply(Command::Documents(vec![Entry::decode(&entry).expect("it is one").put_op(None)]));
        };
        let protocols = |trial: &StateHarness| {
            let all = Entry::list(&trial.state, None).into_iter();
            all.map(|entry| format!("{} {} {}", entry.name, entry.string_field("Protocol"), entry.source))
                .collect::<Vec<_>>()
        };
        let (mut primary, mut other) = (StateHarness::new(), StateHarness::new());
        write(&mut primary, "web", "http");
        write(&mut primary, "db", "tcp");
        write(&mut other, "db", "grpc");
        let (index, in_the_way) = replicate_collections(CONFIG_ENTRY_COLLECTIONS, &primary, &mut other, 0);
        assert_eq!((protocols(&other), in_the_way), (vec!["db grpc ".to_owned(), "web http dc1".to_owned()], vec![]));
        assert!(!is_bootstrapped(&other.state), "that is about tokens");

        write(&mut primary, "web", "http2");
        let (index, _) = replicate_collections(CONFIG_ENTRY_COLLECTIONS, &primary, &mut other, index);
        assert_eq!(protocols(&other), ["db grpc ", "web http2 dc1"]);
        primary.apply(Command::Documents(vec![Entry::new(Kind::ServiceDefaults, "web").delete_op(None)]));
        replicate_collections(CONFIG_ENTRY_COLLECTIONS, &primary, &mut other, index);
        assert_eq!(protocols(&other), ["db grpc "]);
    }
}
