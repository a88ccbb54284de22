//! Simulations of a datacenter on slow links and disks.

use sim::operating_range::{Plan, run, run_beyond_the_range};
use sim::seeds::Seeds;

#[test]
fn everything_completes_within_the_range() {
    Seeds { ci: 4, all: 100 }.assert_all_pass(|seed| run(seed, Plan::from_seed(seed)));
}

#[test]
fn a_stuck_commit_is_reported_with_its_cause_and_recovers() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(run_beyond_the_range);
}
