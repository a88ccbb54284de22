//! The week of a small site. An ordinary run simulates only its first events; `just week` runs whole weeks.

use sim::seeds::{self, Seeds};
use sim::week::{run, run_after_loss};

const ONE: Seeds = Seeds { ci: 1, all: 1 };

/// The number of events, which is larger for seeds that were requested.
fn events(ordinary: usize, requested: usize) -> usize {
    if seeds::requested().is_some() { requested } else { ordinary }
}

#[test]
fn seeded_faults() {
    ONE.check(|seed| run(seed, events(4, 20)));
}

#[test]
fn a_week_after_every_server_lost_its_disk() {
    ONE.check(|seed| run_after_loss(seed, events(0, 4)));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    ONE.check_repeatable(|seed| run_after_loss(seed + 1, 0));
}
