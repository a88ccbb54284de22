//! Tests that each write requires the permissions that are listed in the "Writes" section of `docs/security/access.md`.
//!
//! Most tests have a table of writes and their required permissions. [`assert_required_permissions`] checks that the
//! permissions are sufficient, and that each of them is necessary. The HTTP endpoints are tested against a running
//! agent in `tests/real/tests/authorization`.

use super::test_harness::{assert_required_permissions, sidecar_proxy, test_check, test_service};
use super::*;
use crate::acl::DefaultPolicy as ByDefault;
use crate::acl::rules::{Grant, Rule};
use crate::state::Reply;
use crate::state::command::KvWrite;
use crate::state::tables::Session;

#[test]
fn a_catalog_registration_requires_write_access_to_each_affected_node_and_service() {
    let on_n1 = |service, checks| Register { node: test_node("n1", "id-1"), service, checks, skip_node_update: false };
    let of_node = |node| Register { node, ..Register::default() };
    let of_service = |service| on_n1(Some(service), vec![]);
    let of_check = |id, service_id| on_n1(None, vec![test_check(id, service_id)]);
    let api = || Some(test_service("api-1", "api"));
    let moved = || Node { address: "192.0.2.9".into(), ..test_node("n1", "id-1") };
    let state = sample_catalog();
    for (register, required) in [
        (of_node(test_node("n3", "id-3")), "node:n3"),
        (of_node(test_node("n1", "id-1")), "node:n1"),
        (of_node(test_node("n3", "id-2")), "node:n3 node:n2"),
        (of_service(test_service("api-1", "api")), "service:api"),
        (of_service(test_service("db-1", "api")), "service:api service:db"),
        (of_service(test_service("", "db-1")), "service:db-1 service:db"),
        (of_service(test_service("consul", "api")), "service:api service:consul"),
        (of_service(sidecar_proxy("api-1", "db")), "service:proxy service:db"),
        (Register { node: moved(), ..on_n1(api(), vec![]) }, "node:n1 service:api"),
        (Register { node: moved(), skip_node_update: true, ..on_n1(api(), vec![]) }, "service:api"),
        (Register { node: test_node("n3", ""), skip_node_update: true, ..on_n1(api(), vec![]) }, "node:n3 service:api"),
        (of_check("new", ""), "node:n1"),
        (of_check("new", "web-1"), "service:web"),
        (of_check("db-check", "web-1"), "service:web service:db"),
        (of_check("disk", "web-1"), "service:web node:n1"),
        (of_check("serfHealth", "web-1"), "service:web node:n1"),
        (of_check("_node_maintenance", "web-1"), "service:web node:n1"),
        (of_check("_service_maintenance:db-1", "web-1"), "service:web service:db"),
        (on_n1(None, vec![Check { name: "db-check".into(), ..test_check("", "web-1") }]), "service:web service:db"),
        (
            on_n1(api(), vec![test_check("new", "api-1"), test_check("_service_maintenance:api-1", "api-1")]),
            "service:api",
        ),
        (on_n1(api(), vec![test_check("new", "db-1")]), "service:api service:db"),
    ] {
        let command = Command::Register(Box::new(register));
        assert_required_permissions(required, &command, |writer| writer.authorize_command(&state, &command));
    }
}

#[test]
fn a_command_requires_write_access_to_the_resource_that_it_changes() {
    let deregister = |service_id: Option<&str>, check_id: Option<&str>| Command::Deregister {
        node: "n1".into(),
        service_id: service_id.map(String::from),
        check_id: check_id.map(String::from),
    };
    let state = sample_catalog();
    for (command, required) in [
        (deregister(None, None), "node:n1"),
        (deregister(Some("db-1"), None), "node:n1|service:db"),
        (deregister(Some("unknown"), None), "node:n1"),
        (deregister(None, Some("db-check")), "node:n1|service:db"),
        (deregister(None, Some("disk")), "node:n1"),
        (deregister(None, Some("unknown")), "node:n1"),
        (Command::Kv(kv_set_op("a")), "key:a"),
        (Command::Kv(KvOp::Delete { key: "a".into() }), "key:a"),
        (Command::SessionCreate(Box::new(Session { node: "n2".into(), ..Session::default() })), "session:n2"),
        (Command::SessionDestroy { id: SESSION_ID.into() }, "session:n1"),
        (Command::Documents(vec![]), "acl:"),
        (Command::TombstoneReap { up_to: 1 }, "acl:"),
    ] {
        assert_required_permissions(required, &command, |writer| writer.authorize_command(&state, &command));
    }
}

#[test]
fn a_kv_tree_deletion_requires_write_access_to_every_key_in_the_tree() {
    let rules =
        [Rule::for_all_names(ResourceKind::Key, Grant::Write), Rule::exact(ResourceKind::Key, "a/b", Grant::Read)];
    let rights = Permissions::new(rules, ByDefault::Deny);
    let delete = |prefix: &str| Command::Kv(KvOp::DeleteTree { prefix: prefix.into() });
    let allowed = ["a/", "b/"]
        .map(|prefix| WriteAuthorizer::new(&rights).authorize_command(&State::default(), &delete(prefix)).is_ok());
    assert_eq!(allowed, [false, true]);
}

#[test]
fn each_operation_in_a_transaction_is_authorized_as_if_earlier_ones_were_applied() {
    use CatalogVerb::{Cas, Delete, DeleteCas, Get, Set};
    let of_service = |verb, id, name| TxnOp::Service { verb, service: test_service(id, name) };
    let of_check = |verb, id, service_id| TxnOp::Check { verb, check: test_check(id, service_id) };
    let claiming = |name: &str, service_id| TxnOp::Check {
        verb: Set,
        check: Check { service_name: name.into(), ..test_check("new", service_id) },
    };
    let state = sample_catalog();
    for (ops, required) in [
        (vec![TxnOp::KvGet { key: "a".into() }, of_service(Get, "db-1", "db"), of_check(Get, "disk", "")], ""),
        (vec![TxnOp::KvCheckNotExists { key: "a".into() }, TxnOp::Kv(kv_set_op("b"))], "key:a:read key:b"),
        (vec![TxnOp::SessionDelete { id: SESSION_ID.into() }], "session:n1"),
        (vec![TxnOp::Node { verb: Set, node: test_node("n3", "id-2") }], "node:n3 node:n2"),
        (vec![of_service(Delete, "db-1", "web")], "service:web service:db"),
        (vec![of_check(Set, "db-check", "web-1")], "service:web service:db"),
        (vec![claiming("api", "web-1")], "service:web service:api"),
        (vec![claiming("api", "")], "node:n1"),
        (vec![of_service(Set, "api-1", "api"), of_check(Set, "new", "api-1")], "service:api"),
        (vec![of_service(Cas, "db-1", "api"), of_check(Set, "new", "db-1")], "service:api service:db"),
        (vec![of_service(DeleteCas, "db-1", "db"), of_check(Set, "new", "db-1")], "service:db node:n1"),
        (vec![of_service(Get, "db-1", "api"), of_check(Set, "new", "db-1")], "service:db"),
    ] {
        let command = Command::Txn(ops);
        assert_required_permissions(required, &command, |writer| writer.authorize_command(&state, &command));
    }
}

#[test]
fn a_certificate_grants_write_access_only_to_its_own_node() {
    let register = |node, service| Command::Register(Box::new(Register { node, service, ..Register::default() }));
    let db = Service { name: "db".to_owned(), ..Service::default() };
    let mut state = State::default();
    for (index, name) in [(1, "n1"), (2, "n2")] {
        let command = register(test_node(name, &format!("id-{name}")), Some(db.clone()));
        apply(&mut state, index, &Proposal { id: 0, now_ms: 0, command });
    }
    let remove_db =
        |node: &str| Command::Deregister { node: node.into(), service_id: Some("db".into()), check_id: None };
    let rights = Permissions::new([], ByDefault::Deny);
    let writer = WriteAuthorizer { rights: &rights, own_node: Some("n1") };
    for (command, missing) in [
        (register(test_node("n1", "new"), None), None),
        (remove_db("n1"), None),
        (register(test_node("n1", "ID-N2"), None), Some("node:write on n2")),
        (register(test_node("n1", "id-n1"), Some(db.clone())), Some("service:write on db")),
        (remove_db("n2"), Some("service:write on db")),
    ] {
        let found = writer.authorize_command(&state, &command).err().map(|error| error.to_string());
        assert_eq!(found, missing.map(|missing| format!("Permission denied: Missing {missing}")), "{command:?}");
    }
}

const SESSION_ID: &str = "00000000-0000-0000-0000-000000000001";

/// Returns a catalog with the nodes `n1` and `n2`. Node `n1` has two services, two checks and a session.
fn sample_catalog() -> State {
    let register = |node, service, checks| {
        Command::Register(Box::new(Register { node, service, checks, skip_node_update: false }))
    };
    let session = Session { id: SESSION_ID.into(), node: "n1".into(), ..Session::default() };
    let mut state = State::default();
    for (index, command) in (1..).zip([
        register(test_node("n1", "id-1"), Some(test_service("web-1", "web")), vec![test_check("disk", "")]),
        register(test_node("n1", "id-1"), Some(test_service("db-1", "db")), vec![test_check("db-check", "db-1")]),
        register(test_node("n2", "id-2"), None, vec![]),
        Command::SessionCreate(Box::new(session)),
    ]) {
        assert_eq!(apply(&mut state, index, &Proposal { id: index.into(), now_ms: 0, command }).reply, Reply::Done);
    }
    state
}

fn test_node(name: &str, id: &str) -> Node {
    Node { name: name.into(), id: id.into(), ..Node::default() }
}

fn kv_set_op(key: &str) -> KvOp {
    KvOp::Set(KvWrite { key: key.into(), ..KvWrite::default() })
}
