//! A simulated week at a small site. A normal run covers only the first events; `just week` runs whole weeks.

use sim::seeds::{self, Seeds};
use sim::week::{run, run_after_total_disk_loss};

const ONE_SEED: Seeds = Seeds { ci: 1, all: 1 };

/// Returns the number of events to simulate: `requested` if `SEED` or `SEEDS` selects the seeds, and `ordinary`
/// otherwise.
fn event_count(ordinary: usize, requested: usize) -> usize {
    if seeds::requested_seeds().is_some() { requested } else { ordinary }
}

#[test]
fn seeded_faults() {
    ONE_SEED.check(|seed| run(seed, event_count(4, 20)));
}

#[test]
fn the_cluster_recovers_after_every_server_loses_its_disk() {
    ONE_SEED.check(|seed| run_after_total_disk_loss(seed, event_count(0, 4)));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    ONE_SEED.check_repeatable(|seed| run_after_total_disk_loss(seed + 1, 0));
}
