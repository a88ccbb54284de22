//! Rollouts that could strand a site: seeded histories and planted bugs.

use std::time::Duration;

use sim::fleet::stranding::{
    Bug, Change, Episode, Flaw, Outage, OutageKind, Stages, StrandingPlan, TillDowntime, TillShutdown, WindowClosure,
    run,
};
use sim::fleet::{Restore, SiteClock};
use sim::seeds::Seeds;

/// Asserts that the check named `check` detects the planted bug.
fn assert_bug_is_detected(bug: Bug, episode: Episode, check: &str) {
    sim::log::init_logging();
    let clocks = [SiteClock::HoursBehind(5); 3];
    let report = run(0, &StrandingPlan { clocks, episodes: vec![episode], bug: Some(bug), ..StrandingPlan::default() });
    assert!(report.broken.iter().any(|failure| failure.starts_with(check)), "{:?}\n{}", report.broken, report.tail);
}

fn staged_rollout(flaw: Option<Flaw>) -> Episode {
    Episode::of(Change::Rollout { flaw, stages: Stages::Site(0) })
}

fn relabeling_of_an_offline_site() -> Episode {
    let outage = Outage { kind: OutageKind::Uplink(0), delay: Duration::ZERO, length: Duration::from_secs(100) };
    Episode { outage: Some(outage), ..Episode::of(Change::Relabel(0)) }
}

fn rollout_outside_a_window() -> Episode {
    let closure = WindowClosure { site: 0, zone: ("Asia/Kolkata", 330), starts_later: false };
    Episode { closure: Some(closure), ..staged_rollout(None) }
}

#[test]
fn seeded_faults() {
    Seeds { ci: 4, all: 500 }.check(|seed| run(seed, &StrandingPlan::of(seed)));
}

#[test]
fn a_relabeled_site_is_listed_as_outdated_even_if_a_hub_restart_loses_the_site_report() {
    let outage = Outage { kind: OutageKind::Hub, delay: Duration::ZERO, length: Duration::from_secs(100) };
    let closure = WindowClosure { site: 1, zone: ("America/New_York", -300), starts_later: false };
    let relabeling = Episode::of(Change::Relabel(1));
    let episode = Episode { starts_confirmed: false, outage: Some(outage), closure: Some(closure), ..relabeling };
    run(0, &StrandingPlan { episodes: vec![episode], ..StrandingPlan::default() }).assert_passed();
}

#[test]
fn the_simulator_detects_a_rollout_stage_that_passes_while_its_target_nodes_are_off() {
    let absence =
        TillDowntime { except: None, start: TillShutdown::Shutdown(Duration::ZERO), length: Duration::from_secs(200) };
    let episode = Episode { absence: Some(absence), ..staged_rollout(None) };
    assert_bug_is_detected(Bug::ServerCountsAsTill, episode, "evidence: ");
}

#[test]
fn the_simulator_detects_a_site_that_stays_disconnected_after_a_bad_revision() {
    assert_bug_is_detected(Bug::LateRevert, staged_rollout(Some(Flaw::CutsUplink)), "convergence: ");
}

#[test]
fn the_simulator_detects_an_agent_that_keeps_crashing_after_a_bad_revision() {
    let change = Change::Rollout { flaw: Some(Flaw::CrashesServer), stages: Stages::None };
    assert_bug_is_detected(Bug::ForgottenCrashes, Episode::of(change), "crashes: ");
}

#[test]
fn the_simulator_detects_when_a_snapshot_restore_changes_a_site_without_confirmation() {
    assert_bug_is_detected(Bug::EarlyConfirmation, Episode::of(Change::Restore(Restore::InPlace)), "restore: ");
}

#[test]
fn the_simulator_detects_when_a_relabeled_offline_site_is_not_listed_as_outdated() {
    assert_bug_is_detected(Bug::BehindByNumberOnly, relabeling_of_an_offline_site(), "behind: ");
}

#[test]
fn the_simulator_detects_when_the_hub_loses_the_label_of_an_offline_site() {
    assert_bug_is_detected(Bug::LostLabel, relabeling_of_an_offline_site(), "behind: ");
}

#[test]
fn the_simulator_detects_when_a_maintenance_window_ignores_the_time_zone() {
    assert_bug_is_detected(Bug::IgnoredTimeZone, rollout_outside_a_window(), "window: ");
}

#[test]
fn the_simulator_detects_when_a_wrong_site_clock_shifts_a_maintenance_window() {
    assert_bug_is_detected(Bug::WindowShiftedBySiteClock, rollout_outside_a_window(), "window: ");
}

#[test]
fn the_simulator_detects_when_an_undone_revision_leaves_a_file_behind() {
    assert_bug_is_detected(Bug::ForgottenFiles, staged_rollout(Some(Flaw::CrashesTill)), "files: ");
}
