//! One agent with its HTTP API, under crashes.

use sim::runtime::run_on_virtual_time;
use sim::seeds::Seeds;
use sim::world::{Plan, Report, run};

fn simulate_agent(seed: u64, plan: Plan) -> Report {
    run_on_virtual_time(seed, run(seed, plan))
}

#[test]
fn invariants_hold_under_random_faults() {
    Seeds { ci: 60, all: 500 }.assert_all_pass(|seed| simulate_agent(seed, Plan::from_seed(seed)));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 10, all: 10 }.assert_repeatable(|seed| simulate_agent(seed, Plan::from_seed(seed)));
}

#[test]
fn the_simulator_detects_when_a_write_is_acknowledged_before_it_is_flushed() {
    let lying = Plan { disk_lies: true, ..Plan::SHORT };
    let found =
        (0..20).flat_map(|seed| simulate_agent(seed, lying).broken).any(|broken| broken.starts_with("durability: "));
    assert!(found, "no acknowledged write was missed");
}
