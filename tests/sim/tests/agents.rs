//! One datacenter of complete agents: seeded faults, upgrades, restores and injected bugs.

use sim::agents::{Bugs, Plan, access, alerts, mesh, outages, plugin_reports, run, snapshot, upgrade, views};
use sim::first_sync::{self, ServiceToken};
use sim::seeds::{Seeds, first_failure};
use sim::world::Report;

fn simulate_datacenter(seed: u64, bugs: Bugs) -> Report {
    run(seed, Plan { bugs, ..Plan::of(seed) })
}

#[test]
fn seeded_faults() {
    Seeds { ci: 12, all: 80 }.check(|seed| simulate_datacenter(seed, Bugs::default()));
}

#[test]
fn one_server_survives_disk_outages() {
    Seeds { ci: 8, all: 500 }.check(|seed| outages::run(seed, 1));
}

#[test]
fn three_servers_survive_disk_outages() {
    Seeds { ci: 8, all: 500 }.check(|seed| outages::run(seed, 3));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 2, all: 4 }.check_repeatable(|seed| simulate_datacenter(seed, Bugs::default()));
}

#[test]
fn new_features_stay_disabled_until_the_last_server_is_upgraded() {
    Seeds { ci: 2, all: 5 }.check(upgrade::run);
}

#[test]
fn killing_the_leader_during_acl_bootstrap_leaves_exactly_one_token() {
    Seeds { ci: 4, all: 10 }.check(access::simulate_acl_bootstrap);
}

#[test]
fn the_first_sync_waits_for_the_initial_management_token() {
    Seeds { ci: 4, all: 40 }.check(|seed| first_sync::run(seed, ServiceToken::InitialManagement));
}

#[test]
fn a_rejected_first_sync_is_detected() {
    assert_eq!(first_sync::run(0, ServiceToken::Unknown).broken, ["sync: ACLs rejected the registration"]);
}

#[test]
fn a_snapshot_restore_is_atomic() {
    Seeds { ci: 2, all: 5 }.check(snapshot::simulate_snapshot_restore);
}

#[test]
fn each_new_leader_receives_the_plugin_status_reports() {
    Seeds { ci: 2, all: 10 }.check(plugin_reports::run);
}

#[test]
fn acl_bootstrap_waits_until_the_last_server_is_upgraded() {
    Seeds { ci: 1, all: 3 }.check(access::simulate_acl_upgrade);
}

#[test]
fn alerts_arrive_in_order_through_outages_and_leader_changes() {
    Seeds { ci: 2, all: 20 }.check(alerts::run);
}

#[test]
fn queries_served_from_cached_views_match_direct_reads() {
    Seeds { ci: 6, all: 500 }.check(views::run);
}

#[test]
fn mesh_traffic_survives_server_outages_and_obeys_intentions() {
    Seeds { ci: 2, all: 50 }.check(|seed| mesh::run(seed, None));
}

#[test]
fn an_unresponsive_proxy_is_detected() {
    let failure = mesh::run(0, Some(mesh::Bug::FrozenProxy)).broken.concat();
    assert!(failure.contains("gets None instead of a rejection"), "{failure}");
}

#[test]
fn the_simulator_detects_when_a_denied_request_reaches_its_service() {
    let failure = mesh::run(0, Some(mesh::Bug::ProxyBypass)).broken.concat();
    assert!(failure.contains("received the request of a denied caller"), "{failure}");
}

#[test]
fn the_simulator_detects_when_a_write_is_acknowledged_before_it_is_flushed() {
    first_failure(0, |seed| simulate_datacenter(seed, Bugs { lying_disks: true, ..Bugs::default() }));
}

#[test]
fn stale_leader_reads_are_detected() {
    let found =
        first_failure(0, |seed| simulate_datacenter(seed, Bugs { stale_leader_reads: true, ..Bugs::default() }));
    assert!(found.starts_with("linear: ") || found.starts_with("index: "), "{found}");
}

#[test]
fn lost_wakeups_are_detected() {
    let found =
        first_failure(0, |seed| simulate_datacenter(seed, Bugs { late_subscriptions: true, ..Bugs::default() }));
    assert!(found.starts_with("wake: "), "{found}");
}
