//! Tests of rollouts to three kinds of site: sites whose nodes are shut down or have failed, sites that are removed,
//! and sites that cannot run the previous revision.

use agent_fleet_records::evidence::{FailedNodeCounts, NotTestedReason};
use agent_fleet_records::report::RevertedRevision;
use agent_fleet_records::rollout::RolloutRecords;

use super::*;

const ONE_AFFECTED_NODE: FailedNodeCounts = FailedNodeCounts { total: 1, affected: 1, possibly_affected: 0 };

impl SimulatedSite {
    fn set_affected_nodes_absent(&mut self, are_absent: bool) {
        self.details.has_absent_nodes = are_absent;
        self.details.untested =
            are_absent.then(|| NotTestedReason { selector: "role=till".into(), are_nodes_absent: true });
    }

    /// Makes a service fail at the site, or repairs it. The service is named "pos" (point of sale), and the simulation
    /// assumes that every revision changes it.
    fn set_service_failing(&mut self, is_failing: bool) {
        self.old_problems = Vec::from_iter(is_failing.then_some("pos"));
        self.details.failing_change = is_failing.then(|| "pos is failing".to_owned());
    }

    fn remove_affected_nodes(&mut self) {
        self.details.untested = Some(NotTestedReason { selector: "role=till".into(), are_nodes_absent: false });
    }
}

impl SimulatedHub {
    fn with_sites(count: usize, prepare: impl FnMut(&mut SimulatedSite)) -> SimulatedHub {
        let mut hub = SimulatedHub::new(count);
        hub.devices.values_mut().for_each(prepare);
        hub.run_for_seconds(1);
        hub
    }

    /// Makes revision 1 stable, and starts a staged rollout of revision 2, which affects `s0` and `s1`.
    fn start_second_rollout(&mut self, stages: &str) {
        self.start(1, "", DEFAULT_POLICY);
        self.run_for_seconds(2);
        let policy = PolicyText { timeout: "30s", ..SHORT_WAIT_POLICY };
        assert!(self.write(self.ops_to_start_with_base_revision(1, 2, stages, policy).unwrap()));
    }

    fn waiting_for_text(&self) -> String {
        self.rollout().waiting_for.unwrap_or_default()
    }

    fn first_member(&self) -> String {
        self.state.rollout_members(self.rollout().id).into_keys().next().unwrap()
    }
}

#[test]
fn a_stage_waits_for_the_affected_nodes_to_return_and_test_the_revision() {
    let mut hub = SimulatedHub::with_sites(5, |site| site.set_affected_nodes_absent(true));
    hub.start(1, "1", SHORT_WAIT_POLICY);
    hub.run_for_seconds(2000);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 0), 1));
    assert!(hub.waiting_for_text().ends_with("its nodes with role=till are absent"), "{}", hub.waiting_for_text());
    assert_eq!(hub.rollout().stages[0].counts, Counts { untested: 1, ..Counts::default() });
    let canary = hub.first_member();
    hub.site(&canary).set_affected_nodes_absent(false);
    hub.site(&canary).breaks_on = Some(1);
    hub.run_for_seconds(12);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Undone, 0), 1));
}

#[test]
fn the_wait_time_of_a_stage_starts_over_after_nodes_were_switched_off() {
    let mut hub = SimulatedHub::new(3);
    hub.start(1, "name=s0", SHORT_WAIT_POLICY);
    for (are_absent, seconds) in [(false, 9), (true, 1), (false, 10)] {
        hub.site("s0").set_affected_nodes_absent(are_absent);
        hub.run_for_seconds(seconds);
        assert_eq!(hub.phase_and_stage(), (Phase::Running, 0));
    }
    hub.run_for_seconds(2);
    assert_eq!(hub.phase_and_stage(), (Phase::Running, 1));
}

#[test]
fn a_stage_does_not_pass_while_the_only_node_with_the_update_is_down() {
    let mut hub = SimulatedHub::new(3);
    hub.start(1, "name=s0", SHORT_WAIT_POLICY);
    for (has_failed, seconds) in [(true, 8), (false, 10)] {
        hub.site("s0").set_affected_nodes_absent(has_failed);
        hub.site("s0").details.failed_nodes = if has_failed { ONE_AFFECTED_NODE } else { FailedNodeCounts::default() };
        hub.run_for_seconds(seconds);
        assert_eq!(hub.phase_and_stage(), (Phase::Running, 0));
    }
    hub.run_for_seconds(2);
    assert_eq!(hub.phase_and_stage(), (Phase::Running, 1));
}

#[test]
fn a_stage_adds_a_second_site_if_the_first_cannot_test_the_revision() {
    let mut hub = SimulatedHub::with_sites(5, |site| site.set_affected_nodes_absent(true));
    hub.start(1, "1", SHORT_WAIT_POLICY);
    hub.run_for_seconds(5);
    let open = if hub.first_member() == "s0" { "s1" } else { "s0" };
    hub.site(open).set_affected_nodes_absent(false);
    hub.run_for_seconds(5);
    assert_eq!((hub.site(open).applied, hub.sites_that_ran(1)), (1, 2));
    hub.run_for_seconds(30);
    assert_eq!(hub.rollout().phase, Phase::Complete);
}

#[test]
fn a_stage_grows_to_at_most_three_times_its_planned_size() {
    let mut hub = SimulatedHub::with_sites(10, |site| {
        site.set_affected_nodes_absent(true);
        site.details.has_absent_nodes = false;
    });
    hub.start(1, "1", SHORT_WAIT_POLICY);
    hub.run_for_seconds(100);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 0), 3));
}

#[test]
fn a_stage_passes_only_if_at_least_10_percent_of_its_sites_have_tested_the_revision() {
    for (stages, sites, expected) in [
        ("name=s0", 11, (Phase::Complete, 1)),
        ("name=s0", 12, (Phase::Running, 1)),
        ("name=s0,3", 11, (Phase::Running, 1)),
        ("10", 11, (Phase::Complete, 1)),
        ("11", 12, (Phase::Running, 0)),
    ] {
        let mut hub = SimulatedHub::with_sites(sites, |site| site.set_affected_nodes_absent(true));
        hub.site("s0").set_affected_nodes_absent(false);
        hub.run_for_seconds(1);
        hub.start(1, stages, SHORT_WAIT_POLICY);
        hub.run_for_seconds(100);
        assert_eq!(hub.phase_and_stage(), expected, "stages {stages} with {sites} sites");
    }
}

#[test]
fn a_blocked_stage_reports_which_kind_of_node_is_missing() {
    let mut hub = SimulatedHub::with_sites(5, SimulatedSite::remove_affected_nodes);
    hub.start(1, "1", SHORT_WAIT_POLICY);
    hub.run_for_seconds(100);
    assert_eq!(hub.phase_and_stage(), (Phase::Running, 0));
    assert!(
        hub.waiting_for_text().contains("s0 cannot, because it has no node with role=till"),
        "{}",
        hub.waiting_for_text()
    );
    hub.site("s3").set_affected_nodes_absent(false);
    hub.run_for_seconds(15);
    assert_eq!(hub.rollout().phase, Phase::Complete);
}

#[test]
fn a_rollout_is_undone_for_node_failures_only_if_the_revision_probably_caused_them() {
    let unaffected = FailedNodeCounts { total: 2, ..FailedNodeCounts::default() };
    let two_affected = FailedNodeCounts { total: 2, affected: 2, possibly_affected: 0 };
    for (failed_nodes, sites, failure) in [
        (unaffected, 3, None),
        (ONE_AFFECTED_NODE, 1, None),
        (ONE_AFFECTED_NODE, 2, Some("node till-0 has failed, and nodes have also failed at other updated sites")),
        (two_affected, 1, Some("node till-0 has failed, and 2 nodes have failed since the update")),
    ] {
        let mut hub = SimulatedHub::new(3);
        hub.start(1, "100%", SHORT_WAIT_POLICY);
        hub.run_for_seconds(3);
        hub.devices.values_mut().take(sites).for_each(|site| site.details.failed_nodes = failed_nodes);
        hub.run_for_seconds(20);
        let reason = hub.rollout().failure.map(|text| text.split_once("s0: ").unwrap().1.to_owned());
        let phase = if failure.is_some() { Phase::Undone } else { Phase::Complete };
        assert_eq!((hub.rollout().phase, reason.as_deref()), (phase, failure));
    }
}

#[test]
fn a_rollout_is_undone_if_the_only_node_that_tests_the_revision_fails() {
    for (stages, expected) in [("name=s0", Phase::Undone), ("ring=0", Phase::Complete)] {
        let mut hub = SimulatedHub::new(3);
        hub.start(1, stages, SHORT_WAIT_POLICY);
        hub.run_for_seconds(3);
        hub.site("s0").set_affected_nodes_absent(true);
        hub.site("s0").details.failed_nodes = ONE_AFFECTED_NODE;
        hub.run_for_seconds(40);
        assert_eq!(hub.rollout().phase, expected, "{stages}");
    }
}

#[test]
fn a_failed_node_does_not_hide_a_failing_check_from_the_rollout() {
    let mut hub = SimulatedHub::new(3);
    hub.start(1, "ring=0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(3);
    hub.site("s0").details.failed_nodes = ONE_AFFECTED_NODE;
    hub.site("s0").breaks_on = Some(1);
    hub.run_for_seconds(20);
    assert!(hub.rollout().failure.unwrap().contains("s0: check till is critical"));
}

/// Rolls out revision 1 to the site `s0` while its node is shut down, and then brings the node back with a critical
/// check. Returns the rollout's final phase.
///
/// `history` lists the node's states before the shutdown, as (length in seconds, check is critical, node is absent).
fn roll_out_while_node_is_down(history: &[(u64, bool, bool)]) -> Phase {
    let mut hub = SimulatedHub::new(3);
    let run = |hub: &mut SimulatedHub, (seconds, is_critical, is_absent): (u64, bool, bool)| {
        let site = hub.site("s0");
        site.old_problems = Vec::from_iter(is_critical.then_some("printer"));
        site.details.departed_nodes = Vec::from_iter(is_absent.then(|| "box".to_owned()));
        site.set_affected_nodes_absent(is_absent);
        hub.run_for_seconds(seconds);
    };
    history.iter().for_each(|period| run(&mut hub, *period));
    run(&mut hub, (5, false, true));
    hub.start(1, "name=s0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(5);
    run(&mut hub, (40, true, false));
    hub.rollout().phase
}

#[test]
fn a_rollout_is_not_undone_when_a_node_returns_with_a_preexisting_problem() {
    assert_eq!(roll_out_while_node_is_down(&[(700, true, false)]), Phase::Complete);
}

#[test]
fn a_brief_problem_before_a_node_shutdown_does_not_count_as_preexisting() {
    assert_eq!(roll_out_while_node_is_down(&[(30, true, false)]), Phase::Undone);
}

#[test]
fn a_rollout_is_undone_when_a_node_returns_with_a_previously_fixed_problem() {
    let history = [(700, true, false), (5, false, true), (5, false, false)];
    assert_eq!(roll_out_while_node_is_down(&history), Phase::Undone);
}

#[test]
fn rollout_with_a_service_that_was_already_failing() {
    for (stages, reached) in [("name=s0", 1), ("1", 3)] {
        let mut hub = SimulatedHub::with_sites(6, |site| site.set_service_failing(true));
        hub.start(1, stages, SHORT_WAIT_POLICY);
        hub.run_for_seconds(1000);
        assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 0), reached));
        assert!(
            hub.waiting_for_text().contains("because pos is failing, as before the update"),
            "{}",
            hub.waiting_for_text()
        );
        let canary = hub.first_member();
        hub.site(&canary).set_service_failing(false);
        hub.run_for_seconds(30);
        assert_eq!((hub.rollout().phase, hub.rollout().stages[1].counts.healthy), (Phase::Complete, 0));
    }
}

#[test]
fn a_rollout_is_undone_if_a_changed_service_starts_to_fail_after_the_update() {
    let mut hub = SimulatedHub::new(3);
    hub.start(1, "name=s0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(2);
    hub.site("s0").set_service_failing(true);
    hub.run_for_seconds(12);
    assert_eq!(hub.phase_and_stage(), (Phase::Undone, 0));
}

#[test]
fn a_rollout_picks_a_site_without_problems_as_its_canary() {
    for healthy in ["s0", "s1", "s2"] {
        let mut hub = SimulatedHub::with_sites(3, |site| site.old_problems = vec!["printer"]);
        hub.site(healthy).old_problems.clear();
        hub.run_for_seconds(1);
        hub.start(1, "1", SHORT_WAIT_POLICY);
        hub.run_for_seconds(3);
        assert_eq!((hub.site(healthy).applied, hub.sites_that_ran(1)), (1, 1));
    }
}

#[test]
fn a_rollout_picks_another_site_when_its_canary_site_is_removed() {
    let mut hub = SimulatedHub::new(4);
    hub.start(1, "1", SHORT_WAIT_POLICY);
    hub.run_for_seconds(8);
    let removed = hub.first_member();
    hub.devices.remove(&removed);
    hub.run_for_seconds(8);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 0), 1));
    hub.run_for_seconds(200);
    assert_eq!(hub.rollout().phase, Phase::Complete);
}

#[test]
fn a_label_based_stage_keeps_waiting_if_its_only_site_is_removed() {
    let mut hub = SimulatedHub::new(3);
    hub.start(1, "name=s0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(3);
    hub.devices.remove("s0");
    hub.run_for_seconds(200);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 0), 0));
    assert!(hub.waiting_for_text().starts_with("another site with name=s0"), "{}", hub.waiting_for_text());
}

#[test]
fn a_revert_at_a_site_fails_the_rollout_with_the_reported_reason() {
    let mut hub = SimulatedHub::new(3);
    hub.start(1, "ring=0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(3);
    hub.site("s1").details.reverted = Some(RevertedRevision { revision: 1, reason: "no uplink".into() });
    hub.run_for_seconds(1);
    assert!(hub.rollout().failure.unwrap().ends_with("s1: reverted the revision: no uplink"));
}

#[test]
fn a_staged_rollout_reaches_sites_that_rejected_the_previous_revision() {
    let mut hub = SimulatedHub::with_sites(2, |site| site.rejects = Some(1));
    hub.start_second_rollout("1");
    hub.run_for_seconds(5);
    assert_eq!(hub.sites_that_ran(2), 1);
    hub.run_for_seconds(25);
    assert_eq!((hub.rollout().phase, hub.sites_that_ran(2)), (Phase::Complete, 2));
}

#[test]
fn a_site_stuck_on_the_previous_revision_still_receives_the_next_revision() {
    let mut hub = SimulatedHub::with_sites(2, |site| site.never_converges = true);
    hub.start_second_rollout("1");
    hub.run_for_seconds(30);
    assert_eq!(hub.waiting_for_text(), "s0 and 1 other site to finish applying revision 1");
    hub.run_for_seconds(35);
    assert_eq!(hub.sites_that_ran(2), 1);
    assert!(hub.rollout().failure.unwrap().ends_with("did not run the revision on all nodes within 30s"));
}

#[test]
fn a_rollout_completes_despite_a_site_that_was_already_stuck_on_the_previous_revision() {
    let mut hub = SimulatedHub::new(2);
    hub.site("s0").never_converges = true;
    hub.start_second_rollout("1");
    hub.run_for_seconds(100);
    assert_eq!((hub.rollout().phase, hub.rollout().stages[1].counts.untested), (Phase::Complete, 1));
}

#[test]
fn a_rollout_tolerates_a_site_that_rejects_every_revision_if_another_site_updates() {
    for (rejecting, expected) in [(1, Phase::Complete), (2, Phase::Undone)] {
        let mut hub = SimulatedHub::new(2);
        hub.devices.values_mut().take(rejecting).for_each(|site| site.rejects = Some(1));
        hub.start_second_rollout("ring=0");
        assert!(hub.step(), "the stage takes both sites");
        hub.devices.values_mut().take(rejecting).for_each(|site| site.rejects = Some(2));
        hub.run_for_seconds(20);
        assert_eq!(hub.rollout().phase, expected);
    }
}

#[test]
fn a_rollout_waits_indefinitely_for_the_maintenance_window_of_a_remaining_site() {
    let mut hub = SimulatedHub::new(3);
    hub.site("s2").is_outside_window = true;
    hub.start(1, "2", SHORT_WAIT_POLICY);
    hub.run_for_seconds(2000);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 1), 2));
    assert_eq!(hub.waiting_for_text(), "the maintenance window of s2");
    assert_eq!(hub.rollout().window_wait.map(|wait| wait.sites), Some(1));
    hub.site("s2").is_outside_window = false;
    hub.run_for_seconds(15);
    assert_eq!(hub.rollout().phase, Phase::Complete);
}
