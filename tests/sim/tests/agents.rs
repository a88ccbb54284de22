//! One datacenter of whole agents: seeded faults, upgrades, restores and planted bugs.

use sim::agents::{Bugs, Plan, access, alerts, run, snapshot, upgrade};
use sim::seeds;
use sim::world::Report;

fn world(seed: u64, bugs: Bugs) -> Report {
    run(seed, Plan { bugs, ..Plan::of(seed) })
}

/// Runs one seed; a failure says how to see it again.
fn check(seed: u64) -> Report {
    let report = world(seed, Bugs::default());
    if !report.broken.is_empty() {
        eprintln!("{}", report.tail);
        panic!("{:#?}\nSEED={seed} cargo nextest run -p sim --no-capture one_world", report.broken);
    }
    report
}

#[test]
fn even_seeds() {
    seeds::selected(12, 80).step_by(2).for_each(|seed| drop(check(seed)));
}

#[test]
fn odd_seeds() {
    seeds::selected(12, 80).skip(1).step_by(2).for_each(|seed| drop(check(seed)));
}

/// The seeds from `SEED`, as many as `SEEDS` says; without them a single fixed one.
#[test]
fn one_world() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let (first, count) = (number("SEED").unwrap_or(0), number("SEEDS").unwrap_or(1));
    for seed in first..first + count {
        let report = check(seed);
        let (hash, lines) = report.digest;
        let last = report.tail.lines().last().unwrap_or_default().trim();
        println!("world {seed}: {lines} lines, digest {hash:016x}, {last}");
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in seeds::selected(2, 4) {
        let (first, second) = (world(seed, Bugs::default()), world(seed, Bugs::default()));
        assert_eq!(first.digest, second.digest, "seed {seed}:\n{}\n---\n{}", first.tail, second.tail);
    }
}

#[test]
fn what_a_release_brings_waits_for_the_last_old_server() {
    for seed in seeds::selected(2, 5) {
        let report = upgrade::run(seed);
        assert!(report.broken.is_empty(), "seed {seed}: {:#?}\n{}", report.broken, report.tail);
    }
}

/// As many seeds as `SEEDS` says; without it a few.
#[test]
fn a_leader_that_dies_leaves_one_first_token() {
    let count = std::env::var("SEEDS").map_or(seeds::selected(4, 10).end, |text| text.parse().expect("a number"));
    for seed in 0..count {
        let report = access::bootstrap(seed);
        assert!(report.broken.is_empty(), "seed {seed}: {:#?}\n{}", report.broken, report.tail);
    }
}

/// As many seeds as `SEEDS` says; without it a few.
#[test]
fn a_snapshot_is_restored_whole_or_not_at_all() {
    let count = std::env::var("SEEDS").map_or(seeds::selected(2, 5).end, |text| text.parse().expect("a number"));
    for seed in 0..count {
        let report = snapshot::restore(seed);
        assert!(report.broken.is_empty(), "seed {seed}: {:#?}\n{}", report.broken, report.tail);
    }
}

#[test]
fn plugin_reports_reach_each_new_leader() {
    for seed in seeds::selected(2, 10) {
        let report = sim::agents::plugin_reports::run(seed);
        assert!(report.broken.is_empty(), "seed {seed}: {:#?}\n{}", report.broken, report.tail);
    }
}

#[test]
fn access_control_waits_for_the_last_old_server() {
    for seed in seeds::selected(1, 3) {
        let report = access::upgrade(seed);
        assert!(report.broken.is_empty(), "seed {seed}: {:#?}\n{}", report.broken, report.tail);
    }
}

/// As many seeds as `SEEDS` says; without it a few.
#[test]
fn alerts_arrive_in_order_through_outages_and_leader_changes() {
    let count = std::env::var("SEEDS").map_or(seeds::selected(2, 20).end, |text| text.parse().expect("a number"));
    for seed in 0..count {
        let report = alerts::run(seed);
        assert!(report.broken.is_empty(), "seed {seed}: {:#?}\n{}", report.broken, report.tail);
    }
}

/// The seeds from `SEED`, as many as `SEEDS` says; without them a few.
#[test]
fn views_equal_direct_reads() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let (first, count) = (number("SEED").unwrap_or(0), number("SEEDS").unwrap_or(seeds::selected(6, 500).end));
    for seed in first..first + count {
        let report = sim::agents::views::run(seed);
        assert!(report.broken.is_empty(), "{}\n{:#?}\njust views 1 {seed}", report.tail, report.broken);
    }
}

/// The seeds from `SEED`, as many as `SEEDS` says; without them a few.
#[test]
fn mesh_traffic_survives_server_outages_and_obeys_intentions() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let (first, count) = (number("SEED").unwrap_or(0), number("SEEDS").unwrap_or(seeds::selected(2, 50).end));
    for seed in first..first + count {
        let report = sim::agents::mesh::run(seed);
        assert!(report.broken.is_empty(), "{}\n{:#?}\njust meshes 1 {seed}", report.tail, report.broken);
    }
}

/// The first seed that finds a bug, with what it says.
fn first_to_find(bugs: Bugs) -> (u64, String) {
    let found = (0..40).find_map(|seed| Some((seed, world(seed, bugs).broken.into_iter().next()?)));
    let (seed, what) = found.expect("it is found");
    println!("{seed}: {what}");
    (seed, what)
}

#[test]
fn disks_that_lie_are_found_out() {
    first_to_find(Bugs { lying_disks: true, ..Bugs::default() });
}

#[test]
fn stale_leader_reads_are_found_out() {
    let (_, found) = first_to_find(Bugs { stale_leader_reads: true, ..Bugs::default() });
    assert!(found.starts_with("linear: ") || found.starts_with("index: "), "{found}");
}

#[test]
fn lost_wake_ups_are_found_out() {
    let (_, found) = first_to_find(Bugs { late_subscriptions: true, ..Bugs::default() });
    assert!(found.starts_with("wake: "), "{found}");
}
