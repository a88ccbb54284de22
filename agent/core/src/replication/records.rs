//! Plans the replication of ACL records and config entries from the primary datacenter.
//!
//! A replica names its source datacenter. Locally created records are never changed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::acl::enforcement::{BOOTSTRAP_ID, is_bootstrapped};
use crate::acl::record::Record;
use crate::mesh::gateway::INLINE_CERTIFICATE;
use crate::state::document::OPS_MAX;
use crate::state::tables::{Collection, Document, DocumentOp, Index};
use crate::state::{Command, QueryResult, State};

/// What is copied of access control. Roles name policies, and tokens name both, which may come later: until then they grant less.
pub const ACCESS: &[Collection] = &[Collection::AclPolicy, Collection::AclRole, Collection::AclToken];

/// What is copied of the service mesh: configuration entries, and intentions with them.
pub const ENTRIES: &[Collection] = &[Collection::ConfigEntry];

/// The member in which a copy names its data centre.
pub(crate) const SOURCE: &str = "SourceDatacenter";

/// What the texts of one command have together, in bytes, unless one alone has more.
const TEXT_BYTES: usize = 256 << 10;

/// What has changed. Data centres of neighbouring versions send it to each other: fields are only appended.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RecordChanges {
    /// The ids of all that there is; nothing where nobody has removed anything.
    all: Option<Vec<(Collection, String)>>,
    /// Records that are new or other.
    changed: Vec<Document>,
}

/// What has changed of these collections after an index. Topics: theirs.
#[must_use]
pub fn news(state: &State, collections: &[Collection], since: Index) -> QueryResult<RecordChanges> {
    let lists: Vec<_> = collections.iter().map(|collection| state.document_list(*collection)).collect();
    let index = lists.iter().map(|list| list.index).max().unwrap_or(1);
    let since = if since > index { 0 } else { since };
    let records = || lists.iter().flat_map(|list| &list.value).filter(|document| is_replicated(document));
    let is_complete =
        since == 0 || collections.iter().any(|collection| state.documents_removed_index(*collection) > since);
    let all = is_complete.then(|| records().map(|document| (document.collection, document.id.clone())).collect());
    let changed = records().filter(|document| document.modify_index > since).map(|document| Document::clone(document));
    let changed = changed.collect();
    QueryResult { index, value: RecordChanges { all, changed } }
}

/// Local tokens and the private keys of gateways stay in their datacenter.
fn is_replicated(document: &Document) -> bool {
    let has_key =
        document.collection == Collection::ConfigEntry && document.id.split('/').next() == Some(INLINE_CERTIFICATE);
    !has_key && !is_local(&Record::of(document))
}

/// Whether a token is for its own data centre alone.
#[must_use]
pub fn is_local(record: &Record) -> bool {
    record.members.get("Local").is_some_and(|local| *local == true)
}

/// The data centre that a record was copied from, if it was.
#[must_use]
pub fn source(record: &Record) -> Option<&str> {
    Some(record.text(SOURCE)).filter(|source| !source.is_empty())
}

/// The writes that make the copies here what their records are in a data centre, and the names of records that can't be copied,
/// since something else has their name here.
#[must_use]
pub fn plan(
    news: RecordChanges,
    collections: &[Collection],
    datacenter: &str,
    state: &State,
) -> (Vec<Command>, Vec<String>) {
    let is_copy = |document: &Document| source(&Record::of(document)) == Some(datacenter);
    let (mut gone, mut written, mut in_the_way) = (BTreeSet::new(), Vec::new(), Vec::new());
    if let Some(all) = news.all {
        let all: BTreeSet<(Collection, String)> = all.into_iter().collect();
        let ours = collections.iter().flat_map(|collection| state.document_list(*collection).value);
        let ours = ours.filter(|document| is_copy(document)).map(|document| (document.collection, document.id.clone()));
        gone.extend(ours.filter(|key| !all.contains(key)));
    }
    for document in news.changed.into_iter().filter(|document| collections.contains(&document.collection)) {
        let mut record = Record::of(&document);
        record.set(SOURCE, datacenter.into());
        let copy = record.document();
        let known = state.document(document.collection, &document.id).value;
        let is_same = |known: &Document| {
            (&known.text, &known.names, known.expires_ms) == (&copy.text, &copy.names, copy.expires_ms)
        };
        if known.is_some_and(|known| !is_copy(&known) || is_same(&known)) {
            continue;
        }
        // Names may have changed hands: whoever has lost one is among those that are written, too.
        let holder = copy.names.first().and_then(|name| state.document_named(document.collection, name).value);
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
    // Somebody who has copies of tokens needs no first one, and must not get it.
    if collections == ACCESS && !ops.is_empty() && !is_bootstrapped(state) {
        let marker = Document::new(Collection::Setting, BOOTSTRAP_ID, "{}".into());
        ops.push(DocumentOp::Put { document: Box::new(marker), cas: None });
    }
    (commands(ops), in_the_way)
}

/// A record as people know it; of a token not the secret.
fn describe(record: &Record) -> String {
    match record.collection {
        Collection::AclToken => format!("token {}", record.id),
        Collection::AclRole => format!("role {}", record.name),
        _ => format!("policy {}", record.name),
    }
}

fn commands(ops: Vec<DocumentOp>) -> Vec<Command> {
    let (mut commands, mut together, mut bytes) = (Vec::new(), Vec::new(), 0);
    for op in ops {
        let size = if let DocumentOp::Put { document, .. } = &op { document.text.len() } else { 0 };
        if together.len() == OPS_MAX || !together.is_empty() && bytes + size > TEXT_BYTES {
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
    use crate::state::trial::Trial;

    fn put(trial: &mut Trial, collection: Collection, id: &str, name: &str, members: serde_json::Value) {
        let mut record = Record::new(collection, id, name);
        record.members = members.as_object().expect("an object").clone();
        let op = DocumentOp::Put { document: Box::new(record.document()), cas: None };
        assert_eq!(trial.apply(Command::Documents(vec![op])), Reply::Bool(true));
    }

    fn delete(trial: &mut Trial, collection: Collection, id: &str) {
        let op = DocumentOp::Delete { collection, id: id.to_owned(), cas: None };
        trial.apply(Command::Documents(vec![op]));
    }

    /// Copies what has changed after an index; returns where to go on, and what could not be copied.
    fn copy(primary: &Trial, other: &mut Trial, since: Index) -> (Index, Vec<String>) {
        copy_of(ACCESS, primary, other, since)
    }

    fn copy_of(what: &[Collection], primary: &Trial, other: &mut Trial, since: Index) -> (Index, Vec<String>) {
        let QueryResult { index, value } = news(&primary.state, what, since);
        let sent = postcard::to_allocvec(&value).expect("it is plain data");
        let (commands, in_the_way) = plan(postcard::from_bytes(&sent).expect("the same"), what, "dc1", &other.state);
        for command in commands {
            assert_eq!(other.apply(command), Reply::Bool(true));
        }
        (index, in_the_way)
    }

    fn names(trial: &Trial, collection: Collection) -> Vec<String> {
        trial.state.document_list(collection).value.iter().map(|document| document.names[0].clone()).collect()
    }

    #[test]
    fn copies_follow_their_records() {
        let (mut primary, mut other) = (Trial::new(), Trial::new());
        put(&mut primary, Collection::AclPolicy, "p1", "read", json!({"Rules": "x"}));
        put(&mut primary, Collection::AclPolicy, "p2", "write", json!({"Rules": "y"}));
        put(&mut primary, Collection::AclToken, "t1", "secret", json!({"Policies": ["p1"]}));
        put(&mut primary, Collection::AclToken, "t2", "local", json!({"Local": true}));
        put(&mut other, Collection::AclPolicy, "own", "mine", json!({}));

        let (index, in_the_way) = copy(&primary, &mut other, 0);

        assert_eq!((names(&other, Collection::AclToken), in_the_way), (vec!["secret".to_owned()], vec![]));
        assert!(is_bootstrapped(&other.state), "nobody else gets a first token");
        let before = other.state.index;
        copy(&primary, &mut other, 0);
        assert_eq!(other.state.index, before, "nothing is written twice");

        // Two policies exchange their names, and the token goes.
        put(&mut primary, Collection::AclPolicy, "p1", "third", json!({}));
        put(&mut primary, Collection::AclPolicy, "p2", "read", json!({}));
        put(&mut primary, Collection::AclPolicy, "p1", "write", json!({}));
        delete(&mut primary, Collection::AclToken, "t1");
        copy(&primary, &mut other, index);
        assert_eq!(names(&other, Collection::AclPolicy), ["mine", "write", "read"]);
        assert_eq!(names(&other, Collection::AclToken), Vec::<String>::new());
    }

    #[test]
    fn what_was_made_here_stays() {
        let (mut primary, mut other) = (Trial::new(), Trial::new());
        put(&mut primary, Collection::AclPolicy, "p1", "read", json!({"Rules": "theirs"}));
        put(&mut primary, Collection::AclRole, "r1", "ops", json!({"Policies": ["p1"]}));
        put(&mut other, Collection::AclPolicy, "p9", "read", json!({"Rules": "ours"}));
        put(&mut other, Collection::AclRole, "r1", "other", json!({}));

        assert_eq!(copy(&primary, &mut other, 0).1, ["policy read"]);

        let ours = Record::named(&other.state, Collection::AclPolicy, "read").expect("it is there");
        assert_eq!((ours.text("Rules"), source(&ours)), ("ours", None));
        assert_eq!(names(&other, Collection::AclRole), ["other"]);
    }
    #[test]
    fn entries_follow_theirs_and_leave_those_that_were_made_here() {
        let write = |trial: &mut Trial, name: &str, protocol: &str| {
            let entry = json!({"Kind": "service-defaults", "Name": name, "Protocol": protocol});
            trial.apply(Command::Documents(vec![Entry::read(&entry).expect("it is one").put(None)]));
        };
        let protocols = |trial: &Trial| {
            let all = Entry::list(&trial.state, None).into_iter();
            all.map(|entry| format!("{} {} {}", entry.name, entry.text("Protocol"), entry.source)).collect::<Vec<_>>()
        };
        let (mut primary, mut other) = (Trial::new(), Trial::new());
        write(&mut primary, "web", "http");
        write(&mut primary, "db", "tcp");
        write(&mut other, "db", "grpc");
        let (index, in_the_way) = copy_of(ENTRIES, &primary, &mut other, 0);
        assert_eq!((protocols(&other), in_the_way), (vec!["db grpc ".to_owned(), "web http dc1".to_owned()], vec![]));
        assert!(!is_bootstrapped(&other.state), "that is about tokens");

        write(&mut primary, "web", "http2");
        let (index, _) = copy_of(ENTRIES, &primary, &mut other, index);
        assert_eq!(protocols(&other), ["db grpc ", "web http2 dc1"]);
        primary.apply(Command::Documents(vec![Entry::new("service-defaults", "web").delete(None)]));
        copy_of(ENTRIES, &primary, &mut other, index);
        assert_eq!(protocols(&other), ["db grpc "]);
    }
}
