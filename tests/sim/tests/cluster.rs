//! Raft clusters of three to seven servers: seeded faults and injected bugs.

use sim::cluster::{Bugs, Plan, run};
use sim::runtime::run_on_virtual_time;
use sim::seeds::{Seeds, first_failure};
use sim::world::Report;

fn simulate_cluster(seed: u64, bugs: Bugs) -> Report {
    run_on_virtual_time(seed, run(seed, Plan { bugs, ..Plan::of(seed) }))
}

#[test]
fn seeded_faults() {
    Seeds { ci: 40, all: 380 }.check(|seed| simulate_cluster(seed, Bugs::default()));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 3, all: 8 }.check_repeatable(|seed| simulate_cluster(seed, Bugs::default()));
}

#[test]
fn the_simulator_detects_when_a_write_is_acknowledged_before_it_is_flushed() {
    first_failure(0, |seed| simulate_cluster(seed, Bugs { lying_disks: true, ..Bugs::default() }));
}

#[test]
fn stale_leader_reads_are_detected() {
    let found = first_failure(13, |seed| simulate_cluster(seed, Bugs { stale_leader_reads: true, ..Bugs::default() }));
    assert!(found.starts_with("linear: ") || found.starts_with("index: "), "{found}");
}

#[test]
fn lost_wakeups_are_detected() {
    let found = first_failure(0, |seed| simulate_cluster(seed, Bugs { late_subscriptions: true, ..Bugs::default() }));
    assert!(found.starts_with("wake: "), "{found}");
}
