//! Tests of record replication.

use agent_core::state::command::Reply;
use agent_core::state::test_harness::StateHarness;
use agent_mesh_rules::Entry;
use serde_json::json;

use super::*;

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
    (index, receive(&value, what, FROM_DC1, other).0.iter().map(describe).collect())
}

const FROM_DC1: Direction<'_> = Direction { from: "dc1", to: "dc2" };

fn receive(
    changes: &RecordChanges,
    what: &[Collection],
    direction: Direction<'_>,
    replica: &mut StateHarness,
) -> SkippedRecords {
    let received = RecordChanges::decode(&changes.encode().unwrap()).unwrap();
    let (commands, skipped) = plan_writes(received, what, direction, &replica.state);
    for command in commands {
        assert_eq!(replica.apply(command), Reply::Bool(true));
    }
    skipped
}

fn document_names(trial: &StateHarness, collection: Collection) -> Vec<String> {
    trial.state.document_list(collection).value.iter().map(|document| document.names[0].clone()).collect()
}

#[test]
fn replicated_acl_records_are_kept_in_sync_with_the_primary_datacenter() {
    let mut primary = StateHarness::new();
    let mut other = StateHarness::new();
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
    let mut primary = StateHarness::new();
    let mut other = StateHarness::new();
    put(&mut primary, Collection::AclPolicy, "p1", "read", json!({"Rules": "theirs"}));
    put(&mut primary, Collection::AclRole, "r1", "ops", json!({"Policies": ["p1"]}));
    put(&mut other, Collection::AclPolicy, "p9", "read", json!({"Rules": "ours"}));
    put(&mut other, Collection::AclRole, "r0", "other", json!({}));

    assert_eq!(replicate_acls(&primary, &mut other, 0).1, ["policy read"]);

    let ours = Record::by_name(&other.state, Collection::AclPolicy, "read").expect("it is there");
    assert_eq!((ours.string_field("Rules"), source_datacenter_of(&ours)), ("ours", None));
    assert_eq!(document_names(&other, Collection::AclRole), ["other", "ops"]);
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
    let mut primary = StateHarness::new();
    let mut other = StateHarness::new();
    write(&mut primary, "web", "http");
    write(&mut primary, "db", "tcp");
    write(&mut other, "db", "grpc");
    let (index, in_the_way) = replicate_collections(CONFIG_ENTRY_COLLECTIONS, &primary, &mut other, 0);
    assert_eq!(
        (protocols(&other), in_the_way),
        (vec!["db grpc ".to_owned(), "web http dc1".to_owned()], vec!["config entry service-defaults/db".to_owned()])
    );
    assert!(!is_bootstrapped(&other.state), "that is about tokens");

    write(&mut primary, "web", "http2");
    let (index, _) = replicate_collections(CONFIG_ENTRY_COLLECTIONS, &primary, &mut other, index);
    assert_eq!(protocols(&other), ["db grpc ", "web http2 dc1"]);
    primary.apply(Command::Documents(vec![Entry::new(Kind::ServiceDefaults, "web").delete_op(None)]));
    replicate_collections(CONFIG_ENTRY_COLLECTIONS, &primary, &mut other, index);
    assert_eq!(protocols(&other), ["db grpc "]);
}

#[test]
fn a_new_primary_owns_the_records_of_the_former_one() {
    let [mut dc1, mut dc2, mut dc3] = [(); 3].map(|()| StateHarness::new());
    put(&mut dc1, Collection::AclToken, "t1", "deleted", json!({}));
    put(&mut dc1, Collection::AclToken, "t2", "local", json!({"Local": true}));
    put(&mut dc3, Collection::AclToken, "t3", "own", json!({}));
    replicate_acls(&dc1, &mut dc2, 0);
    replicate_acls(&dc1, &mut dc3, 0);
    delete(&mut dc2, Collection::AclToken, "t1");

    let changes = changed_records_since(&dc2.state, ACL_COLLECTIONS, 0).value;
    for (to, replica, kept) in [("dc1", &mut dc1, "local"), ("dc3", &mut dc3, "own")] {
        receive(&changes, ACL_COLLECTIONS, Direction { from: "dc2", to }, replica);
        assert_eq!(document_names(replica, Collection::AclToken), [kept]);
    }
}

#[test]
fn a_skipped_record_is_an_error_until_the_conflict_ends() {
    let mut primary = StateHarness::new();
    let mut other = StateHarness::new();
    for name in ["a", "b"] {
        put(&mut primary, Collection::AclPolicy, name, name, json!({}));
        put(&mut other, Collection::AclPolicy, &format!("own-{name}"), name, json!({}));
    }
    let first = changed_records_since(&primary.state, ACL_COLLECTIONS, 0);
    let skipped = receive(&first.value, ACL_COLLECTIONS, FROM_DC1, &mut other);
    assert!(skipped.error().unwrap().contains("policy a, policy b"));

    put(&mut other, Collection::AclPolicy, "own-a", "renamed", json!({}));
    delete(&mut primary, Collection::AclPolicy, "b");
    let next = changed_records_since(&primary.state, ACL_COLLECTIONS, first.index).value.with_retry_of(&skipped);
    assert_eq!(receive(&next, ACL_COLLECTIONS, FROM_DC1, &mut other).error(), None);
    assert_eq!(document_names(&other, Collection::AclPolicy), ["a", "renamed", "b"]);
}

#[test]
fn a_full_comparison_sends_little_more_than_the_changed_records() {
    let mut primary = StateHarness::new();
    let mut other = StateHarness::new();
    let compare = |primary: &StateHarness, other: &mut StateHarness| {
        let summary = ReplicaSummary::of_replicas(&other.state, ACL_COLLECTIONS, "dc1").to_string();
        let mut listing = changed_records_since(&primary.state, ACL_COLLECTIONS, 0).value;
        summary.parse::<ReplicaSummary>().unwrap().omit_known_records(&mut listing);
        receive(&listing, ACL_COLLECTIONS, FROM_DC1, other);
        assert_eq!(document_names(other, Collection::AclToken), document_names(primary, Collection::AclToken));
        listing.changed.len()
    };
    for number in 0..300 {
        put(&mut primary, Collection::AclToken, &format!("t{number}"), &format!("s{number}"), json!({"Roles": ["r"]}));
    }
    assert_eq!([(); 2].map(|()| compare(&primary, &mut other)), [300, 0]);

    delete(&mut primary, Collection::AclToken, "t1");
    put(&mut primary, Collection::AclToken, "t2", "s2", json!({}));
    put(&mut primary, Collection::AclToken, "new", "new", json!({}));

    assert!((2..20).contains(&compare(&primary, &mut other)));
    assert!(!Record::by_id(&other.state, Collection::AclToken, "t2").unwrap().members.contains_key("Roles"));
    for malformed in ["", "1.", "g", &["1"; 129].join(".")] {
        assert!(malformed.parse::<ReplicaSummary>().is_err(), "{malformed}");
    }
}

#[test]
fn the_private_key_of_a_gateway_is_not_replicated() {
    let entries = [Entry::new(Kind::InlineCertificate, "c"), Entry::new(Kind::ApiGateway, "gw")];
    let primary = agent_core::state::test_harness::cluster_with_documents(entries.map(|it| it.put_op(None)).into());
    let mut secondary = StateHarness::new();

    replicate_collections(CONFIG_ENTRY_COLLECTIONS, &primary, &mut secondary, 0);

    let kinds: Vec<Kind> = Entry::list(&secondary.state, None).iter().map(|entry| entry.kind).collect();
    assert_eq!(kinds, [Kind::ApiGateway]);
}
