//! Simulations of a federation that loses servers, datacenters and network paths.

use std::time::Duration;

use sim::datacenter_loss::{Connectivity, Fault, Plan, idle_traffic, run, scenarios};
use sim::seeds::Seeds;

fn assert_survives(sizes: [u8; 3], connectivity: Connectivity, fault: Fault, seconds: u64) {
    sim::log::init_logging();
    let faults = vec![(fault, Duration::from_secs(seconds))];
    run(0, Plan { sizes: sizes.into(), connectivity, is_join_configured: false, faults }).assert_passed();
}

#[test]
fn invariants_hold_under_random_faults() {
    Seeds { ci: 6, all: 300 }.assert_all_pass(|seed| run(seed, Plan::from_seed(seed)));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 1, all: 20 }.assert_repeatable(|seed| run(seed, Plan::from_seed(seed)));
}

#[test]
fn secondaries_reach_each_other_while_the_primary_is_down_for_longer_than_an_hour() {
    assert_survives([1, 1, 1], Connectivity::NatFrom(2), Fault::PowerCut(0), 4_000);
}

#[test]
fn restarted_secondaries_behind_nat_find_the_new_servers_of_the_primary() {
    assert_survives([3, 1, 1], Connectivity::NatFrom(1), Fault::Replacement(0), 60);
}

#[test]
fn a_primary_that_has_replaced_its_server_while_offline_finds_the_secondaries() {
    assert_survives([1, 1, 1], Connectivity::Full, Fault::OfflineReplacement(0), 60);
}

#[test]
fn requests_and_replication_avoid_a_remote_server_without_a_leader() {
    let faults = vec![(Fault::ServerWithoutLeader(0), Duration::from_secs(40)); 4];
    run(0, Plan { sizes: vec![3, 1, 1], faults, ..Plan::from_seed(0) }).assert_passed();
}

#[test]
fn the_idle_traffic_of_a_secondary_does_not_grow_with_pairs_of_servers() {
    for (servers, megabytes_per_month_max) in [(1, 50), (3, 150)] {
        let megabytes = idle_traffic(servers, Duration::from_secs(1_200)).unwrap() * 3 * 24 * 30 / 1_000_000;
        assert!(megabytes <= megabytes_per_month_max, "{servers} servers: {megabytes} MB");
    }
}

#[test]
fn an_idle_pair_sends_frequent_keepalives_only_through_nat_and_fails_over_at_once() {
    scenarios::idle_pair(Connectivity::Full, 1, 1, 1..5).assert_passed();
    scenarios::idle_pair(Connectivity::NatFrom(2), 1, 1, 10..20).assert_passed();
}

#[test]
fn two_idle_datacenters_of_three_servers_keep_two_connections() {
    scenarios::idle_pair(Connectivity::Full, 3, 2, 1..15).assert_passed();
}

#[test]
fn an_http_query_waits_for_its_last_failover_datacenter() {
    scenarios::failover_query_in_short_outage().assert_passed();
}

#[test]
fn a_datacenter_behind_nat_reconnects_soon_after_a_short_or_long_outage() {
    for (outage, limit) in [(100, 5), (1_500, 32)] {
        scenarios::reconnection(Duration::from_secs(outage), Duration::from_secs(limit)).assert_passed();
    }
}

#[test]
fn rollouts_reach_datacenters_and_sites_through_lost_leaders_a_partition_and_a_new_primary() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(|seed| sim::datacenter_loss::rollouts::run(seed, 5));
}

mod variations {
    use super::*;

    #[test]
    fn rollouts_reach_30_datacenters_through_the_same_faults() {
        Seeds { ci: 1, all: 10 }.assert_all_pass(|seed| sim::datacenter_loss::rollouts::run(seed, 30));
    }
}

#[test]
fn a_revision_adds_at_most_a_tenth_to_the_traffic_of_an_idle_federation() {
    let time = std::time::Duration::from_secs(1_800);
    let without = sim::datacenter_loss::idle_traffic(1, time).unwrap();
    let with = sim::datacenter_loss::rollouts::idle_traffic_with_revision(1, time).unwrap();
    assert!(with <= without + without / 10, "{with} bytes instead of {without}");
}
