//! Simulations of the rules for repairing a site from its hub.

use sim::repair::{InjectedBug, run};
use sim::seeds::{Seeds, expect_simulation_failure};

#[test]
fn invariants_hold_under_random_faults() {
    Seeds { ci: 200, all: 2000 }.assert_all_pass(|seed| run(seed, None));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 3, all: 50 }.assert_repeatable(|seed| run(seed, None));
}

#[test]
fn the_simulator_detects_injected_bugs() {
    for (bug, check) in [
        (InjectedBug::NoRetirement, "leaders"),
        (InjectedBug::NoGossipProof, "leaders"),
        (InjectedBug::TrustedHub, "permission"),
        (InjectedBug::LostRevocations, "revocation"),
    ] {
        let failure = expect_simulation_failure(0, |seed| run(seed, Some(bug)));
        assert!(failure.starts_with(check), "{bug:?}: {failure}");
    }
}
