//! Simulations of rollouts that could leave a site disconnected or broken. Some tests run random sequences of events.
//! Others inject a bug, to verify that the simulator detects it.

use std::time::Duration;

use sim::fleet::stranding::{
    ClientAgentDowntime, ClientAgentShutdown, ClosedMaintenanceWindow, Episode, FirstRolloutStage, InjectedBug,
    OperatorAction, Outage, OutageKind, RevisionFlaw, StrandingPlan, run,
};
use sim::fleet::{RestoreTarget, SiteClock};
use sim::seeds::Seeds;

/// Asserts that the check named `check` detects the injected bug.
fn assert_bug_is_detected(bug: InjectedBug, episode: Episode, check: &str) {
    sim::log::init_logging();
    let clocks = [SiteClock::HoursBehind(5); 3];
    let report = run(0, &StrandingPlan { clocks, episodes: vec![episode], bug: Some(bug), ..StrandingPlan::default() });
    assert!(report.broken.iter().any(|failure| failure.starts_with(check)), "{:?}\n{}", report.broken, report.tail);
}

fn staged_rollout(flaw: Option<RevisionFlaw>) -> Episode {
    Episode::from_action(OperatorAction::Rollout { flaw, stages: FirstRolloutStage::Site(0) })
}

fn relabeling_of_an_offline_site() -> Episode {
    let outage = Outage { kind: OutageKind::Uplink(0), delay: Duration::ZERO, length: Duration::from_secs(100) };
    Episode { outage: Some(outage), ..Episode::from_action(OperatorAction::Relabel(0)) }
}

fn rollout_outside_maintenance_window() -> Episode {
    let closure = ClosedMaintenanceWindow { site: 0, zone: ("Asia/Kolkata", 330), starts_later: false };
    Episode { closure: Some(closure), ..staged_rollout(None) }
}

#[test]
fn invariants_hold_under_random_faults() {
    Seeds { ci: 4, all: 500 }.assert_all_pass(|seed| run(seed, &StrandingPlan::from_seed(seed)));
}

#[test]
fn a_crash_loop_passes_no_gate_before_the_node_falls_back() {
    for flaw in [RevisionFlaw::CrashesTill, RevisionFlaw::CrashesServer] {
        let episodes = vec![staged_rollout(Some(flaw))];
        let crash_delay = Duration::from_secs(10);
        run(0, &StrandingPlan { episodes, crash_delay, ..StrandingPlan::default() }).assert_passed();
    }
}

#[test]
fn a_pending_label_change_survives_a_hub_restart() {
    let outage = Outage { kind: OutageKind::Hub, delay: Duration::ZERO, length: Duration::from_secs(100) };
    let closure = ClosedMaintenanceWindow { site: 1, zone: ("America/New_York", -300), starts_later: false };
    let relabeling = Episode::from_action(OperatorAction::Relabel(1));
    let episode = Episode { starts_confirmed: false, outage: Some(outage), closure: Some(closure), ..relabeling };
    run(0, &StrandingPlan { episodes: vec![episode], ..StrandingPlan::default() }).assert_passed();
}

#[test]
fn the_simulator_detects_a_stage_that_no_client_agent_has_tested() {
    let absence = ClientAgentDowntime {
        except: None,
        start: ClientAgentShutdown::Shutdown(Duration::ZERO),
        length: Duration::from_secs(200),
    };
    let episode = Episode { absence: Some(absence), ..staged_rollout(None) };
    assert_bug_is_detected(InjectedBug::ServerCountsAsTill, episode, "evidence: ");
}

#[test]
fn the_simulator_detects_a_site_that_stays_disconnected_after_a_bad_revision() {
    assert_bug_is_detected(InjectedBug::LateRevert, staged_rollout(Some(RevisionFlaw::CutsUplink)), "convergence: ");
}

#[test]
fn the_simulator_detects_an_agent_that_keeps_crashing_after_a_bad_revision() {
    let change = OperatorAction::Rollout { flaw: Some(RevisionFlaw::CrashesServer), stages: FirstRolloutStage::None };
    assert_bug_is_detected(InjectedBug::ForgottenCrashes, Episode::from_action(change), "crashes: ");
}

#[test]
fn the_simulator_detects_when_a_restored_hub_updates_sites_before_the_operator_confirms() {
    assert_bug_is_detected(
        InjectedBug::EarlyConfirmation,
        Episode::from_action(OperatorAction::Restore(RestoreTarget::InPlace)),
        "restore: ",
    );
}

#[test]
fn the_simulator_detects_when_the_hub_lists_an_outdated_site_as_up_to_date() {
    assert_bug_is_detected(InjectedBug::BehindByNumberOnly, relabeling_of_an_offline_site(), "behind: ");
}

#[test]
fn the_simulator_detects_when_the_hub_loses_the_label_of_an_offline_site() {
    assert_bug_is_detected(InjectedBug::LostLabel, relabeling_of_an_offline_site(), "behind: ");
}

#[test]
fn the_simulator_detects_when_a_maintenance_window_ignores_the_time_zone() {
    assert_bug_is_detected(InjectedBug::IgnoredTimeZone, rollout_outside_maintenance_window(), "window: ");
}

#[test]
fn the_simulator_detects_when_a_wrong_site_clock_shifts_a_maintenance_window() {
    assert_bug_is_detected(InjectedBug::WindowShiftedBySiteClock, rollout_outside_maintenance_window(), "window: ");
}

#[test]
fn the_simulator_detects_when_an_undone_revision_leaves_a_file_behind() {
    assert_bug_is_detected(InjectedBug::ForgottenFiles, staged_rollout(Some(RevisionFlaw::CrashesTill)), "files: ");
}
