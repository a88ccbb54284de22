//! Staged rollouts with power cuts.

use sim::fleet::rollout::revert::{self, Cause};
use sim::fleet::rollout::{RolloutPlan, release, run};
use sim::seeds::Seeds;

#[test]
fn a_rollout_loses_no_progress_and_skips_no_stage_gate_during_power_cuts() {
    // Take every fifth plan, so that a few seeds cover power cuts at both the hub and a site, and at several steps of
    // the rollout.
    Seeds { ci: 8, all: 300 }.check(|seed| run(seed * 5, &RolloutPlan::of(seed * 5)));
}

#[test]
fn the_simulator_detects_when_a_rollout_stage_waits_too_briefly() {
    let failure = run(0, &RolloutPlan { waits_too_little: true, ..RolloutPlan::default() }).broken.pop();
    assert!(failure.as_ref().is_some_and(|failure| failure.starts_with("gate: ")), "{failure:?}");
}

#[test]
fn a_site_reverts_a_revision_that_breaks_its_uplink_and_gives_up_after_three_attempts() {
    Seeds { ci: 2, all: 50 }.check(|seed| revert::run(seed, Cause::Revision));
}

#[test]
fn a_site_reapplies_a_reverted_revision_if_the_outage_had_another_cause() {
    Seeds { ci: 2, all: 50 }.check(|seed| revert::run(seed, Cause::Unrelated));
}

#[test]
fn a_site_confirms_a_good_release_despite_a_power_cut_and_rolls_back_a_release_that_cuts_its_uplink() {
    Seeds { ci: 2, all: 20 }.check(release::run);
}
