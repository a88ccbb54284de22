//! Confirming, reverting and retrying bundles, without a network.

use std::collections::BTreeMap;

use super::*;
use crate::digest::Digest;
use crate::fleet::applied::limits::HubPermissions;
use crate::fleet::applied::tests::{new_site_state, site_limits, store_bundle_blobs, stored_keys};
use crate::fleet::applied::{NodeDefinitions, plan, transfer};
use crate::fleet::desired::ItemKind;
use crate::fleet::report::{NodeState, NodeStatus, Problem, ProblemKind, Report};
use crate::state::trial::StateHarness;
use crate::state::{Command, Reply};

use Reachability::{NewConnection, OpenConnectionOnly, Unreachable};

fn at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn single_node_states(revision: RevisionId, settled: bool, problems: Vec<Problem>) -> BTreeMap<String, NodeState> {
    [("box".to_owned(), NodeState::Reported(NodeStatus { revision, settled, problems, ..NodeStatus::default() }))]
        .into()
}

struct Site {
    harness: StateHarness,
    terms: Terms,
    trusts_open_connection: bool,
}

impl Site {
    /// A site that has confirmed revision 1, which has the key `a`.
    fn new() -> Site {
        let terms = Terms { rollout: 1, ..Terms::default() };
        let mut site = Site { harness: new_site_state(), terms, trusts_open_connection: false };
        assert!(site.offer(1, &[("a", "1")]));
        site.conclude(|_| NewConnection);
        site
    }

    /// Offers a bundle of keys, and deletes the unused blobs. Returns whether the site applied the bundle.
    fn offer(&mut self, revision: RevisionId, keys: &[(&str, &str)]) -> bool {
        let contents: Vec<_> = keys.iter().map(|(key, value)| (ItemKind::Key, *key, value.as_bytes())).collect();
        let bundle = store_bundle_blobs(&mut self.harness, revision, &contents);
        let offer = OfferedBundle { hub: "hub", bundle: &bundle, terms: &self.terms };
        if let Some(command) = record_offer_status_command(&self.harness.state, offer) {
            assert_eq!(self.harness.apply(command), Reply::Bool(true));
        }
        let allowed = HubPermissions::default();
        let command = apply_offer_command(&self.harness.state, offer, &allowed, self.trusts_open_connection).unwrap();
        let has_written = command.is_some_and(|command| self.harness.apply(command) == Reply::Bool(true));
        for ops in transfer::delete_unused_blobs(&self.harness.state, &bundle, &[]) {
            self.harness.apply(Command::Documents(ops));
        }
        has_written
    }

    fn confirmation(&self) -> Confirmation {
        self.harness.state.bundle_confirmation()
    }

    fn revision(&self) -> RevisionId {
        self.harness.state.applied_revision()
    }

    fn watch(&self) -> Option<Watch> {
        Watch::new(&self.confirmation(), self.revision(), at(0), 0)
    }

    /// Runs a `Watch` to completion, and records its outcome. The `Watch` is told that all nodes have already run the
    /// bundle's commands. `uplink` maps a time in seconds to the result of an uplink test at that time. Returns the
    /// outcome, and the time in seconds at which the `Watch` reached that outcome.
    fn conclude(&mut self, uplink: impl Fn(u64) -> Reachability) -> (Outcome, u64) {
        let (mut watch, mut now) = (self.watch().unwrap(), at(0));
        let nodes = single_node_states(self.revision(), true, Vec::new());
        let outcome = loop {
            match watch.step(now, &nodes) {
                Step::Wait(until) => now = until,
                Step::Conclude(outcome) => break outcome,
                Step::TestUplink => match watch.record_test(now, uplink(now.since_start().as_secs())) {
                    Some(outcome) => break outcome,
                    None => continue,
                },
            }
        };
        let command = record_outcome_command(&self.harness.state, &outcome, &site_limits(None)).unwrap().unwrap();
        assert_eq!(self.harness.apply(command), Reply::Bool(true));
        (outcome, now.since_start().as_secs())
    }

    /// Applies revision 2 and reverts it. `afterward` is the state of the uplink after the revert.
    fn lose_uplink(&mut self, afterward: Reachability) {
        assert!(self.offer_revision_2());
        assert!(matches!(self.conclude(|_| Unreachable).0, Outcome::Reverted { .. }));
        self.conclude(|_| afterward);
    }

    fn offer_revision_2(&mut self) -> bool {
        self.offer(2, &[("a", "2")])
    }

    /// Returns a site that confirmed revision 2, and has just returned to revision 1 because the hub undid revision 2.
    fn after_undo() -> Site {
        let mut site = Site::new();
        site.offer_revision_2();
        site.conclude(|_| NewConnection);
        site.terms = Terms { undone: vec![2], ..Terms::default() };
        assert!(site.offer(1, &[("a", "1")]));
        site
    }

    fn report(&self) -> Report {
        Report::default().with_revert_status(self.confirmation().revert.as_ref(), None)
    }
}

#[test]
fn a_bundle_is_confirmed_only_after_a_delay_even_if_new_connections_work_at_once() {
    let mut site = Site::new();
    site.offer_revision_2();
    assert_eq!(site.conclude(|_| NewConnection), (Outcome::Confirmed, 75));
    assert!(site.watch().is_none() && !site.offer_revision_2());
}

#[test]
fn a_bundle_is_reverted_even_if_the_uplink_works_at_first_and_fails_later() {
    let mut site = Site::new();
    site.offer_revision_2();
    let (_, second) = site.conclude(|second| if second < 50 { NewConnection } else { Unreachable });
    assert_eq!((stored_keys(&site.harness), second), (vec!["a=1".to_owned()], 615));
}

#[test]
fn a_site_reverts_to_its_previous_bundle_and_then_to_the_confirmed_one() {
    let mut site = Site::new();
    site.offer(2, &[("a", "2"), ("b", "2")]);
    site.offer(3, &[("b", "3")]);
    site.offer(4, &[("c", "4")]);
    site.conclude(|_| Unreachable);
    assert_eq!((site.revision(), stored_keys(&site.harness)), (3, vec!["b=3".to_owned()]));
    assert!(!site.offer(4, &[("c", "4")]));
    site.conclude(|_| Unreachable);
    assert!(!site.offer(4, &[("c", "4")]));
    assert_eq!((site.revision(), stored_keys(&site.harness)), (1, vec!["a=1".to_owned()]));
    assert!(site.harness.state.node_definitions().is_undo);
}

#[test]
fn an_outage_after_an_undo_does_not_bring_back_the_undone_revision() {
    let mut site = Site::after_undo();
    let (outcome, _) = site.conclude(|second| if second < 3 * 3600 { Unreachable } else { NewConnection });
    assert_eq!((outcome, site.revision()), (Outcome::Confirmed, 1));
}

#[test]
fn an_undone_revision_is_tried_after_a_4_hour_outage_and_reverted_if_the_outage_persists() {
    let mut site = Site::after_undo();
    assert_eq!((site.conclude(|_| Unreachable).1 / 3600, site.revision()), (4, 2));
    assert_eq!((site.conclude(|_| Unreachable).1 / 60, stored_keys(&site.harness)), (10, vec!["a=1".to_owned()]));
    assert!(site.watch().is_none() && site.confirmation().revert.is_none());
}

#[test]
fn a_site_returns_to_the_undone_revision_if_the_undo_cuts_the_uplink() {
    let mut site = Site::after_undo();
    site.conclude(|_| Unreachable);
    let outcomes = [(); 3].map(|()| site.conclude(|_| NewConnection).0);
    assert_eq!((outcomes, site.revision()), ([Outcome::Confirmed, Outcome::UplinkRecovered, Outcome::RetryDue], 2));
    assert!(site.offer(1, &[("a", "1")]));
    assert_eq!((site.conclude(|_| Unreachable).1 / 60, site.revision()), (10, 2));
}

#[test]
fn an_undone_revision_remains_the_last_resort_if_another_bundle_arrives_before_the_confirmation() {
    for (has_reverted, expected) in [(false, vec![1, 2]), (true, vec![2])] {
        let mut site = Site::after_undo();
        if has_reverted {
            site.conclude(|_| Unreachable);
        }
        site.offer(3, &[("a", "3")]);
        for revision in expected {
            let hours = site.conclude(|_| Unreachable).1 / 3600;
            assert_eq!((site.revision(), hours), (revision, if revision == 2 { 4 } else { 0 }));
        }
    }
}

#[test]
fn a_revert_skips_an_undone_revision_that_was_never_confirmed() {
    let mut site = Site::new();
    site.offer_revision_2();
    site.terms.undone = vec![2];
    site.offer(3, &[("a", "3")]);
    assert_eq!((site.conclude(|_| Unreachable).1, stored_keys(&site.harness)), (615, vec!["a=1".to_owned()]));
}

#[test]
fn the_blobs_of_the_old_confirmed_bundle_are_deleted_once_a_new_bundle_is_confirmed() {
    let mut site = Site::new();
    site.offer_revision_2();
    site.offer(3, &[("a", "3")]);
    site.conclude(|_| NewConnection);
    site.offer(3, &[("a", "3")]);
    assert_eq!(site.harness.state.blob_digests(), [Digest::of(b"2"), Digest::of(b"3")].into());
}

#[test]
fn a_bundle_needs_no_confirmation_if_it_has_the_same_items_as_the_confirmed_bundle() {
    let mut site = Site::new();
    assert!(site.offer(2, &[("a", "1")]) && site.watch().is_none());
    assert!(site.offer(3, &[("a", "3")]) && site.watch().is_some());
    assert!(site.offer(2, &[("a", "1")]) && site.watch().is_none());
}

#[test]
fn the_uplink_test_waits_a_limited_time_for_the_nodes_to_settle() {
    let mut site = Site::new();
    site.offer_revision_2();
    let first_test = |settled_at: u64| {
        let mut watch = site.watch().unwrap();
        (0..).find(|second| {
            watch.step(at(*second), &single_node_states(2, *second >= settled_at, vec![])) == Step::TestUplink
        })
    };
    assert_eq!([200, u64::MAX].map(first_test), [Some(275), Some(675)]);
}

#[test]
fn the_confirmation_timeout_is_clamped_between_10_seconds_and_an_hour() {
    let seconds = [0, 1, 20, u64::MAX].map(|seconds| Timeout { seconds, ..Timeout::default() }.duration().as_secs());
    assert_eq!(seconds, [600, 10, 20, 3600]);
}

#[test]
fn an_open_connection_confirms_a_bundle_only_if_new_connections_were_already_failing() {
    for (trusts_open_connection, revision) in [(false, 1), (true, 2)] {
        let mut site = Site { trusts_open_connection, ..Site::new() };
        site.offer_revision_2();
        site.conclude(|_| OpenConnectionOnly);
        assert_eq!(site.revision(), revision);
    }
}

#[test]
fn a_site_reports_that_new_connections_are_blocked_after_two_failed_uplink_tests() {
    let mut site = Site::new();
    site.offer_revision_2();
    let mut watch = site.watch().unwrap();
    let blocked = [OpenConnectionOnly, OpenConnectionOnly, Unreachable].map(|result| {
        watch.record_test(at(100), result);
        Report::default().with_revert_status(None, watch.are_new_connections_blocked().then_some("box")).problem_count
    });
    assert_eq!(blocked, [0, 1, 0]);
}

#[test]
fn a_bundle_is_tried_three_times_with_growing_delays_if_it_cuts_the_uplink() {
    let mut site = Site::new();
    for minutes in [20, 80] {
        site.lose_uplink(NewConnection);
        assert!(!site.offer_revision_2());
        assert_eq!(site.conclude(|_| NewConnection), (Outcome::RetryDue, minutes * 60));
    }
    site.lose_uplink(NewConnection);
    assert!(site.watch().is_none() && !site.offer_revision_2());
    assert!(site.report().rejected.unwrap().error.contains("until the next rollout"));
}

#[test]
fn a_site_keeps_retrying_a_bundle_if_reverting_does_not_restore_the_uplink() {
    let mut site = Site::new();
    for _ in 0..IMMEDIATE_RETRIES_MAX {
        site.lose_uplink(Unreachable);
        assert_eq!(site.report().rejected, None);
    }
    for _ in 0..10 {
        site.lose_uplink(Unreachable);
        assert!(!site.offer_revision_2());
        assert_eq!(site.conclude(|_| Unreachable), (Outcome::RetryDue, RETRY_DELAY_MAX.as_secs()));
    }
}

#[test]
fn a_revert_does_not_delay_a_different_bundle_or_a_new_rollout() {
    for (rollout, revision, value) in [(2, 3, "3"), (1, 2, "relabeled"), (2, 2, "2")] {
        let mut site = Site::new();
        site.lose_uplink(NewConnection);
        site.terms.rollout = rollout;
        assert!(site.offer(revision, &[("a", value)]));
        assert_eq!((site.confirmation().revert, site.confirmation().unconfirmed.unwrap().reverts), (None, 0));
    }
}

#[test]
fn a_revert_is_reported_as_a_rejection_until_the_hub_withdraws_the_bundle() {
    let mut site = Site::new();
    site.lose_uplink(NewConnection);
    let Report { rejected, details, .. } = site.report();
    assert_eq!((rejected.unwrap().revision, details.reverted.unwrap().revision), (2, 2));
    site.offer(1, &[("a", "1")]);
    let Report { rejected, details, .. } = site.report();
    assert_eq!((rejected, details.reverted, details.earlier_revert.unwrap().revision), (None, None, 2));
}

#[test]
fn a_withdrawn_bundle_is_retried_at_once_only_if_it_has_no_rollout_id() {
    for (rollout, is_applied) in [(1, false), (0, true)] {
        let mut site = Site::new();
        site.terms.rollout = rollout;
        site.lose_uplink(NewConnection);
        site.offer(1, &[("a", "1")]);
        assert_eq!((site.offer_revision_2(), site.report().rejected.is_none()), (is_applied, is_applied));
    }
}

#[test]
fn a_confirmation_does_not_make_nodes_reload_their_definitions() {
    let mut site = Site::new();
    site.offer_revision_2();
    let index = site.harness.state.applied_index();
    site.conclude(|_| NewConnection);
    assert_eq!(site.harness.state.applied_index(), index);
}

#[test]
fn a_bundle_applied_by_version_0_7_counts_as_confirmed() {
    let mut site = Site::new();
    site.offer_revision_2();
    let bundle = store_bundle_blobs(&mut site.harness, 3, &[(ItemKind::Key, "a", b"3")]);
    let command = plan::apply_bundle_command(&site.harness.state, "hub", &bundle, &HubPermissions::default());
    site.harness.apply(command.unwrap().unwrap());
    assert!(site.watch().is_none());
}

#[test]
fn a_site_does_not_revert_to_a_bundle_that_its_configuration_no_longer_permits() {
    let mut site = Site::new();
    site.offer(2, &[("b", "2")]);
    let outcome = Outcome::Reverted { reason: String::new(), is_fault: false };
    let result =
        record_outcome_command(&site.harness.state, &outcome, &site_limits(Some(r#"key "b" { policy = "write" }"#)));
    assert!(matches!(result, Err(RevertError::NotPermitted(_))), "{result:?}");
}

/// Returns the definitions of revision 1, the definitions of the unconfirmed revision 2, and the guard of a node that
/// has received both revisions.
fn guarded_node() -> (NodeDefinitions, NodeDefinitions, NodeGuard) {
    let mut site = Site::new();
    let old = site.harness.state.node_definitions();
    site.offer_revision_2();
    let new = site.harness.state.node_definitions();
    let guard = NodeGuard::after_change(None, &old, &new, at(0)).unwrap();
    (old, new, guard)
}

fn restart(guard: NodeGuard, stored: &NodeDefinitions) -> NodeGuard {
    let loaded: NodeGuard = serde_json::from_slice(&serde_json::to_vec(&guard).unwrap()).unwrap();
    loaded.after_restart(stored, at(0)).unwrap()
}

#[test]
fn a_node_suspends_new_definitions_at_its_fourth_restart() {
    let (_, new, mut guard) = guarded_node();
    let mut running = Vec::new();
    for _ in 0..5 {
        guard = restart(guard, &new);
        running.push(guard.suspension(&new).map_or(2, |(fallback, _)| fallback.revision));
    }
    assert_eq!(running, [2, 2, 2, 1, 1]);
}

#[test]
fn the_leader_reverts_only_the_revision_that_a_node_has_suspended() {
    let (_, new, guard) = guarded_node();
    let guard = (0..4).fold(guard, |guard, _| restart(guard, &new));
    let (_, (name, detail)) = guard.suspension(&new).unwrap();
    let problem = Problem { kind: ProblemKind::Definition, node: "box".into(), service: String::new(), name, detail };
    for (revision, is_reverted) in [(2, true), (3, false)] {
        let mut site = Site::new();
        site.offer(revision, &[("a", "new")]);
        let step = site.watch().unwrap().step(at(0), &single_node_states(1, true, vec![problem.clone()]));
        assert_eq!(matches!(step, Step::Conclude(Outcome::Reverted { is_fault: true, .. })), is_reverted);
    }
}

#[test]
fn a_node_without_a_leader_suspends_new_definitions_and_resumes_them_later() {
    let (_, new, mut guard) = guarded_node();
    let changes: Vec<u64> = (0..3000).filter(|second| guard.record_test(at(*second), *second >= 700, true)).collect();
    assert_eq!((changes, guard.suspension(&new)), (vec![600, 1900], None));
}

#[test]
fn a_node_without_a_leader_returns_to_an_undone_revision_only_after_hours() {
    let (_, undone, _) = guarded_node();
    let undo = Site::after_undo().harness.state.node_definitions();
    let mut guard = NodeGuard::after_change(None, &undone, &undo, at(0)).unwrap();
    assert_eq!((0..).find(|second| guard.record_test(at(*second), false, true)), Some(LAST_RESORT_DELAY.as_secs()));
}

#[test]
fn a_site_does_not_return_to_an_undone_revision_when_a_single_node_fails() {
    let (name, detail) = (node::suspension_problem_name(1), String::new());
    let problem = Problem { kind: ProblemKind::Definition, node: "box".into(), service: String::new(), name, detail };
    let step = Site::after_undo().watch().unwrap().step(at(0), &single_node_states(2, true, vec![problem]));
    assert!(matches!(step, Step::Wait(_)), "{step:?}");
}

#[test]
fn a_node_keeps_its_fallback_files_when_the_definitions_change_again() {
    let (_, new, mut guard) = guarded_node();
    guard.fallback_files.insert("/etc/network".into(), "b2xk".into());
    let newer = NodeDefinitions { items: "other".into(), ..new.clone() };
    let updated = NodeGuard::after_change(Some(guard.clone()), &new, &newer, at(0)).unwrap();
    assert_eq!(restart(updated, &newer).fallback_files, guard.fallback_files);
}

#[test]
fn a_node_trusts_new_definitions_only_if_it_still_reaches_a_leader_after_a_minute() {
    let (_, _, mut guard) = guarded_node();
    let satisfied = [(0, true), (59, true), (60, false), (61, true)].map(|(second, has_leader)| {
        guard.record_test(at(second), has_leader, true);
        guard.has_proved_harmless(at(second))
    });
    assert_eq!(satisfied, [false, false, false, true]);
}

#[test]
fn the_node_guard_is_dropped_when_the_previous_definitions_are_restored() {
    let (old, new, guard) = guarded_node();
    assert_eq!(guard.clone().after_restart(&old, at(0)), None);
    assert_eq!(NodeGuard::after_change(Some(guard), &new, &old, at(0)), None);
}
