//! Simulations of the update logic for releases.

use std::time::Duration;

use agent_core::fleet::release::Part;
use sim::seeds::{Seeds, first_failure};
use sim::update::{Bug, Change, Ending, Episode, Fault, Plan, run};

#[test]
fn seeded_faults() {
    Seeds { ci: 300, all: 500 }.check(|seed| run(seed, &Plan::of(seed)));
}

/// A plan in which a good release reaches the site just as the site's maintenance window closes.
fn plan_with_closed_window(seed: u64) -> Plan {
    let ending = Ending::Gate(Duration::from_secs(60));
    let change = Change::Release { parts: &Part::ALL, flaw: None, rotates_key: false, ending };
    let faults = vec![(Duration::ZERO, Fault::ClosedWindow(Duration::from_secs(2 * 3600)))];
    Plan { episodes: vec![Episode { change, faults }], ..Plan::of(seed) }
}

#[test]
fn nodes_restart_only_after_the_maintenance_window_has_opened() {
    Seeds { ci: 20, all: 100 }.check(|seed| run(seed, &plan_with_closed_window(seed)));
    let with_bug = |seed: u64| run(seed, &Plan { bug: Some(Bug::IgnoredWindow), ..plan_with_closed_window(seed) });
    let failure = first_failure(0, with_bug);
    assert!(failure.starts_with("window: "), "{failure}");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 3, all: 50 }.check_repeatable(|seed| run(seed, &Plan::of(seed)));
}

#[test]
fn planted_bugs_are_detected() {
    for (bug, checks) in [
        (Bug::IgnoredTurn, &["turn", "quorum"][..]),
        (Bug::StaleVoters, &["quorum"]),
        (Bug::KeptTurn, &["convergence"]),
        (Bug::AlwaysStable, &["confirmation"]),
        (Bug::KeyOnHub, &["authenticity"]),
        (Bug::UnsyncedRecord, &["sequence"]),
        (Bug::NoProofLimit, &["trial"]),
        (Bug::ForgottenFailures, &["restarts"]),
        (Bug::RaisedLevel, &["compatibility"]),
    ] {
        let failure = first_failure(0, |seed| run(seed, &Plan { bug: Some(bug), ..Plan::of(seed) }));
        assert!(checks.iter().any(|check| failure.starts_with(&format!("{check}: "))), "{bug:?}: {failure}");
    }
}
