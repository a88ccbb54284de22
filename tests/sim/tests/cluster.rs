//! Raft clusters of three to seven servers: seeded faults and injected bugs.

use sim::cluster::{InjectedBugs, Plan, run};
use sim::runtime::run_on_virtual_time;
use sim::seeds::{Seeds, expect_simulation_failure};
use sim::world::Report;

fn simulate_cluster(seed: u64, bugs: InjectedBugs) -> Report {
    run_on_virtual_time(seed, run(seed, Plan { bugs, ..Plan::from_seed(seed) }))
}

#[test]
fn invariants_hold_under_random_faults() {
    Seeds { ci: 40, all: 380 }.assert_all_pass(|seed| simulate_cluster(seed, InjectedBugs::default()));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 3, all: 8 }.assert_repeatable(|seed| simulate_cluster(seed, InjectedBugs::default()));
}

#[test]
fn the_simulator_detects_when_a_write_is_acknowledged_before_it_is_flushed() {
    expect_simulation_failure(0, |seed| {
        simulate_cluster(seed, InjectedBugs { lying_disks: true, ..InjectedBugs::default() })
    });
}

#[test]
fn the_simulator_detects_stale_reads_from_a_former_leader() {
    let found = expect_simulation_failure(13, |seed| {
        simulate_cluster(seed, InjectedBugs { stale_leader_reads: true, ..InjectedBugs::default() })
    });
    assert!(found.starts_with("linear: ") || found.starts_with("index: "), "{found}");
}

#[test]
fn the_simulator_detects_when_a_blocking_query_misses_a_change() {
    let found = expect_simulation_failure(0, |seed| {
        simulate_cluster(seed, InjectedBugs { late_subscriptions: true, ..InjectedBugs::default() })
    });
    assert!(found.starts_with("wake: "), "{found}");
}
