//! Tests for registration, deregistration and the indexes of catalog queries.

use std::collections::BTreeMap;

use super::CheckState;
use crate::state::command::{Register, Reply};
use crate::state::tables::Status::{Critical, Passing};
use crate::state::tables::{Check, Node, Service};
use crate::state::test_harness::{
    StateHarness, health_check, node, node_with_id, registration, service, uuid_from_letter,
};
use crate::watch::Topic;

fn no_node_meta() -> BTreeMap<String, String> {
    BTreeMap::new()
}

fn service_with_tags(id: &str, name: &str, tags: &[&str]) -> Service {
    Service { tags: tags.iter().map(|tag| (*tag).to_string()).collect(), ..service(id, name) }
}

/// Returns a catalog with two nodes. Node `n1` (index 10) has the instance `w1` of `web`, that instance's check `wc`,
/// and the node check `serfHealth`. Node `n2` (index 11) has the instance `d1` of `db`.
fn two_node_catalog() -> StateHarness {
    let mut trial = StateHarness::new();
    let checks = vec![health_check("wc", "w1", Passing), health_check("serfHealth", "", Passing)];
    trial.register_successfully(registration(node("n1"), Some(service_with_tags("w1", "web", &["A", "b"])), checks));
    trial.register_successfully(registration(node("n2"), Some(service("d1", "db")), vec![]));
    trial
}

fn refusal_text(reply: Reply) -> String {
    let Reply::Refused(refusal) = reply else { panic!("{reply:?}") };
    refusal.to_string()
}

#[test]
fn repeating_a_registration_changes_nothing() {
    let mut trial = two_node_catalog();
    let before = trial.state.clone();
    trial.register_successfully(registration(
        node("n1"),
        Some(service_with_tags("w1", "web", &["A", "b"])),
        vec![health_check("wc", "w1", Passing)],
    ));
    assert!(trial.changes.is_empty());
    assert_eq!(trial.state, crate::state::State { index: 12, ..before });
}

#[test]
fn updating_a_node_keeps_its_create_index() {
    let mut trial = two_node_catalog();
    trial.register_successfully(registration(Node { address: "10.0.0.9".into(), ..node("N1") }, None, vec![]));
    let found = trial.state.node("n1").value.unwrap();
    assert_eq!((found.name.as_str(), found.create_index, found.modify_index), ("N1", 10, 12));
}

#[test]
fn the_skip_node_update_flag_keeps_an_existing_node_unchanged_but_adds_a_missing_node() {
    let mut trial = two_node_catalog();
    for name in ["n1", "n3"] {
        trial.register_successfully(Register {
            skip_node_update: true,
            ..registration(Node { address: "9.9.9.9".into(), ..node(name) }, None, vec![])
        });
    }
    let address = |name| trial.state.node(name).value.unwrap().address.clone();
    assert_eq!((address("n1"), address("n3")), ("10.0.0.1".to_string(), "9.9.9.9".to_string()));
}

#[test]
fn a_rejected_registration_changes_nothing() {
    let mut trial = two_node_catalog();
    let before = trial.state.nodes.clone();
    let stray = Check { node: "other".into(), ..health_check("x", "", Passing) };
    let cases = [
        (health_check("x", "nosuch", Passing), "failed inserting check: Missing service registration on node \"n3\""),
        (stray, "check node \"other\" does not match node \"n3\""),
    ];
    for (check, expected) in cases {
        let reply = trial.register(registration(node("n3"), Some(service("w", "web")), vec![check]));
        assert_eq!((refusal_text(reply).as_str(), &trial.state.nodes), (expected, &before));
    }
}

/// Returns a state with a live node (ID `a`), a failed node (ID `b`), and a live node without an ID.
fn nodes_with_ids() -> StateHarness {
    let mut trial = StateHarness::new();
    trial.register_successfully(registration(
        node_with_id("alive", 'a'),
        Some(service("w", "web")),
        vec![health_check("serfHealth", "", Passing)],
    ));
    trial.register_successfully(registration(
        node_with_id("dead", 'b'),
        None,
        vec![health_check("serfHealth", "", Critical)],
    ));
    trial.register_successfully(registration(node("plain"), None, vec![health_check("serfHealth", "", Passing)]));
    trial
}

#[test]
fn registration_fails_when_a_different_live_node_holds_the_name() {
    let reserved = "reserved by node aaaaaaaa-0000-0000-0000-000000000000 with name alive (10.0.0.1)";
    let cases = [
        ("alive", 'c', format!("ID: \"{}\": Node name alive is {reserved}", uuid_from_letter('c'))),
        ("alive", 'b', format!("ID: \"{}\" (10.0.0.1): Node name alive is {reserved}", uuid_from_letter('b'))),
        (
            "plain",
            'b',
            format!(
                "ID: \"{}\" (10.0.0.1): Node name plain is reserved by node  with name plain (10.0.0.1)",
                uuid_from_letter('b')
            ),
        ),
    ];
    for (name, letter, expected) in cases {
        let reply = nodes_with_ids().register(registration(node_with_id(name, letter), None, vec![]));
        assert_eq!(refusal_text(reply), format!("failed inserting node: Error while renaming Node {expected}"));
    }
}

#[test]
fn a_node_name_can_be_reused_if_the_previous_owner_is_dead_or_has_no_id() {
    for (name, letter) in [("dead", 'c'), ("plain", 'c'), ("ALIVE", 'a')] {
        let mut trial = nodes_with_ids();
        trial.register_successfully(registration(node_with_id(name, letter), None, vec![]));
        assert_eq!(trial.state.node(&uuid_from_letter(letter)).value.unwrap().name, name);
    }
}

#[test]
fn renaming_a_node_removes_the_records_under_its_old_name() {
    let mut trial = nodes_with_ids();
    trial.register_successfully(registration(node_with_id("renamed", 'a'), None, vec![]));
    assert_eq!(trial.state.node("alive").value, None);
    assert_eq!(trial.state.service_instances("web", &[]).value, []);
    assert_eq!(trial.state.node("renamed").value.unwrap().create_index, 10);
    assert!(
        trial.last_command_wakes(&Topic::node("alive"))
            && trial.last_command_wakes(&Topic::node(&uuid_from_letter('a')))
    );
}

#[test]
fn a_service_check_has_the_name_and_tags_of_its_service() {
    let mut trial = two_node_catalog();
    let wc = |trial: &StateHarness| trial.state.checks.find("n1", "wc").unwrap().clone();
    assert_eq!(
        (wc(&trial).service_name.as_str(), &wc(&trial).service_tags[..]),
        ("web", &["A".into(), "b".into()][..])
    );
    trial.register_successfully(registration(node("n1"), Some(service_with_tags("w1", "web2", &[])), vec![]));
    assert_eq!((wc(&trial).service_name.as_str(), wc(&trial).service_tags.len()), ("web2", 0));
}

#[test]
fn deregistration_cascades_to_dependent_records() {
    type DeregistrationCase<'a> = (&'a str, Option<&'a str>, Option<&'a str>, [usize; 3]);
    let cases: [DeregistrationCase<'_>; 6] = [
        ("N1", None, None, [1, 1, 0]),
        ("n1", Some("w1"), None, [2, 1, 1]),
        ("n1", Some("w1"), Some("serfHealth"), [2, 1, 1]),
        ("n1", None, Some("wc"), [2, 2, 1]),
        ("n1", Some("nope"), None, [2, 2, 2]),
        ("nope", None, None, [2, 2, 2]),
    ];
    for (node, service_id, check_id, left) in cases {
        let mut trial = two_node_catalog();
        trial.deregister(node, service_id, check_id);
        let state = &trial.state;
        assert_eq!(
            [state.nodes.len(), state.services.len(), state.checks.len()],
            left,
            "{node} {service_id:?} {check_id:?}"
        );
    }
}

#[test]
fn a_health_query_returns_node_checks_before_service_checks() {
    let mut trial = two_node_catalog();
    trial.register_successfully(registration(
        node("n1"),
        Some(service("other", "other")),
        vec![health_check("aa", "other", Passing)],
    ));
    let found = trial.state.health_instances("WEB", &["a".into(), "B".into()]).value;
    let checks: Vec<&str> = found[0].checks.iter().map(|check| check.id.as_str()).collect();
    assert_eq!((found.len(), checks), (1, vec!["serfHealth", "wc"]));
    assert_eq!(trial.state.health_instances("web", &["c".into()]).value, []);
}

#[test]
fn a_query_index_advances_only_when_its_result_may_change() {
    type StateChange = fn(&mut StateHarness);
    type QueryIndexFn = fn(&StateHarness) -> u64;
    let web: QueryIndexFn = |t| t.state.health_instances("web", &[]).index;
    let db: QueryIndexFn = |t| t.state.health_instances("db", &[]).index;
    let names: QueryIndexFn = |t| t.state.service_list(&no_node_meta()).index;
    let nodes: QueryIndexFn = |t| t.state.node_list(&no_node_meta()).index;
    let n1: QueryIndexFn = |t| t.state.node_checks("n1").index;
    let absent: QueryIndexFn = |t| t.state.service_instances("absent", &[]).index;
    let node_check: StateChange =
        |t| t.register_successfully(registration(node("n1"), None, vec![health_check("serfHealth", "", Critical)]));
    let service_check: StateChange =
        |t| t.register_successfully(registration(node("n1"), None, vec![health_check("wc", "w1", Critical)]));
    let port: StateChange = |t| {
        t.register_successfully(registration(
            node("n1"),
            Some(Service { port: 1, ..service_with_tags("w1", "web", &["A", "b"]) }),
            vec![],
        ))
    };
    let tags: StateChange = |t| t.register_successfully(registration(node("n1"), Some(service("w1", "web")), vec![]));
    let address: StateChange =
        |t| t.register_successfully(registration(Node { address: "1.1.1.1".into(), ..node("n1") }, None, vec![]));
    let gone: StateChange = |t| t.deregister("n1", Some("w1"), None);
    let cases: [(&str, StateChange, [bool; 6]); 6] = [
        ("a node's check", node_check, [true, false, false, false, true, false]),
        ("a service's check", service_check, [true, false, false, false, true, false]),
        ("a port", port, [true, false, false, false, true, false]),
        ("tags", tags, [true, false, true, false, true, false]),
        ("an address", address, [true, false, false, true, true, false]),
        ("the last instance goes", gone, [true, false, true, false, true, true]),
    ];
    for (what, act, expected) in cases {
        let mut trial = two_node_catalog();
        let asks = [web, db, names, nodes, n1, absent];
        let before = asks.map(|ask| ask(&trial));
        act(&mut trial);
        let moved: Vec<bool> = asks.iter().zip(before).map(|(ask, before)| ask(&trial) > before).collect();
        assert_eq!(moved, expected, "web, db, names, nodes, n1, absent after {what}");
    }
}

#[test]
fn a_node_services_query_is_not_woken_when_a_check_changes() {
    let mut trial = two_node_catalog();
    let checked = |status| registration(node("n1"), None, vec![health_check("serfHealth", "", status)]);
    trial.register_successfully(checked(Critical));
    let before = trial.state.node_services("n1").index;
    trial.register_successfully(checked(Passing));
    assert!(trial.last_command_wakes(&Topic::node("n1")) && !trial.last_command_wakes(&Topic::node_services("n1")));
    assert_eq!(trial.state.node_services("n1").index, before);

    let acts: [fn(&mut StateHarness); 4] = [
        |trial| trial.register_successfully(registration(node("n1"), Some(service("new", "new")), vec![])),
        |trial| trial.deregister("n1", Some("new"), None),
        |trial| {
            trial.register_successfully(registration(Node { address: "1.1.1.1".into(), ..node("n1") }, None, vec![]))
        },
        |trial| trial.deregister("n1", None, None),
    ];
    for act in acts {
        act(&mut trial);
        assert!(trial.last_command_wakes(&Topic::node_services("N1")));
        assert_eq!(trial.state.node_services("n1").index, trial.index);
    }
}

#[test]
fn catalog_lists_are_filtered_by_node_meta_and_by_check_status() {
    let mut trial = two_node_catalog();
    let rack = BTreeMap::from([("rack".to_string(), "7".to_string())]);
    trial.register_successfully(registration(
        Node { meta: rack.clone(), ..node("n2") },
        None,
        vec![health_check("bad", "", Critical)],
    ));
    assert_eq!(trial.state.node_list(&rack).value.len(), 1);
    assert_eq!(trial.state.service_list(&rack).value.keys().collect::<Vec<_>>(), ["db"]);
    assert_eq!(trial.state.service_list(&no_node_meta()).value["web"].len(), 2);
    assert_eq!(trial.state.checks_in_state(CheckState::Only(Critical)).value.len(), 1);
    assert_eq!(trial.state.checks_in_state(CheckState::Any).value.len(), 3);
}

#[test]
fn nodes_and_instances_are_found_by_address() {
    let mut trial = two_node_catalog();
    let own = Service { address: "192.0.2.7".into(), ..service("d1", "db") };
    trial.register_successfully(registration(Node { address: "fd00::1".into(), ..node("n2") }, Some(own), vec![]));
    let nodes = |text: &str| trial.state.nodes_by_address(text.parse().unwrap()).len();
    let services = |text: &str| trial.state.services_by_address(text.parse().unwrap()).len();
    assert_eq!((nodes("10.0.0.1"), nodes("fd00:0::1"), nodes("192.0.2.7")), (1, 1, 0));
    assert_eq!((services("192.0.2.7"), services("10.0.0.1")), (1, 0));
}

#[test]
fn queries_on_an_empty_state_return_index_1() {
    let trial = StateHarness::new();
    let state = &trial.state;
    let indexes = [
        state.node("n").index,
        state.node_list(&no_node_meta()).index,
        state.service_list(&no_node_meta()).index,
        state.health_instances("s", &[]).index,
        state.service_checks("s").index,
        state.node_checks("n").index,
        state.checks_in_state(CheckState::Any).index,
        state.session_list().index,
        state.session("s").index,
    ];
    assert_eq!(indexes, [1; 9]);
}

#[test]
fn identical_tags_and_metadata_share_one_allocation_even_after_a_restart() {
    let mut trial = StateHarness::new();
    for name in ["n2", "n1", "n3"] {
        let tags = vec!["v1".to_owned()].into();
        let meta = [("a".to_owned(), "b".to_owned())].into_iter().collect();
        let web = Service { tags, meta, ..service("web", "web") };
        trial.register_successfully(registration(node(name), Some(web), vec![health_check("c", "web", Critical)]));
    }
    let restarted = crate::state::snapshot::decode(&crate::state::snapshot::encode(&trial.state)).unwrap();
    for state in [trial.state, restarted] {
        let first = &state.services.find("n1", "web").unwrap();
        assert!(state.services.values().all(|service| std::ptr::eq(&*service.meta, &*first.meta)));
        assert!(state.checks.values().all(|check| std::ptr::eq(&*check.service_tags, &*first.tags)));
    }
}
