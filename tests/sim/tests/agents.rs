//! Simulations of one datacenter of complete agents: random faults, upgrades and restores. Some tests inject a bug, to
//! verify that the simulator detects it.

use sim::agents::{
    InjectedBugs, Plan, access, alerts, long_faults, mesh, migration, outages, plugin_reports, plugin_uploads, run,
    snapshot, upgrade, views,
};
use sim::first_sync::{self, ServiceTokenKind};
use sim::seeds::{Seeds, expect_simulation_failure};
use sim::world::Report;

fn simulate_datacenter(seed: u64, bugs: InjectedBugs) -> Report {
    run(seed, Plan { bugs, ..Plan::from_seed(seed) })
}

#[test]
fn invariants_hold_under_random_faults() {
    Seeds { ci: 12, all: 80 }.assert_all_pass(|seed| simulate_datacenter(seed, InjectedBugs::default()));
}

#[test]
fn locks_tokens_and_health_survive_long_faults() {
    Seeds { ci: 27, all: 500 }.assert_all_pass(long_faults::run);
}

#[test]
fn a_leader_whose_clock_stood_still_forwards_no_write_with_a_deleted_token() {
    long_faults::run(153).assert_passed();
}

#[test]
fn one_server_survives_disk_outages() {
    Seeds { ci: 8, all: 500 }.assert_all_pass(|seed| outages::run(seed, 1));
}

#[test]
fn three_servers_survive_disk_outages() {
    Seeds { ci: 8, all: 500 }.assert_all_pass(|seed| outages::run(seed, 3));
}

#[test]
fn a_server_with_a_full_disk_answers_a_stale_read_that_a_restarted_leader_cannot() {
    outages::run(166, 3).assert_passed();
}

#[test]
fn a_stale_query_returns_from_a_dead_leader_once_the_local_disk_has_recovered() {
    outages::run(148, 3).assert_passed();
}

#[test]
fn a_server_with_a_faulty_disk_repeats_a_read_after_the_leader_fails() {
    Seeds { ci: 3, all: 50 }.assert_all_pass(outages::run_leader_loss);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 2, all: 4 }.assert_repeatable(|seed| simulate_datacenter(seed, InjectedBugs::default()));
}

#[test]
fn new_features_stay_disabled_until_the_last_server_is_upgraded() {
    Seeds { ci: 2, all: 5 }.assert_all_pass(upgrade::run);
}

#[test]
fn killing_the_leader_during_acl_bootstrap_leaves_exactly_one_token() {
    Seeds { ci: 4, all: 10 }.assert_all_pass(access::simulate_acl_bootstrap);
}

#[test]
fn anti_entropy_waits_until_the_initial_management_token_exists() {
    Seeds { ci: 4, all: 40 }.assert_all_pass(|seed| first_sync::run(seed, ServiceTokenKind::InitialManagement));
}

#[test]
fn the_simulator_detects_when_acls_reject_the_first_anti_entropy_sync() {
    assert_eq!(first_sync::run(0, ServiceTokenKind::Unknown).broken, ["sync: ACLs rejected the registration"]);
}

#[test]
fn a_snapshot_restore_is_atomic() {
    Seeds { ci: 2, all: 5 }.assert_all_pass(snapshot::simulate_snapshot_restore);
}

#[test]
fn each_new_leader_receives_the_plugin_status_reports() {
    Seeds { ci: 2, all: 10 }.assert_all_pass(plugin_reports::run);
}

#[test]
fn a_new_server_gets_the_tokens_only_with_a_credential() {
    Seeds { ci: 2, all: 20 }.assert_all_pass(access::simulate_server_admission);
}

#[test]
fn alerts_arrive_in_order_through_outages_and_leader_changes() {
    Seeds { ci: 2, all: 20 }.assert_all_pass(alerts::run);
}

#[test]
fn queries_served_from_cached_views_match_direct_reads() {
    Seeds { ci: 6, all: 500 }.assert_all_pass(views::run);
}

#[test]
fn mesh_traffic_survives_server_outages_and_obeys_intentions() {
    Seeds { ci: 2, all: 50 }.assert_all_pass(|seed| mesh::run(seed, None));
}

#[test]
fn the_simulator_detects_an_unresponsive_proxy() {
    let failure = mesh::run(0, Some(mesh::InjectedBug::FrozenProxy)).broken.concat();
    assert!(failure.contains("gets None instead of a rejection"), "{failure}");
}

#[test]
fn the_simulator_detects_when_a_denied_request_reaches_its_service() {
    let failure = mesh::run(0, Some(mesh::InjectedBug::ProxyBypass)).broken.concat();
    assert!(failure.contains("received the request of a denied caller"), "{failure}");
}

#[test]
fn the_simulator_detects_when_a_write_is_acknowledged_before_it_is_flushed() {
    expect_simulation_failure(0, |seed| {
        simulate_datacenter(seed, InjectedBugs { lying_disks: true, ..InjectedBugs::default() })
    });
}

#[test]
fn the_simulator_detects_stale_reads_from_a_former_leader() {
    let found = expect_simulation_failure(0, |seed| {
        simulate_datacenter(seed, InjectedBugs { stale_leader_reads: true, ..InjectedBugs::default() })
    });
    assert!(found.starts_with("linear: ") || found.starts_with("index: "), "{found}");
}

#[test]
fn the_simulator_detects_when_a_blocking_query_misses_a_change() {
    let found = expect_simulation_failure(0, |seed| {
        simulate_datacenter(seed, InjectedBugs { late_subscriptions: true, ..InjectedBugs::default() })
    });
    assert!(found.starts_with("wake: "), "{found}");
}

#[test]
fn abandoned_plugin_uploads_are_discarded_when_memory_is_short() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(plugin_uploads::run);
}

#[test]
fn no_reader_sees_a_partial_import_from_consul() {
    Seeds { ci: 2, all: 50 }.assert_all_pass(migration::run);
}

#[test]
fn a_former_consul_client_waits_for_the_import_without_stopping_new_servers() {
    Seeds { ci: 2, all: 50 }.assert_all_pass(migration::run_with_new_servers);
}
