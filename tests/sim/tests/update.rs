//! Simulations of the update logic for releases.

use std::time::Duration;

use agent_fleet_records::release::ReleasePart;
use sim::seeds::{Seeds, expect_simulation_failure};
use sim::update::{Episode, Fault, InjectedBug, Plan, ReleaseChange, RolloutEnding, run};

#[test]
fn invariants_hold_under_random_faults() {
    Seeds { ci: 300, all: 500 }.assert_all_pass(|seed| run(seed, &Plan::from_seed(seed)));
}

/// A plan in which a good release reaches the site just as the site's maintenance window closes.
fn closed_maintenance_window_plan(seed: u64) -> Plan {
    let ending = RolloutEnding::Gate(Duration::from_secs(60));
    let change = ReleaseChange::Release { parts: &ReleasePart::ALL, flaw: None, rotates_key: false, ending };
    let faults = vec![(Duration::ZERO, Fault::ClosedWindow(Duration::from_secs(2 * 3600)))];
    Plan { episodes: vec![Episode { change, faults }], ..Plan::from_seed(seed) }
}

#[test]
fn nodes_restart_only_after_the_maintenance_window_has_opened() {
    Seeds { ci: 20, all: 100 }.assert_all_pass(|seed| run(seed, &closed_maintenance_window_plan(seed)));
    let with_bug =
        |seed: u64| run(seed, &Plan { bug: Some(InjectedBug::IgnoredWindow), ..closed_maintenance_window_plan(seed) });
    let failure = expect_simulation_failure(0, with_bug);
    assert!(failure.starts_with("window: "), "{failure}");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 3, all: 50 }.assert_repeatable(|seed| run(seed, &Plan::from_seed(seed)));
}

#[test]
fn the_simulator_detects_bugs_injected_into_the_update_logic() {
    for (bug, checks) in [
        (InjectedBug::IgnoredRestartLock, &["turn", "quorum"][..]),
        (InjectedBug::StaleVoters, &["quorum"]),
        (InjectedBug::KeptRestartLock, &["convergence"]),
        (InjectedBug::AlwaysStable, &["confirmation"]),
        (InjectedBug::KeyOnHub, &["authenticity"]),
        (InjectedBug::UnsyncedRecord, &["sequence"]),
        (InjectedBug::NoProofLimit, &["trial"]),
        (InjectedBug::ForgottenFailures, &["restarts"]),
        (InjectedBug::RaisedLevel, &["compatibility"]),
    ] {
        let failure = expect_simulation_failure(0, |seed| run(seed, &Plan { bug: Some(bug), ..Plan::from_seed(seed) }));
        assert!(checks.iter().any(|check| failure.starts_with(&format!("{check}: "))), "{bug:?}: {failure}");
    }
}
