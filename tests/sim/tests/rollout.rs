//! Staged rollouts with power cuts.

use sim::fleet::rollout::revert::{self, OutageCause};
use sim::fleet::rollout::{RolloutPlan, release, run};
use sim::seeds::Seeds;

#[test]
fn a_rollout_loses_no_progress_and_skips_no_stage_gate_during_power_cuts() {
    // The seed selects the first power cut. Seeds 0 to 15 cut the hub's power, each one Raft write later than the last.
    // The next 16 seeds cut a site's power, and so on. CI runs only 8 seeds, so multiply them by 5 to cover both the
    // hub and a site, at several steps of the rollout.
    Seeds { ci: 8, all: 300 }.assert_all_pass(|seed| run(seed * 5, &RolloutPlan::from_seed(seed * 5)));
}

#[test]
fn the_simulator_detects_when_a_rollout_stage_ends_before_its_wait_time() {
    let failure = run(0, &RolloutPlan { waits_too_little: true, ..RolloutPlan::default() }).broken.pop();
    assert!(failure.as_ref().is_some_and(|failure| failure.starts_with("gate: ")), "{failure:?}");
}

#[test]
fn a_site_abandons_a_revision_that_has_broken_its_uplink_three_times() {
    Seeds { ci: 2, all: 50 }.assert_all_pass(|seed| revert::run(seed, OutageCause::Revision));
}

#[test]
fn a_site_reapplies_a_revision_that_it_reverted_during_an_unrelated_outage() {
    Seeds { ci: 2, all: 50 }.assert_all_pass(|seed| revert::run(seed, OutageCause::Unrelated));
}

#[test]
fn a_site_confirms_a_good_release_despite_a_power_cut_and_rolls_back_a_release_that_cuts_its_uplink() {
    Seeds { ci: 2, all: 20 }.assert_all_pass(release::run);
}

#[test]
fn a_revision_on_trial_must_reach_the_hub_after_each_boot() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(revert::run_cold_boots);
}

#[test]
fn a_trial_ends_as_soon_as_its_rollout_is_complete() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(revert::run_cold_boot_after_completion);
}

#[test]
fn one_crash_fails_a_rollout() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(revert::run_single_crash);
}
