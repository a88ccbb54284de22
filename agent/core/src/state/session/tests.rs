//! Tests for sessions.

use crate::state::command::{Refusal, Reply};
use crate::state::tables::Status::{Critical, Passing, Warning};
use crate::state::test_harness::{StateHarness, health_check, node, registration, service, session};
use crate::watch::Topic;

/// Returns a state with one node that has a passing node check, a warning service check and a critical check.
fn state_with_node_and_checks() -> StateHarness {
    let mut trial = StateHarness::new();
    let checks =
        vec![health_check("alive", "", Passing), health_check("web", "w", Warning), health_check("bad", "", Critical)];
    trial.register_successfully(registration(node("N1"), Some(service("w", "web")), checks));
    trial
}

#[test]
fn a_session_requires_a_registered_node_and_non_critical_checks() {
    let cases = [
        ("n1", vec!["alive", "web"], Reply::Done, ""),
        ("nope", vec![], Reply::Refused(Refusal::MissingNode), "Missing node registration"),
        ("n1", vec!["foo"], Reply::Refused(Refusal::MissingCheck("foo".into())), "Missing check 'foo' registration"),
        ("n1", vec!["bad"], Reply::Refused(Refusal::CriticalCheck("bad".into())), "Check 'bad' is in critical state"),
    ];
    for (node, checks, expected, text) in cases {
        let mut trial = state_with_node_and_checks();
        let reply = trial.create_session(session("s", node, &checks));
        assert_eq!(reply, expected);
        if let Reply::Refused(refusal) = reply {
            assert_eq!(refusal.to_string(), text);
        }
    }
}

#[test]
fn a_session_is_found_by_id_and_by_node() {
    let mut trial = state_with_node_and_checks();
    trial.create_session(session("s", "n1", &[]));
    let found = trial.state.session("s");
    assert_eq!((found.index, found.value.unwrap().create_index), (11, 11));
    assert_eq!((trial.state.node_sessions("N1").value.len(), trial.state.node_sessions("n2").value.len()), (1, 0));
}

#[test]
fn creating_a_session_twice_changes_nothing() {
    let mut trial = state_with_node_and_checks();
    trial.create_session(session("s", "n1", &[]));
    assert_eq!(trial.create_session(session("s", "n1", &["alive"])), Reply::Done);
    assert!(trial.changes.is_empty());
}

#[test]
fn a_session_is_invalidated_if_a_bound_check_turns_critical_or_if_the_check_or_node_is_removed() {
    type StateChange = fn(&mut StateHarness);
    let cases: [(&str, &str, StateChange, bool); 8] = [
        (
            "its check turns critical",
            "alive",
            |t| t.register_successfully(registration(node("n1"), None, vec![health_check("alive", "", Critical)])),
            false,
        ),
        (
            "its check warns",
            "alive",
            |t| t.register_successfully(registration(node("n1"), None, vec![health_check("alive", "", Warning)])),
            true,
        ),
        (
            "another check turns critical",
            "alive",
            |t| t.register_successfully(registration(node("n1"), None, vec![health_check("web", "w", Critical)])),
            true,
        ),
        ("its check is removed", "alive", |t| t.deregister("n1", None, Some("alive")), false),
        ("another check is removed", "alive", |t| t.deregister("n1", None, Some("web")), true),
        ("its service goes with its check", "web", |t| t.deregister("n1", Some("w"), None), false),
        ("its node goes", "alive", |t| t.deregister("n1", None, None), false),
        ("it is destroyed", "alive", |t| t.destroy_session("s"), false),
    ];
    for (what, tied_to, act, lives) in cases {
        let mut trial = state_with_node_and_checks();
        trial.create_session(session("s", "n1", &[tied_to]));
        trial.lock("l", "s");
        act(&mut trial);
        assert_eq!(trial.state.session("s").value.is_some(), lives, "{what}");
        assert_eq!(trial.last_command_wakes(&Topic::session("s")), !lives, "{what}");
        assert_eq!(trial.last_command_wakes(&Topic::KvKey("l".to_string())), !lives, "{what}");
    }
}

#[test]
fn a_query_for_a_destroyed_session_returns_the_index_of_the_destruction() {
    let mut trial = state_with_node_and_checks();
    trial.create_session(session("s", "n1", &[]));
    trial.destroy_session("s");
    trial.create_session(session("t", "n1", &[]));
    assert_eq!((trial.state.session("s").index, trial.state.session_list().index), (12, 13));
}

#[test]
fn destroying_a_missing_session_changes_nothing() {
    let mut trial = state_with_node_and_checks();
    trial.destroy_session("s");
    assert!(trial.changes.is_empty());
}
