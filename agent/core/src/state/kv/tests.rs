//! Tests for the KV store.

use std::sync::Arc;

use proptest::prelude::*;

use crate::state::command::{KvOp, KvWrite, Refusal, Reply};
use crate::state::tables::{KvEntry, SessionBehavior};
use crate::state::test_harness::{StateHarness, kv_write, node, registration, session};
use crate::watch::Topic;

fn stored_kv_entry(trial: &StateHarness, key: &str) -> Arc<KvEntry> {
    trial.state.kv_get(key).value.unwrap()
}

/// Returns a state with one node and its sessions `s1` and `s2`. The next command has index 13.
fn state_with_sessions() -> StateHarness {
    let mut trial = StateHarness::new();
    trial.register_successfully(registration(node("n1"), None, vec![]));
    for id in ["s1", "s2"] {
        assert_eq!(trial.create_session(session(id, "n1", &[])), Reply::Done);
    }
    trial
}

#[test]
fn a_new_key_has_equal_create_and_modify_indexes() {
    let mut trial = StateHarness::new();
    trial.set("a", "1");
    let found = stored_kv_entry(&trial, "a");
    assert_eq!((found.create_index, found.modify_index, found.lock_index), (10, 10, 0));
}

#[test]
fn rewriting_the_same_value_keeps_the_modify_index_and_wakes_no_query() {
    let mut trial = StateHarness::new();
    trial.set("a", "1");
    trial.set("a", "1");
    assert_eq!((stored_kv_entry(&trial, "a").modify_index, &trial.changes[..]), (10, &[][..]));
}

#[test]
fn changing_only_the_flags_advances_the_modify_index() {
    let mut trial = StateHarness::new();
    trial.set("a", "1");
    trial.apply_kv_op(KvOp::Set(KvWrite { flags: 3, ..kv_write("a", "1") }));
    assert_eq!((stored_kv_entry(&trial, "a").create_index, stored_kv_entry(&trial, "a").modify_index), (10, 11));
}

#[test]
fn a_cas_write_succeeds_only_if_the_index_matches() {
    let cases = [
        ("absent", 0, true),
        ("absent", 9, false),
        ("present", 0, false),
        ("present", 9, false),
        ("present", 10, true),
    ];
    for (key, index, expected) in cases {
        let mut trial = StateHarness::new();
        trial.set("present", "1");
        let reply = trial.apply_kv_op(KvOp::Cas { write: kv_write(key, "2"), index });
        assert_eq!(reply, Reply::Bool(expected), "{key} {index}");
        let written = trial.state.kv.get(key).is_some_and(|entry| &*entry.value == b"2");
        assert_eq!(written, expected, "{key} {index}");
    }
}

#[test]
fn a_cas_delete_removes_the_key_only_if_the_index_matches() {
    for (key, index, expected) in [("absent", 5, true), ("present", 5, false), ("present", 10, true)] {
        let mut trial = StateHarness::new();
        trial.set("present", "1");
        let reply = trial.apply_kv_op(KvOp::DeleteCas { key: key.to_string(), index });
        assert_eq!(reply, Reply::Bool(expected), "{key} {index}");
    }
}

#[test]
fn a_query_for_a_deleted_key_returns_the_index_of_the_deletion() {
    let mut trial = StateHarness::new();
    assert_eq!(trial.state.kv_get("a").index, 1);
    trial.set("a", "1");
    trial.apply_kv_op(KvOp::Delete { key: "a".to_string() });
    trial.set("b", "1");
    assert_eq!((trial.state.kv_get("a").index, trial.state.kv_get("b").index), (11, 12));
}

#[test]
fn deleting_a_missing_key_changes_nothing() {
    let mut trial = StateHarness::new();
    assert_eq!(trial.apply_kv_op(KvOp::Delete { key: "a".to_string() }), Reply::Done);
    assert_eq!((trial.changes.len(), trial.state.kv_get("a").index), (0, 1));
}

#[test]
fn a_prefix_index_advances_only_when_a_key_under_the_prefix_changes() {
    let mut trial = StateHarness::new();
    trial.set("p/1", "1");
    trial.set("p/2", "1");
    trial.set("q", "1");
    assert_eq!(trial.state.kv_list("p/").index, 11);
    trial.apply_kv_op(KvOp::Delete { key: "p/1".to_string() });
    assert_eq!(trial.state.kv_list("p/").index, 13);
    assert_eq!((trial.state.kv_list("").index, trial.state.kv_list("r").index), (13, 1));
}

#[test]
fn deleting_a_subtree_emits_a_single_change_notification_for_the_prefix() {
    let mut trial = StateHarness::new();
    trial.set("p/1", "1");
    trial.set("p/2", "1");
    trial.set("q", "1");
    trial.apply_kv_op(KvOp::DeleteTree { prefix: "p/".to_string() });
    assert_eq!(trial.changes, [Topic::KvPrefix("p/".to_string())]);
    assert_eq!(trial.state.kv_keys("", "").value, ["q"]);
    assert_eq!((trial.state.kv_get("p/1").index, trial.state.kv_list("p/").index), (13, 13));
}

#[test]
fn listed_keys_are_truncated_after_the_separator() {
    let mut trial = StateHarness::new();
    for key in ["p", "p/1", "p/d/3", "p/d/4", "p/é/1", "pq"] {
        trial.set(key, "1");
    }
    let cases: [(&str, &str, &[&str]); 6] = [
        ("p/", "", &["p/1", "p/d/3", "p/d/4", "p/é/1"]),
        ("p/", "/", &["p/1", "p/d/", "p/é/"]),
        ("p", "/", &["p", "p/", "pq"]),
        ("p/d", "/", &["p/d/"]),
        ("p/d/", "3", &["p/d/3", "p/d/4"]),
        ("none", "/", &[]),
    ];
    for (prefix, separator, expected) in cases {
        assert_eq!(trial.state.kv_keys(prefix, separator).value, expected, "{prefix} {separator}");
    }
}

#[test]
fn a_query_index_does_not_decrease_when_tombstones_are_reaped() {
    let mut trial = StateHarness::new();
    trial.set("p/1", "1");
    trial.set("p/2", "1");
    trial.apply_kv_op(KvOp::Delete { key: "p/2".to_string() });
    trial.apply(crate::state::Command::TombstoneReap { up_to: 99 });
    assert!(trial.state.tombstones.is_empty());
    assert_eq!((trial.state.kv_get("p/2").index, trial.state.kv_list("p/").index), (12, 12));
}

#[test]
fn the_lock_index_increases_on_each_acquisition_but_not_when_the_holder_writes() {
    let mut trial = state_with_sessions();
    assert_eq!(trial.lock("l", "s1"), Reply::Bool(true));
    trial.apply_kv_op(KvOp::Lock { write: kv_write("l", "new value"), session: "s1".to_string() });
    let found = stored_kv_entry(&trial, "l");
    assert_eq!((found.lock_index, found.modify_index, &*found.value), (1, 14, &b"new value"[..]));
    trial.unlock("l", "s1");
    assert_eq!((stored_kv_entry(&trial, "l").lock_index, stored_kv_entry(&trial, "l").session.as_str()), (1, ""));
    trial.lock("l", "s2");
    assert_eq!((stored_kv_entry(&trial, "l").lock_index, stored_kv_entry(&trial, "l").session.as_str()), (2, "s2"));
}

#[test]
fn a_repeated_write_by_the_lock_holder_changes_nothing() {
    let mut trial = state_with_sessions();
    trial.lock("l", "s1");
    assert_eq!((trial.lock("l", "s1"), trial.changes.len()), (Reply::Bool(true), 0));
}

#[test]
fn other_sessions_cannot_acquire_or_release_a_held_lock() {
    let mut trial = state_with_sessions();
    trial.lock("l", "s1");
    assert_eq!(trial.lock("l", "s2"), Reply::Bool(false));
    assert_eq!(trial.unlock("l", "s2"), Reply::Bool(false));
    assert_eq!(trial.unlock("absent", "s2"), Reply::Bool(false));
}

#[test]
fn a_lock_requires_a_valid_session() {
    let mut trial = state_with_sessions();
    let unknown = "11111111-1111-1111-1111-111111111111";
    let cases = [
        ("", Refusal::MissingSession, "missing session"),
        (
            "abcd",
            Refusal::InvalidSession("abcd".into()),
            "failed session lookup: index error: UUID must be 36 characters",
        ),
        (unknown, Refusal::InvalidSession(unknown.into()), "invalid session \"11111111-1111-1111-1111-111111111111\""),
    ];
    for (session, refusal, text) in cases {
        assert_eq!((trial.lock("l", session), refusal.to_string()), (Reply::Refused(refusal), text.to_string()));
    }
}

#[test]
fn a_write_without_a_session_keeps_the_lock_holder_and_resets_the_lock_index() {
    let mut trial = state_with_sessions();
    trial.lock("l", "s1");
    trial.set("l", "plain");
    assert_eq!((stored_kv_entry(&trial, "l").session.as_str(), stored_kv_entry(&trial, "l").lock_index), ("s1", 0));
}

#[test]
fn the_lock_delay_starts_when_a_session_is_destroyed_but_not_when_a_lock_is_released() {
    let mut trial = state_with_sessions();
    trial.lock("l", "s1");
    trial.unlock("l", "s1");
    assert_eq!(trial.lock("l", "s1"), Reply::Bool(true));
    trial.destroy_session("s1");
    assert_eq!(trial.lock("l", "s2"), Reply::Bool(false));
    trial.now_ms += 15_000;
    assert_eq!(trial.lock("l", "s2"), Reply::Bool(true));
    assert!(trial.state.lock_delays.is_empty());
}

#[test]
fn setting_the_clock_back_does_not_extend_a_lock_delay() {
    let mut trial = state_with_sessions();
    trial.lock("l", "s1");
    trial.destroy_session("s1");
    trial.now_ms -= 100_000;
    assert_eq!(trial.lock("l", "s2"), Reply::Bool(true));
}

#[test]
fn reaping_tombstones_also_removes_expired_lock_delays() {
    let mut trial = state_with_sessions();
    trial.lock("l", "s1");
    trial.destroy_session("s1");
    trial.now_ms += 15_000;
    trial.apply(crate::state::Command::TombstoneReap { up_to: 0 });
    assert!(trial.state.lock_delays.is_empty());
}

#[test]
fn deleting_a_locked_key_releases_its_lock() {
    let mut trial = state_with_sessions();
    trial.lock("l", "s1");
    trial.apply_kv_op(KvOp::Delete { key: "l".to_string() });
    assert_eq!(trial.lock("l", "s2"), Reply::Bool(true));
}

#[test]
fn the_session_behavior_decides_whether_keys_are_released_or_deleted() {
    for (behavior, stays) in [(SessionBehavior::Release, true), (SessionBehavior::Delete, false)] {
        let mut trial = state_with_sessions();
        trial.create_session(crate::state::tables::Session { behavior, ..session("s3", "n1", &[]) });
        trial.lock("l", "s3");
        trial.destroy_session("s3");
        let found = trial.state.kv_get("l");
        assert_eq!((found.value.is_some(), found.index), (stays, 15), "{behavior:?}");
        assert_eq!(trial.lock("l", "s1"), Reply::Bool(false), "{behavior:?}");
    }
}

proptest! {
    /// Models a client that polls a prefix at irregular intervals.
    #[test]
    fn a_client_that_polls_only_the_changes_under_a_prefix_stays_in_sync(
        steps in prop::collection::vec((0..5_usize, prop::option::of(0..3_u8), any::<bool>(), 0..8_u8), 1..40),
    ) {
        let mut trial = StateHarness::new();
        let mut known = std::collections::BTreeMap::new();
        let mut since = 0;
        for (place, value, looks, reaps) in steps {
            let key = ["a", "a/b", "a/c", "ab", "b"][place];
            match value {
                Some(value) => trial.set(key, &value.to_string()),
                None => drop(trial.apply_kv_op(KvOp::Delete { key: key.to_string() })),
            }
            if reaps == 0 {
                let up_to = trial.index - 1;
                trial.apply(crate::state::Command::TombstoneReap { up_to });
            }
            if !looks {
                continue;
            }
            let (changed, gone) = trial.state.kv_changes_since("a", since).unwrap_or_else(|| {
                known.clear();
                (trial.state.kv_list("a").value, Vec::new())
            });
            gone.iter().for_each(|key| drop(known.remove(key)));
            known.extend(changed.iter().map(|entry| (entry.key.clone(), entry.value.clone())));
            since = trial.state.index;
            let there = trial.state.kv_list("a").value;
            let there: std::collections::BTreeMap<_, _> =
                there.iter().map(|entry| (entry.key.clone(), entry.value.clone())).collect();
            prop_assert_eq!(&known, &there);
        }
    }
}
