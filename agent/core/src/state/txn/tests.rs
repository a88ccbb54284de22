//! Tests for transaction results and error messages.

use crate::state::command::CatalogVerb::{Cas, Delete, DeleteCas, Get, Set};
use crate::state::command::{KvOp, Reply, TxnFailure, TxnOp, TxnResult};
use crate::state::tables::Status::Passing;
use crate::state::tables::{Check, Node, Service};
use crate::state::test_harness::{
    StateHarness, health_check, kv_write, node, node_with_id, registration, service, session, uuid_from_letter,
};

const UNKNOWN_UUID: &str = "11111111-1111-1111-1111-111111111111";

/// Returns a state with node `tn` (index 10), its service `web1` and check `c1`, session `s` (index 11), key `b` (index
/// 12), and key `held`, which `s` has locked (index 13).
fn populated_state() -> StateHarness {
    let mut trial = StateHarness::new();
    let checks = vec![health_check("c1", "web1", Passing), health_check("serfHealth", "", Passing)];
    trial.register_successfully(registration(node_with_id("tn", 'a'), Some(service("web1", "web")), checks));
    trial.create_session(session("s", "tn", &[]));
    trial.set("b", "2");
    trial.lock("held", "s");
    trial
}

fn owned_string(text: &str) -> String {
    text.to_string()
}

fn set(name: &str, value: &str) -> TxnOp {
    TxnOp::Kv(KvOp::Set(kv_write(name, value)))
}

fn service_on_node(node: &str, record: Service) -> Service {
    Service { node: node.to_string(), ..record }
}

fn health_check_on_node(node: &str, record: Check) -> Check {
    Check { node: node.to_string(), ..record }
}

/// Formats a transaction's results: KV entries as `key=value`, other records by name.
fn result_summaries(reply: Reply) -> Vec<String> {
    let Reply::Txn(results) = reply else { panic!("{reply:?}") };
    let tell = |result: &TxnResult| match result {
        TxnResult::Kv(entry) => format!("{}={}", entry.key, String::from_utf8_lossy(&entry.value)),
        TxnResult::Node(node) => node.name.clone(),
        TxnResult::Service(service) => service.id.clone(),
        TxnResult::Check(check) => check.id.clone(),
    };
    results.iter().map(tell).collect()
}

#[test]
fn a_transaction_returns_values_only_for_read_operations() {
    let mut trial = populated_state();
    let reply = trial.apply_txn(vec![
        set("a", "1"),
        TxnOp::KvGet { key: owned_string("a") },
        TxnOp::KvGetTree { prefix: owned_string("a") },
        TxnOp::Kv(KvOp::Delete { key: owned_string("a") }),
        TxnOp::KvGetTree { prefix: owned_string("a") },
        TxnOp::KvGetOrEmpty { key: owned_string("a") },
        TxnOp::KvCheckNotExists { key: owned_string("a") },
        TxnOp::KvCheckIndex { key: owned_string("b"), index: 12 },
        TxnOp::KvCheckSession { key: owned_string("held"), session: owned_string("s") },
        TxnOp::Kv(KvOp::Cas { write: kv_write("n", "new"), index: 0 }),
        TxnOp::Kv(KvOp::DeleteTree { prefix: owned_string("n") }),
    ]);
    assert_eq!(result_summaries(reply), ["a=", "a=1", "a=1", "a=", "b=", "held=", "n="]);
}

#[test]
fn one_failure_rolls_back_the_transaction() {
    let mut trial = populated_state();
    let before = trial.state.clone();
    let reply = trial.apply_txn(vec![set("a", "1"), TxnOp::KvGet { key: owned_string("none") }]);
    let failure = TxnFailure { op_index: 1, what: "key \"none\" doesn't exist".to_string() };
    assert_eq!(reply, Reply::TxnRefused(vec![failure]));
    assert_eq!((&trial.state.kv, trial.changes.len()), (&before.kv, 0));
}

#[test]
fn error_messages_for_kv_operations_match_consul() {
    let kv = |op| TxnOp::Kv(op);
    let b = || kv_write("b", "x");
    let none = || kv_write("none", "x");
    let cases = [
        (TxnOp::KvGet { key: owned_string("none") }, "key \"none\" doesn't exist"),
        (
            TxnOp::KvCheckIndex { key: owned_string("b"), index: 3 },
            "failed index check for key \"b\", current modify index 12 != 3",
        ),
        (
            TxnOp::KvCheckIndex { key: owned_string("none"), index: 3 },
            "failed to check index, key \"none\" doesn't exist",
        ),
        (
            TxnOp::KvCheckSession { key: owned_string("b"), session: owned_string("x") },
            "failed session check for key \"b\", current session \"\" != \"x\"",
        ),
        (
            TxnOp::KvCheckSession { key: owned_string("none"), session: owned_string("x") },
            "failed to check session, key \"none\" doesn't exist",
        ),
        (TxnOp::KvCheckNotExists { key: owned_string("b") }, "key \"b\" exists"),
        (kv(KvOp::Cas { write: b(), index: 3 }), "failed to set key \"b\", index is stale"),
        (kv(KvOp::Cas { write: b(), index: 0 }), "failed to set key \"b\", index is stale"),
        (kv(KvOp::Cas { write: none(), index: 3 }), "failed to set key \"none\", index is stale"),
        (kv(KvOp::DeleteCas { key: owned_string("b"), index: 3 }), "failed to delete key \"b\", index is stale"),
        (kv(KvOp::Lock { write: b(), session: owned_string("") }), "missing session"),
        (
            kv(KvOp::Lock { write: b(), session: owned_string("nosuch") }),
            "failed session lookup: index error: UUID must be 36 characters",
        ),
        (
            kv(KvOp::Lock { write: b(), session: owned_string(UNKNOWN_UUID) }),
            "invalid session \"11111111-1111-1111-1111-111111111111\"",
        ),
        (
            kv(KvOp::Unlock { write: b(), session: owned_string("s") }),
            "failed to unlock key \"b\", lock isn't held, or is held by another session",
        ),
    ];
    let (ops, expected): (Vec<TxnOp>, Vec<&str>) = cases.into_iter().unzip();
    let Reply::TxnRefused(failures) = populated_state().apply_txn(ops) else { panic!("must be refused") };
    let told: Vec<&str> = failures.iter().map(|failure| failure.what.as_str()).collect();
    assert_eq!(told, expected);
    assert!(failures.iter().zip(0..).all(|(failure, op_index)| failure.op_index == op_index));
}

#[test]
fn locking_fails_on_a_held_lock_or_during_a_lock_delay() {
    let mut trial = populated_state();
    trial.create_session(session("t", "tn", &[]));
    let lock = || vec![TxnOp::Kv(KvOp::Lock { write: kv_write("held", "x"), session: owned_string("t") })];
    let refused = |what: &str| Reply::TxnRefused(vec![TxnFailure { op_index: 0, what: what.to_string() }]);
    assert_eq!(trial.apply_txn(lock()), refused("failed to lock key \"held\", lock is already held"));
    trial.destroy_session("s");
    assert_eq!(trial.apply_txn(lock()), refused("failed to lock key \"held\" due to lock delay"));
}

#[test]
fn error_messages_for_catalog_operations_match_consul() {
    let at = 3;
    let named = |name: &str| Node { modify_index: at, ..node(name) };
    let web = |node: &str, id: &str| service_on_node(node, Service { modify_index: at, ..service(id, "web") });
    let on = |node: &str, id: &str, service: &str| {
        health_check_on_node(node, Check { modify_index: at, ..health_check(id, service, Passing) })
    };
    let n = |verb, node| TxnOp::Node { verb, node };
    let s = |verb, service| TxnOp::Service { verb, service };
    let c = |verb, check| TxnOp::Check { verb, check };
    let cases = [
        (n(Get, node("nope")), "node \"nope\" doesn't exist"),
        (n(Get, Node { id: UNKNOWN_UUID.into(), ..Node::default() }), "node \"\" doesn't exist"),
        (n(Cas, named("tn")), "failed to set node \"tn\", index is stale"),
        (n(Cas, named("nope")), "failed to set node \"nope\", index is stale"),
        (n(DeleteCas, named("tn")), "failed to delete node \"tn\", index is stale"),
        (n(DeleteCas, named("nope")), "failed to delete node \"nope\", index is stale"),
        (
            n(Set, node_with_id("tn", 'b')),
            "Error while renaming Node ID: \"bbbbbbbb-0000-0000-0000-000000000000\": Node name tn is reserved by node \
             aaaaaaaa-0000-0000-0000-000000000000 with name tn (10.0.0.1)",
        ),
        (s(Get, web("tn", "nope")), "service \"nope\" on node \"tn\" doesn't exist"),
        (s(Get, web("nope", "web1")), "service \"web1\" on node \"nope\" doesn't exist"),
        (s(Set, web("nope", "web1")), "Missing node registration"),
        (s(Cas, web("tn", "web1")), "failed to set service \"web1\" on node \"tn\", index is stale"),
        (s(DeleteCas, web("tn", "nope")), "failed to delete service \"nope\" on node \"tn\", index is stale"),
        (c(Get, on("tn", "nope", "")), "check \"nope\" on node \"tn\" doesn't exist"),
        (c(Set, on("nope", "c1", "")), "Missing node registration"),
        (c(Set, on("tn", "c2", "nope")), "Missing service registration"),
        (
            c(Set, Check { node: owned_string("tn"), ..Check::default() }),
            "failed inserting check: object missing primary index",
        ),
        (c(Cas, on("tn", "c1", "web1")), "failed to set check \"c1\" on node \"tn\", index is stale"),
        (c(DeleteCas, on("tn", "nope", "")), "failed to delete check \"nope\" on node \"tn\", index is stale"),
    ];
    let (ops, expected): (Vec<TxnOp>, Vec<&str>) = cases.into_iter().unzip();
    let Reply::TxnRefused(failures) = populated_state().apply_txn(ops) else { panic!("must be refused") };
    let told: Vec<&str> = failures.iter().map(|failure| failure.what.as_str()).collect();
    assert_eq!(told, expected);
}

#[test]
fn malformed_operations_are_rejected_before_any_operation_runs() {
    let cases = [
        (TxnOp::KvGet { key: owned_string("none") }, None),
        (set("", "1"), Some("Must provide key")),
        (TxnOp::KvGetTree { prefix: owned_string("") }, Some("Must provide key")),
        (TxnOp::Kv(KvOp::DeleteTree { prefix: owned_string("") }), None),
        (TxnOp::Node { verb: Set, node: node("") }, Some("Must provide node")),
        (TxnOp::Node { verb: Delete, node: node_with_id("", 'a') }, Some("Must provide node")),
        (
            TxnOp::Node { verb: Set, node: Node { id: owned_string("zz"), ..node("x") } },
            Some("Bad node ID: uuid string is wrong length"),
        ),
        (
            TxnOp::Service { verb: Delete, service: service_on_node("tn", service("web1", "")) },
            Some("Must provide service name with ID"),
        ),
        (TxnOp::Service { verb: Get, service: service_on_node("tn", service("web1", "")) }, None),
    ];
    let (ops, faults): (Vec<TxnOp>, Vec<Option<&str>>) = cases.into_iter().unzip();
    let expected =
        (0..).zip(faults).filter_map(|(op_index, fault)| Some(TxnFailure { op_index, what: fault?.to_string() }));
    assert_eq!(populated_state().apply_txn(ops), Reply::TxnRefused(expected.collect()));
}

#[test]
fn catalog_records_are_read_written_and_removed() {
    let mut trial = populated_state();
    let reply = trial.apply_txn(vec![
        TxnOp::Node { verb: Get, node: Node { id: uuid_from_letter('a'), ..Node::default() } },
        TxnOp::Node { verb: Cas, node: Node { modify_index: 0, ..node("new") } },
        TxnOp::Service { verb: Set, service: service_on_node("new", service("", "wobble")) },
        TxnOp::Check {
            verb: Set,
            check: health_check_on_node("new", Check { name: owned_string("wobble"), ..Check::default() }),
        },
        TxnOp::Service { verb: Get, service: service_on_node("tn", service("web1", "")) },
        TxnOp::Check { verb: Delete, check: health_check_on_node("tn", health_check("c1", "", Passing)) },
        TxnOp::Service {
            verb: DeleteCas,
            service: service_on_node("tn", Service { modify_index: 10, ..service("web1", "web") }),
        },
        TxnOp::SessionDelete { id: owned_string("s") },
        TxnOp::Node { verb: Delete, node: node("TN") },
        TxnOp::Node { verb: Delete, node: node("nope") },
    ]);
    assert_eq!(result_summaries(reply), ["tn", "new", "wobble", "wobble", "web1"]);
    assert_eq!(trial.state.nodes.keys().collect::<Vec<_>>(), ["new"]);
    assert!(trial.state.sessions.is_empty());
}
