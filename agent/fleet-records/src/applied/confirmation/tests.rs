//! Confirming, reverting and retrying bundles, without a network.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use agent_core::state::test_harness::StateHarness;
use agent_core::state::{Command, Reply};
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use agent_monitor_rules::node_status::{NodeState, NodeStatus};

use super::*;
use crate::applied::confirmation::ConfirmationRecord;
use crate::applied::limits::HubPermissions;
use crate::applied::tests::{new_site_state, site_limits, store_bundle_blobs, stored_keys};
use crate::applied::{AppliedDefinitions, AppliedRecords, NodeDefinitions, plan, transfer};
use crate::desired::ItemKind;
use crate::report::Report;
use UplinkTestResult::{NewConnection, OpenConnectionOnly, Unreachable};

fn instant_at_seconds(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn single_node_states(revision: RevisionId, settled: bool, problems: Vec<Problem>) -> BTreeMap<String, NodeState> {
    [("box".to_owned(), NodeState::Reported(NodeStatus { revision, settled, problems, ..NodeStatus::default() }))]
        .into()
}

struct Site {
    harness: StateHarness,
    terms: BundleApplyOptions,
    trusts_open_connection: bool,
}

impl Site {
    /// A site that has confirmed revision 1, which has the key `a`.
    fn new() -> Site {
        let terms = BundleApplyOptions { rollout: 1, ..BundleApplyOptions::default() };
        let mut site = Site { harness: new_site_state(), terms, trusts_open_connection: false };
        assert!(site.offer_bundle(1, &[("a", "1")]));
        site.run_confirmation(|_| NewConnection);
        site.run_confirmation(|_| NewConnection);
        site
    }

    /// Acts as the hub: offers the site a bundle with `keys`, and then deletes the site's unused blobs. Returns whether
    /// the site applied the bundle.
    fn offer_bundle(&mut self, revision: RevisionId, keys: &[(&str, &str)]) -> bool {
        let contents: Vec<_> = keys.iter().map(|(key, value)| (ItemKind::Key, *key, value.as_bytes())).collect();
        let bundle = store_bundle_blobs(&mut self.harness, revision, &contents);
        let offer = OfferedBundle { hub: "hub", bundle: &bundle, terms: &self.terms };
        if let Some(command) = command_to_update_withdrawn_flag(&self.harness.state, offer) {
            assert_eq!(self.harness.apply(command), Reply::Bool(true));
        }
        let allowed = HubPermissions::default();
        let command =
            command_to_apply_offered_bundle(&self.harness.state, offer, &allowed, self.trusts_open_connection).unwrap();
        let has_written = command.is_some_and(|command| self.harness.apply(command) == Reply::Bool(true));
        for ops in transfer::ops_to_delete_unused_blobs(&self.harness.state, &bundle, &[]) {
            self.harness.apply(Command::Documents(ops));
        }
        has_written
    }

    fn bundle_confirmation(&self) -> BundleConfirmation {
        self.harness.state.bundle_confirmation()
    }

    fn revision(&self) -> RevisionId {
        self.harness.state.applied_revision()
    }

    fn confirmation_state_machine(&self) -> Option<ConfirmationStateMachine> {
        ConfirmationStateMachine::new(&self.bundle_confirmation(), self.revision(), instant_at_seconds(0), 0)
    }

    /// Runs a `ConfirmationStateMachine` to completion, and records its outcome. The nodes are ready from the start, so
    /// the `ConfirmationStateMachine` never waits for them. `uplink` returns the result of an uplink test at a given
    /// second. Returns the outcome and the second at which it was reached.
    fn run_confirmation(&mut self, uplink: impl Fn(u64) -> UplinkTestResult) -> (ConfirmationOutcome, u64) {
        let mut watch = self.confirmation_state_machine().unwrap();
        let mut now = instant_at_seconds(0);
        let nodes = single_node_states(self.revision(), true, Vec::new());
        let outcome = loop {
            match watch.next_step(now, &nodes) {
                ConfirmationStep::Wait(until) => now = until,
                ConfirmationStep::Conclude(outcome) => break outcome,
                ConfirmationStep::AskHub(_) => {
                    let responds = uplink(now.since_start().as_secs()) != Unreachable;
                    if let Some(outcome) = watch.record_hub_response(now, responds, responds) {
                        break outcome;
                    }
                }
                ConfirmationStep::TestUplink => {
                    match watch.record_uplink_test(now, uplink(now.since_start().as_secs())) {
                        Some(outcome) => break outcome,
                        None => continue,
                    }
                }
            }
        };
        let command =
            command_for_confirmation_outcome(&self.harness.state, &outcome, &site_limits(None)).unwrap().unwrap();
        assert_eq!(self.harness.apply(command), Reply::Bool(true));
        (outcome, now.since_start().as_secs())
    }

    /// Applies revision 2 and reverts it. `afterward` is the state of the uplink after the revert.
    fn lose_uplink(&mut self, afterward: UplinkTestResult) {
        assert!(self.offer_revision_2());
        assert!(matches!(self.run_confirmation(|_| Unreachable).0, ConfirmationOutcome::RevertRequired { .. }));
        self.run_confirmation(|_| afterward);
    }

    fn offer_revision_2(&mut self) -> bool {
        self.offer_bundle(2, &[("a", "2")])
    }

    /// Returns a site whose hub has just undone the confirmed revision 2. The site runs revision 1 again.
    fn after_hub_rollback() -> Site {
        let mut site = Site::new();
        site.offer_revision_2();
        site.run_confirmation(|_| NewConnection);
        site.terms = BundleApplyOptions { undone: vec![2], ..BundleApplyOptions::default() };
        assert!(site.offer_bundle(1, &[("a", "1")]));
        site
    }

    fn report(&self) -> Report {
        Report::default().with_revert_status(self.bundle_confirmation().revert.as_ref(), None)
    }
}

#[test]
fn a_bundle_is_confirmed_only_after_a_delay_even_if_the_hub_is_reachable() {
    let mut site = Site::new();
    site.offer_revision_2();
    assert_eq!(site.run_confirmation(|_| NewConnection), (ConfirmationOutcome::Confirmed, 75));
    assert_eq!(site.run_confirmation(|_| NewConnection), (ConfirmationOutcome::Stable, 0));
    assert!(site.confirmation_state_machine().is_none() && !site.offer_revision_2());
}

#[test]
fn a_bundle_is_reverted_if_the_uplink_fails_shortly_after_it_is_applied() {
    let mut site = Site::new();
    site.offer_revision_2();
    let (_, second) = site.run_confirmation(|second| if second < 50 { NewConnection } else { Unreachable });
    assert_eq!((stored_keys(&site.harness), second), (vec!["a=1".to_owned()], 615));
}

#[test]
fn a_site_reverts_to_its_previous_bundle_and_then_to_the_confirmed_one() {
    let mut site = Site::new();
    site.offer_bundle(2, &[("a", "2"), ("b", "2")]);
    site.offer_bundle(3, &[("b", "3")]);
    site.offer_bundle(4, &[("c", "4")]);
    site.run_confirmation(|_| Unreachable);
    assert_eq!((site.revision(), stored_keys(&site.harness)), (3, vec!["b=3".to_owned()]));
    assert!(!site.offer_bundle(4, &[("c", "4")]));
    site.run_confirmation(|_| Unreachable);
    assert!(!site.offer_bundle(4, &[("c", "4")]));
    assert_eq!((site.revision(), stored_keys(&site.harness)), (1, vec!["a=1".to_owned()]));
    assert!(site.harness.state.node_definitions().is_undo);
}

#[test]
fn a_3_hour_outage_does_not_bring_back_an_undone_revision() {
    let mut site = Site::after_hub_rollback();
    let (outcome, _) = site.run_confirmation(|second| if second < 3 * 3600 { Unreachable } else { NewConnection });
    assert_eq!((outcome, site.revision()), (ConfirmationOutcome::Confirmed, 1));
}

#[test]
fn a_4_hour_outage_makes_a_site_try_an_undone_revision_again() {
    let mut site = Site::after_hub_rollback();
    assert_eq!((site.run_confirmation(|_| Unreachable).1 / 3600, site.revision()), (4, 2));
    assert_eq!(
        (site.run_confirmation(|_| Unreachable).1 / 60, stored_keys(&site.harness)),
        (10, vec!["a=1".to_owned()])
    );
    assert!(site.confirmation_state_machine().is_none() && site.bundle_confirmation().revert.is_none());
}

#[test]
fn a_site_stays_on_an_undone_revision_after_it_repairs_the_uplink() {
    let mut site = Site::after_hub_rollback();
    site.run_confirmation(|_| Unreachable);
    let outcomes = [(); 3].map(|()| site.run_confirmation(|_| NewConnection).0);
    assert_eq!(
        (outcomes, site.revision()),
        ([ConfirmationOutcome::Confirmed, ConfirmationOutcome::UplinkRecovered, ConfirmationOutcome::RetryDue], 2)
    );
    assert!(site.offer_bundle(1, &[("a", "1")]));
    assert_eq!((site.run_confirmation(|_| Unreachable).1 / 60, site.revision()), (10, 2));
}

#[test]
fn a_site_with_a_newer_bundle_still_waits_4_hours_to_revert_to_an_undone_revision() {
    for (has_reverted, expected) in [(false, vec![1, 2]), (true, vec![2])] {
        let mut site = Site::after_hub_rollback();
        if has_reverted {
            site.run_confirmation(|_| Unreachable);
        }
        site.offer_bundle(3, &[("a", "3")]);
        for revision in expected {
            let hours = site.run_confirmation(|_| Unreachable).1 / 3600;
            assert_eq!((site.revision(), hours), (revision, if revision == 2 { 4 } else { 0 }));
        }
    }
}

#[test]
fn a_revert_skips_a_revision_that_the_hub_has_undone() {
    let mut site = Site::new();
    site.offer_revision_2();
    site.terms.undone = vec![2];
    site.offer_bundle(3, &[("a", "3")]);
    assert_eq!((site.run_confirmation(|_| Unreachable).1, stored_keys(&site.harness)), (615, vec!["a=1".to_owned()]));
}

#[test]
fn the_blobs_of_an_old_bundle_are_deleted_once_a_new_bundle_is_stable() {
    let mut site = Site::new();
    site.offer_revision_2();
    site.offer_bundle(3, &[("a", "3")]);
    site.run_confirmation(|_| NewConnection);
    site.run_confirmation(|_| NewConnection);
    site.offer_bundle(3, &[("a", "3")]);
    assert_eq!(site.harness.state.blob_digests(), [Digest::of(b"2"), Digest::of(b"3")].into());
}

#[test]
fn a_bundle_needs_no_confirmation_if_it_has_the_same_items_as_the_confirmed_bundle() {
    let mut site = Site::new();
    assert!(site.offer_bundle(2, &[("a", "1")]) && site.confirmation_state_machine().is_none());
    assert!(site.offer_bundle(3, &[("a", "3")]) && site.confirmation_state_machine().is_some());
    assert!(site.offer_bundle(2, &[("a", "1")]) && site.confirmation_state_machine().is_none());
}

#[test]
fn the_leader_waits_a_limited_time_for_nodes_to_run_a_new_bundle() {
    let mut site = Site::new();
    site.offer_revision_2();
    let first_test = |settled_at: u64| {
        let mut watch = site.confirmation_state_machine().unwrap();
        (0..).find(|second| {
            watch.next_step(instant_at_seconds(*second), &single_node_states(2, *second >= settled_at, vec![]))
                == ConfirmationStep::TestUplink
        })
    };
    assert_eq!([200, u64::MAX].map(first_test), [Some(275), Some(675)]);
}

#[test]
fn the_confirmation_timeout_is_clamped_between_10_seconds_and_an_hour() {
    let seconds = [0, 1, 20, u64::MAX]
        .map(|seconds| ConfirmationTimeout { seconds, ..ConfirmationTimeout::default() }.duration().as_secs());
    assert_eq!(seconds, [600, 10, 20, 3600]);
}

#[test]
fn confirming_a_bundle_with_only_the_existing_hub_connection() {
    for (trusts_open_connection, revision) in [(false, 1), (true, 2)] {
        let mut site = Site { trusts_open_connection, ..Site::new() };
        site.offer_revision_2();
        site.run_confirmation(|_| OpenConnectionOnly);
        assert_eq!(site.revision(), revision);
    }
}

#[test]
fn a_site_reports_a_problem_after_two_failures_to_open_a_new_hub_connection() {
    let mut site = Site::new();
    site.offer_revision_2();
    let mut watch = site.confirmation_state_machine().unwrap();
    let blocked = [OpenConnectionOnly, OpenConnectionOnly, Unreachable].map(|result| {
        watch.record_uplink_test(instant_at_seconds(100), result);
        Report::default().with_revert_status(None, watch.are_new_connections_blocked().then_some("box")).problem_count
    });
    assert_eq!(blocked, [0, 1, 0]);
}

#[test]
fn a_bundle_that_breaks_the_uplink_is_tried_three_times_with_growing_delays() {
    let mut site = Site::new();
    for minutes in [20, 80] {
        site.lose_uplink(NewConnection);
        assert!(!site.offer_revision_2());
        assert_eq!(site.run_confirmation(|_| NewConnection), (ConfirmationOutcome::RetryDue, minutes * 60));
    }
    site.lose_uplink(NewConnection);
    assert!(site.confirmation_state_machine().is_none() && !site.offer_revision_2());
    assert!(site.report().rejected.unwrap().error.contains("until the next rollout"));
}

#[test]
fn a_site_keeps_retrying_a_bundle_if_reverting_does_not_restore_the_uplink() {
    let mut site = Site::new();
    for _ in 0..IMMEDIATE_BUNDLE_RETRIES_MAX {
        site.lose_uplink(Unreachable);
        assert_eq!(site.report().rejected, None);
    }
    for _ in 0..10 {
        site.lose_uplink(Unreachable);
        assert!(!site.offer_revision_2());
        assert_eq!(site.run_confirmation(|_| Unreachable), (ConfirmationOutcome::RetryDue, RETRY_DELAY_MAX.as_secs()));
    }
}

#[test]
fn a_revert_does_not_block_other_bundles_or_new_rollouts() {
    for (rollout, revision, value) in [(2, 3, "3"), (1, 2, "relabeled"), (2, 2, "2")] {
        let mut site = Site::new();
        site.lose_uplink(NewConnection);
        site.terms.rollout = rollout;
        assert!(site.offer_bundle(revision, &[("a", value)]));
        assert_eq!(
            (site.bundle_confirmation().revert, site.bundle_confirmation().unconfirmed.unwrap().reverts),
            (None, 0)
        );
    }
}

#[test]
fn a_reverted_bundle_is_reported_as_rejected_until_the_hub_offers_another() {
    let mut site = Site::new();
    site.lose_uplink(NewConnection);
    let Report { rejected, details, .. } = site.report();
    assert_eq!((rejected.unwrap().revision, details.reverted.unwrap().revision), (2, 2));
    site.offer_bundle(1, &[("a", "1")]);
    let Report { rejected, details, .. } = site.report();
    assert_eq!((rejected, details.reverted, details.earlier_revert.unwrap().revision), (None, None, 2));
}

#[test]
fn offering_a_reverted_bundle_again_with_and_without_a_rollout_id() {
    for (rollout, is_applied) in [(1, false), (0, true)] {
        let mut site = Site::new();
        site.terms.rollout = rollout;
        site.lose_uplink(NewConnection);
        site.offer_bundle(1, &[("a", "1")]);
        assert_eq!((site.offer_revision_2(), site.report().rejected.is_none()), (is_applied, is_applied));
    }
}

#[test]
fn confirming_a_bundle_does_not_make_nodes_reload_their_definitions() {
    let mut site = Site::new();
    site.offer_revision_2();
    let index = site.harness.state.applied_bundle_index();
    site.run_confirmation(|_| NewConnection);
    assert_eq!(site.harness.state.applied_bundle_index(), index);
}

#[test]
fn a_bundle_applied_by_version_0_7_counts_as_confirmed() {
    let mut site = Site::new();
    site.offer_revision_2();
    let bundle = store_bundle_blobs(&mut site.harness, 3, &[(ItemKind::Key, "a", b"3")]);
    let command = plan::command_to_apply_bundle(&site.harness.state, "hub", &bundle, &HubPermissions::default());
    site.harness.apply(command.unwrap().unwrap());
    assert!(site.confirmation_state_machine().is_none());
}

#[test]
fn a_site_does_not_revert_to_a_bundle_that_its_configuration_no_longer_permits() {
    let mut site = Site::new();
    site.offer_bundle(2, &[("b", "2")]);
    let outcome = ConfirmationOutcome::RevertRequired { reason: String::new(), is_fault: false };
    let result = command_for_confirmation_outcome(
        &site.harness.state,
        &outcome,
        &site_limits(Some(r#"key "b" { policy = "write" }"#)),
    );
    assert!(matches!(result, Err(RevertError::NotPermitted(_))), "{result:?}");
}

/// Simulates a node that switches from revision 1 to the unconfirmed revision 2. Returns the old definitions, the new
/// definitions and the node's `DefinitionSafeguard`.
fn definitions_and_safeguard() -> (NodeDefinitions, NodeDefinitions, DefinitionSafeguard) {
    let mut site = Site::new();
    let old = site.harness.state.node_definitions();
    site.offer_revision_2();
    let new = site.harness.state.node_definitions();
    let guard = DefinitionSafeguard::for_new_definitions(None, &old, &new, instant_at_seconds(0)).unwrap();
    (old, new, guard)
}

fn restart(guard: DefinitionSafeguard, stored: &NodeDefinitions) -> DefinitionSafeguard {
    let loaded: DefinitionSafeguard = serde_json::from_slice(&serde_json::to_vec(&guard).unwrap()).unwrap();
    loaded.count_restart(stored, instant_at_seconds(0)).unwrap()
}

#[test]
fn a_bundle_on_trial_is_reverted_after_a_start_without_the_hub_but_not_by_an_outage_alone() {
    let mut site = Site::new();
    site.offer_revision_2();
    site.run_confirmation(|_| NewConnection);
    // This deletes the blobs that are no longer needed.
    site.offer_revision_2();
    let mut watch = site.confirmation_state_machine().unwrap();
    assert!((0..48).all(|hour| watch.record_hub_response(instant_at_seconds(hour * 3600), false, true).is_none()));

    assert!(matches!(site.run_confirmation(|_| Unreachable), (ConfirmationOutcome::RevertRequired { .. }, 600)));
    assert_eq!(site.revision(), 1);
}

#[test]
fn a_node_on_trial_must_reach_its_leader_after_each_start() {
    let (_, new, mut guard) = definitions_and_safeguard();
    let switches_without_leader = |guard: &mut DefinitionSafeguard| {
        Vec::from_iter(
            (0..9000).filter(|second| guard.record_connectivity_test(instant_at_seconds(*second), false, true)),
        )
    };
    for _ in 0..10 {
        guard = restart(guard, &new);
        assert!(guard.record_success() && !guard.record_success());
        assert!(switches_without_leader(&mut guard).is_empty() && guard.active_fallback(&new).is_none());
    }
    guard = restart(guard, &new);
    assert_eq!((switches_without_leader(&mut guard), guard.active_fallback(&new)), (vec![600, 1201], None));
}

#[test]
fn a_node_falls_back_to_its_previous_definitions_at_the_fourth_restart() {
    let (_, new, mut guard) = definitions_and_safeguard();
    let mut running = Vec::new();
    for _ in 0..5 {
        guard = restart(guard, &new);
        running.push(guard.active_fallback(&new).map_or(2, |(fallback, _)| fallback.revision));
    }
    assert_eq!(running, [2, 2, 2, 1, 1]);
}

#[test]
fn restarts_into_another_release_do_not_count_against_new_definitions() {
    let (_, new, mut guard) = definitions_and_safeguard();
    for crashes in 1..=4 {
        guard.is_restart_planned = true;
        guard = restart(restart(guard, &new), &new);
        assert_eq!(guard.active_fallback(&new).is_some(), crashes == 4);
    }
}

#[test]
fn the_leader_reverts_a_revision_only_if_a_node_reports_a_failure_with_that_revision() {
    let (_, new, guard) = definitions_and_safeguard();
    let guard = (0..4).fold(guard, |guard, _| restart(guard, &new));
    let (_, (name, detail)) = guard.active_fallback(&new).unwrap();
    let problem = Problem { kind: ProblemKind::Definition, node: "box".into(), service: String::new(), name, detail };
    for (revision, is_reverted) in [(2, true), (3, false)] {
        let mut site = Site::new();
        site.offer_bundle(revision, &[("a", "new")]);
        let step = site
            .confirmation_state_machine()
            .unwrap()
            .next_step(instant_at_seconds(0), &single_node_states(1, true, vec![problem.clone()]));
        assert_eq!(
            matches!(step, ConfirmationStep::Conclude(ConfirmationOutcome::RevertRequired { is_fault: true, .. })),
            is_reverted
        );
    }
}

#[test]
fn a_node_without_a_leader_falls_back_and_retries_the_new_definitions_later() {
    let (_, new, mut guard) = definitions_and_safeguard();
    let changes: Vec<u64> = (0..3000)
        .filter(|second| guard.record_connectivity_test(instant_at_seconds(*second), *second >= 700, true))
        .collect();
    assert_eq!((changes, guard.active_fallback(&new)), (vec![600, 1900], None));
}

#[test]
fn a_disconnected_node_tries_a_known_bad_revision_only_after_hours() {
    let (_, undone, _) = definitions_and_safeguard();
    let undo = Site::after_hub_rollback().harness.state.node_definitions();
    let mut guard = DefinitionSafeguard::for_new_definitions(None, &undone, &undo, instant_at_seconds(0)).unwrap();
    assert_eq!(
        (0..).find(|second| guard.record_connectivity_test(instant_at_seconds(*second), false, true)),
        Some(LAST_RESORT_REVERT_DELAY.as_secs())
    );
}

#[test]
fn one_failing_node_does_not_send_the_site_back_to_a_known_bad_revision() {
    let name = node::fallback_problem_name(1);
    let detail = String::new();
    let problem = Problem { kind: ProblemKind::Definition, node: "box".into(), service: String::new(), name, detail };
    let step = Site::after_hub_rollback()
        .confirmation_state_machine()
        .unwrap()
        .next_step(instant_at_seconds(0), &single_node_states(2, true, vec![problem]));
    assert!(matches!(step, ConfirmationStep::Wait(_)), "{step:?}");
}

#[test]
fn saved_copies_of_rendered_files_survive_a_second_change_of_definitions() {
    let (_, new, mut guard) = definitions_and_safeguard();
    guard.fallback_files.insert("/etc/network".into(), "b2xk".into());
    let newer = NodeDefinitions { items: "other".into(), ..new.clone() };
    let updated =
        DefinitionSafeguard::for_new_definitions(Some(guard.clone()), &new, &newer, instant_at_seconds(0)).unwrap();
    assert_eq!(restart(updated, &newer).fallback_files, guard.fallback_files);
}

#[test]
fn new_definitions_count_as_harmless_after_a_minute_with_a_leader() {
    let (_, _, mut guard) = definitions_and_safeguard();
    let satisfied = [(0, true), (59, true), (60, false), (61, true)].map(|(second, has_leader)| {
        guard.record_connectivity_test(instant_at_seconds(second), has_leader, true);
        guard.are_new_definitions_harmless(instant_at_seconds(second))
    });
    assert_eq!(satisfied, [false, false, false, true]);
}

#[test]
fn a_node_stops_counting_restarts_after_returning_to_its_previous_definitions() {
    let (old, new, guard) = definitions_and_safeguard();
    assert_eq!(guard.clone().count_restart(&old, instant_at_seconds(0)), None);
    assert_eq!(DefinitionSafeguard::for_new_definitions(Some(guard), &new, &old, instant_at_seconds(0)), None);
}
