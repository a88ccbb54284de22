//! Tests of the fleet's history.

use agent_core::state::document::OPS_MAX;
use agent_core::state::tables::{Collection, Document, DocumentOp};
use agent_core::state::{Command, Proposal, Reply, State, apply};
use agent_fleet_records::history::{Event, EventKind};
use serde_json::{Value, json};

use super::store::SITES_PER_EVENT_MAX;
use super::{Change, ChangeOrigin, Filter, add_history_events, append_history_ops, events, unrecorded_failures};

/// Applies `ops` as one command, and returns whether its check-and-set conditions held.
fn write(state: &mut State, ops: Vec<DocumentOp>) -> bool {
    let index = state.index + 1;
    let command = Command::Documents(ops);
    let reply = apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply;
    assert!(matches!(reply, Reply::Bool(_)), "{reply:?}");
    reply == Reply::Bool(true)
}

fn record_changes(state: &mut State, changes: Vec<Change>, origin: &ChangeOrigin) {
    let ops = append_history_ops(state, Vec::new(), changes, origin);
    assert!(write(state, ops));
}

fn change_for_failed_site(number: usize, revision: u64) -> Change {
    Change::for_site(EventKind::SiteFailed, Some(revision), &format!("shop-{number}"), "the till is down")
}

fn change_for_started_rollout(revision: u64) -> Change {
    Change::for_whole_fleet(EventKind::RolloutStarted, Some(revision), "")
}

fn all_events(state: &State) -> Vec<Event> {
    events(state, Filter::default()).collect()
}

fn put_rollout(rollout: &Value) -> Vec<DocumentOp> {
    let document = Document::new(Collection::Rollout, "head", json!({"Rollout": rollout}).to_string().into());
    vec![DocumentOp::Put { document: Box::new(document), cas: None }]
}

#[test]
fn changes_to_the_stored_rollout_are_recorded_as_history_events() {
    let mut state = State::default();
    for (phase, site_failed_change) in
        [("running", None), ("running", None), ("paused", None), ("undone", Some("a till is down"))]
    {
        let ops = put_rollout(&json!({"ID": 1, "From": 4, "To": 5, "Phase": phase, "Failure": site_failed_change}));
        let ops = add_history_events(&state, ops, &ChangeOrigin { accessor: Some("alice".into()), now_ms: 7 });
        assert!(write(&mut state, ops));
    }
    let found = all_events(&state);
    let kinds: Vec<_> = found.iter().map(|event| event.kind).collect();
    assert_eq!(kinds, [EventKind::RolloutUndone, EventKind::RolloutPaused, EventKind::RolloutStarted]);
    assert_eq!(found[0].text, "back to revision 4: a till is down");
    assert_eq!((found[0].time_ms, found[0].revision, found[0].accessor.as_deref()), (7, Some(5), Some("alice")));
}

#[test]
fn successive_site_failures_are_grouped_into_events_of_up_to_50_sites() {
    let mut state = State::default();
    (0..500).for_each(|number| {
        record_changes(&mut state, vec![change_for_failed_site(number, 1)], &ChangeOrigin::hub(number as u64))
    });
    let sizes: Vec<_> = all_events(&state).iter().map(|event| event.sites.len()).collect();
    assert_eq!(sizes, [SITES_PER_EVENT_MAX; 10]);
}

#[test]
fn site_failures_overflow_from_a_full_history_event_into_new_events() {
    let mut state = State::default();
    record_changes(&mut state, vec![change_for_failed_site(0, 1)], &ChangeOrigin::hub(1));
    record_changes(
        &mut state,
        (1..120).map(|number| change_for_failed_site(number, 1)).collect(),
        &ChangeOrigin::hub(2),
    );
    let sizes: Vec<_> = all_events(&state).iter().map(|event| event.sites.len()).collect();
    assert_eq!(sizes, [20, 50, 50]);
}

#[test]
fn failure_events_do_not_evict_other_kinds_of_events() {
    let mut state = State::default();
    let approval = Change::for_site(EventKind::SiteApproved, None, "shop-1", "");
    record_changes(&mut state, vec![change_for_started_rollout(0), approval], &ChangeOrigin::hub(1));
    (1..=300).for_each(|revision| {
        record_changes(&mut state, vec![change_for_failed_site(1, revision)], &ChangeOrigin::hub(1))
    });
    let found = all_events(&state);
    assert_eq!((found.len(), found[199].revision), (202, Some(101)));
    assert_eq!([found[200].kind, found[201].kind], [EventKind::SiteApproved, EventKind::RolloutStarted]);
}

#[test]
fn events_stay_in_order_when_the_clock_is_set_back() {
    let mut state = State::default();
    for (revision, now_ms) in [(1, 5_000), (2, 0), (3, 9_000)] {
        record_changes(&mut state, vec![change_for_started_rollout(revision)], &ChangeOrigin::hub(now_ms));
    }
    assert_eq!(all_events(&state).iter().filter_map(|event| event.revision).collect::<Vec<_>>(), [3, 2, 1]);
}

#[test]
fn a_concurrent_writer_cannot_overwrite_the_events_of_another_writer() {
    let mut state = State::default();
    let [first, second] = [1, 2].map(|revision| {
        append_history_ops(&state, Vec::new(), vec![change_for_started_rollout(revision)], &ChangeOrigin::hub(1))
    });
    assert_eq!([write(&mut state, first), write(&mut state, second)], [true, false]);
}

#[test]
fn history_events_are_dropped_if_the_raft_command_is_at_its_operation_limit() {
    let full = vec![DocumentOp::Expect { collection: Collection::Site, id: "a".into(), index: 0 }; OPS_MAX];
    assert_eq!(
        append_history_ops(&State::default(), full.clone(), vec![change_for_started_rollout(1)], &ChangeOrigin::hub(1)),
        full
    );
}

#[test]
fn filtering_events_by_site_omits_the_other_sites() {
    let mut state = State::default();
    record_changes(
        &mut state,
        vec![
            change_for_started_rollout(1),
            change_for_failed_site(1, 1),
            change_for_failed_site(2, 1),
            change_for_failed_site(2, 2),
        ],
        &ChangeOrigin::hub(1),
    );
    let found: Vec<_> = events(&state, Filter { site: Some("shop-2"), revision: Some(1) }).collect();
    let names: Vec<_> = found.iter().flat_map(|event| &event.sites).map(|site| site.name.as_str()).collect();
    assert_eq!((found.len(), names), (1, vec!["shop-2"]));
}

#[test]
fn a_repeated_failure_is_recorded_once() {
    let mut state = State::default();
    record_changes(&mut state, vec![change_for_failed_site(1, 1)], &ChangeOrigin::hub(1));
    assert_eq!(
        unrecorded_failures(
            &state,
            vec![change_for_failed_site(1, 1), change_for_failed_site(1, 2), change_for_failed_site(2, 1)],
            0
        ),
        [change_for_failed_site(1, 2), change_for_failed_site(2, 1)]
    );
}

#[test]
fn a_failure_in_a_later_rollout_of_the_same_revision_is_recorded_again() {
    let mut state = State::default();
    record_changes(&mut state, vec![change_for_failed_site(1, 1)], &ChangeOrigin::hub(5));
    assert_eq!(
        [5, 6].map(|started_ms| unrecorded_failures(&state, vec![change_for_failed_site(1, 1)], started_ms).len()),
        [0, 1]
    );
}
