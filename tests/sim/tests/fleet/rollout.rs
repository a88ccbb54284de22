//! Staged rollouts with power cuts.

use sim::fleet::rollout::{RolloutPlan, run};
use sim::seeds;

fn check(seed: u64) {
    let report = run(seed, &RolloutPlan::of(seed));
    assert!(report.broken.is_empty(), "{:#?}\n{}\nLOG=1 just rollouts 1 {seed}", report.broken, report.tail);
}

/// Takes every fifth seed, so that a few seeds cover both kinds of victim and several steps.
#[test]
fn power_cuts_lose_nothing_and_skip_no_gate() {
    seeds::selected(8, 300).map(|number| number * 5).for_each(check);
}

/// Runs the seed in `SEED`, or else seed 301.
#[test]
fn one_rollout() {
    sim::log::listen();
    check(std::env::var("SEED").map_or(301, |seed| seed.parse().expect("SEED must be a number")));
}

#[test]
fn a_planted_gate_bug_is_found() {
    let failure = run(0, &RolloutPlan { waits_too_little: true, ..RolloutPlan::default() }).broken.pop();
    assert!(failure.as_ref().is_some_and(|failure| failure.starts_with("gate: ")), "{failure:?}");
}
