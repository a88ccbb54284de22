//! A simulated week at a small site. To save time, a normal test run stops after the first few events of the week;
//! `just week` runs whole weeks.

use sim::seeds::{self, Seeds};
use sim::week::{run, run_after_total_disk_loss};

const ONE_SEED: Seeds = Seeds { ci: 1, all: 1 };

/// Returns the number of events to simulate. A normal test run uses the small number `ordinary`, to save time. A run
/// that selects its seeds with the environment variable `SEED` or `SEEDS` uses the larger number `requested`.
fn events_to_simulate(ordinary: usize, requested: usize) -> usize {
    if seeds::requested_seeds().is_some() { requested } else { ordinary }
}

#[test]
fn invariants_hold_under_random_faults() {
    ONE_SEED.assert_all_pass(|seed| run(seed, events_to_simulate(4, 20)));
}

#[test]
fn the_cluster_recovers_after_all_servers_lose_their_disks_at_once() {
    ONE_SEED.assert_all_pass(|seed| run_after_total_disk_loss(seed, events_to_simulate(0, 4)));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    ONE_SEED.assert_repeatable(|seed| run_after_total_disk_loss(seed + 1, 0));
}
