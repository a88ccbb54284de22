//! Unit tests and property tests for document commands.

use proptest::prelude::*;

use super::*;
use crate::state::properties::{
    self, ExecutedQuery, any_byte_corruptions, any_plausible_modify_index, assert_corruption_does_not_panic,
    check_no_change_is_missed, one_of, to_comparable_result,
};
use crate::state::test_harness::StateHarness;
use crate::state::{Command, snapshot};

const SETTING: Collection = Collection::Setting;

fn document(id: &str, names: &[&str], text: &str) -> Document {
    let names = names.iter().map(|name| (*name).to_string()).collect();
    Document { names, create_index: 77, modify_index: 88, ..Document::new(SETTING, id, text.into()) }
}

fn put(document: Document, cas: Option<Index>) -> DocumentOp {
    DocumentOp::Put { document: Box::new(document), cas }
}

fn delete_op(id: &str, cas: Option<Index>) -> DocumentOp {
    DocumentOp::Delete { collection: SETTING, id: id.to_string(), cas }
}

fn index_precondition_op(id: &str, index: Index) -> DocumentOp {
    DocumentOp::Expect { collection: SETTING, id: id.to_string(), index }
}

impl StateHarness {
    fn run_document_ops(&mut self, ops: &[DocumentOp]) -> Reply {
        self.apply(Command::Documents(ops.to_vec()))
    }

    /// Returns a document's body, create index and modify index.
    fn body_and_indexes(&self, id: &str) -> Option<(String, Index, Index)> {
        let document = self.state.document(SETTING, id).value?;
        Some((document.text.to_string(), document.create_index, document.modify_index))
    }
}

#[test]
fn an_update_keeps_the_create_index() {
    let mut trial = StateHarness::new();
    assert_eq!(trial.run_document_ops(&[put(document("a", &[], "1"), None)]), Reply::Bool(true));
    assert_eq!(trial.run_document_ops(&[put(document("a", &[], "2"), None)]), Reply::Bool(true));
    assert_eq!(trial.body_and_indexes("a"), Some(("2".to_string(), 10, 11)));
}

#[test]
fn an_identical_write_changes_nothing() {
    let mut trial = StateHarness::new();
    trial.run_document_ops(&[put(document("a", &["x"], "1"), None)]);
    assert_eq!(trial.run_document_ops(&[put(document("a", &["x"], "1"), None)]), Reply::Bool(true));
    assert_eq!((trial.body_and_indexes("a"), trial.changes.len()), (Some(("1".to_string(), 10, 10)), 0));
}

#[test]
fn a_document_command_applies_all_of_its_operations_or_none() {
    let mut trial = StateHarness::new();
    let first =
        [index_precondition_op("a", 0), put(document("a", &[], "1"), Some(0)), put(document("b", &[], "1"), None)];
    assert_eq!(trial.run_document_ops(&first), Reply::Bool(true));
    assert_eq!(trial.run_document_ops(&first), Reply::Bool(false));
    for condition in [index_precondition_op("b", 9), delete_op("b", Some(9)), put(document("b", &[], "3"), Some(9))] {
        assert_eq!(trial.run_document_ops(&[put(document("a", &[], "2"), None), condition]), Reply::Bool(false));
        assert_eq!(trial.body_and_indexes("a"), Some(("1".to_string(), 10, 10)));
    }
    assert_eq!(
        trial.run_document_ops(&[delete_op("a", Some(10)), delete_op("c", None), index_precondition_op("a", 0)]),
        Reply::Bool(true)
    );
    assert_eq!(trial.body_and_indexes("a"), None);
}

#[test]
fn two_documents_cannot_have_the_same_name() {
    let mut trial = StateHarness::new();
    let found =
        |trial: &StateHarness, name: &str| trial.state.document_by_name(SETTING, name).value.map(|one| one.id.clone());
    trial.run_document_ops(&[put(document("a", &["x", "y"], "1"), None)]);
    let taken = trial.run_document_ops(&[put(document("b", &["x"], "1"), None)]);
    assert_eq!(
        taken,
        Reply::Refused(Refusal::Other(
            r#"could not store record "b" because its name is already in use: choose another name"#.to_string()
        ))
    );
    assert!(matches!(trial.run_document_ops(&[put(document("b", &["z", "z"], "1"), None)]), Reply::Refused(_)));

    // A name can move to another document, and is freed when its document is deleted.
    trial.run_document_ops(&[put(document("a", &["y"], "1"), None), put(document("b", &["x"], "1"), None)]);
    assert_eq!((found(&trial, "x"), found(&trial, "y")), (Some("b".to_string()), Some("a".to_string())));
    trial.run_document_ops(&[delete_op("b", None), put(document("c", &["x"], "1"), None)]);
    assert_eq!(found(&trial, "x"), Some("c".to_string()));
}

#[test]
fn a_document_command_that_exceeds_a_size_or_count_limit_is_rejected() {
    let mut trial = StateHarness::new();
    let long = "n".repeat(NAME_BYTES_MAX + 1);
    let many = vec!["n"; NAMES_PER_DOCUMENT_MAX + 1];
    let half = "t".repeat(TEXT_BYTES_MAX / 2 + 1);
    let too_large = [
        vec![put(document("", &[], "1"), None)],
        vec![put(document("a", &[&long], "1"), None)],
        vec![put(document("a", &many, "1"), None)],
        vec![put(document("a", &[], &half), None), put(document("b", &[], &half), None)],
        vec![delete_op("a", None); OPS_MAX + 1],
        vec![index_precondition_op(&long, 0)],
    ];
    for ops in too_large {
        assert!(matches!(trial.run_document_ops(&ops), Reply::Refused(_)), "{} operations", ops.len());
    }
    assert_eq!(trial.run_document_ops(&[put(document("a", &[], &half), None)]), Reply::Bool(true));
}

#[test]
fn debug_output_omits_document_bodies_and_names() {
    let op = put(document("a", &["secret"], "secret"), None);
    assert!(!format!("{:?}", Command::Documents(vec![op])).contains("secret"));
}

/// Generates document operations from a small set of IDs, names and times, so that operations collide.
fn any_document_op() -> impl Strategy<Value = DocumentOp> {
    let collection = || prop::sample::select(vec![Collection::Setting, Collection::Authority]);
    let names = prop::collection::vec(one_of(&["x", "y", "z"]), 0..2);
    let put = (collection(), one_of(&["a", "b"]), names, 0..3u8, 0..3u64).prop_map(
        |(collection, id, names, text, expires_ms)| Document {
            names,
            expires_ms,
            ..Document::new(collection, &id, text.to_string().into())
        },
    );
    let cas = || prop::option::weighted(0.2, any_plausible_modify_index());
    prop_oneof![
        6 => (put, cas()).prop_map(|(document, cas)| DocumentOp::Put { document: Box::new(document), cas }),
        3 => (collection(), one_of(&["a", "b"]), cas())
            .prop_map(|(collection, id, cas)| DocumentOp::Delete { collection, id, cas }),
        1 => (collection(), one_of(&["a", "b"]), any_plausible_modify_index())
            .prop_map(|(collection, id, index)| DocumentOp::Expect { collection, id, index }),
    ]
}

fn any_document_command() -> impl Strategy<Value = Command> {
    prop::collection::vec(any_document_op(), 1..4).prop_map(Command::Documents)
}

fn run_document_queries(state: &State) -> Vec<ExecutedQuery> {
    let mut all = Vec::new();
    for of in [Collection::Setting, Collection::Authority, Collection::Invitation] {
        let mut ask = |what: String, topic: Topic, seen| all.push(ExecutedQuery { what, topics: vec![topic], seen });
        for id in ["a", "b"] {
            ask(format!("document {of:?} {id}"), Topic::document(of, id), to_comparable_result(state.document(of, id)));
        }
        for name in ["x", "y", "z"] {
            ask(
                format!("named {of:?} {name}"),
                Topic::documents(of),
                to_comparable_result(state.document_by_name(of, name)),
            );
        }
        ask(format!("list {of:?}"), Topic::documents(of), to_comparable_result(state.document_list(of)));
    }
    all
}

proptest! {
    #[test]
    fn every_document_change_is_visible_to_blocking_queries(
        commands in prop::collection::vec(prop_oneof![6 => any_document_command(), 1 => properties::command()], 1..40),
    ) {
        check_no_change_is_missed(commands, run_document_queries)?;
    }

    #[test]
    fn corrupt_document_commands_never_panic(command in any_document_command(), damage in any_byte_corruptions()) {
        assert_corruption_does_not_panic(command, &damage);
    }

    #[test]
    fn corrupt_document_snapshots_never_panic(commands in prop::collection::vec(any_document_command(), 1..8), damage in any_byte_corruptions()) {
        let mut trial = StateHarness::new();
        commands.into_iter().for_each(|command| drop(trial.apply(command)));
        let mut bytes = snapshot::encode(&trial.state);
        for (at, byte) in damage {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        let _ = snapshot::decode(&bytes);
    }
}
