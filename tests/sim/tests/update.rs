//! The rules for releases.

use sim::seeds::{Seeds, first_failure};
use sim::update::{Bug, Plan, run};

#[test]
fn seeded_faults() {
    Seeds { ci: 300, all: 500 }.check(|seed| run(seed, &Plan::of(seed)));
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
