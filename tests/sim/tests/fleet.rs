//! A hub and its sites: seeded histories, fixed scenarios and injected bugs.

use std::time::Duration;

use sim::fleet::{Episode, Fault, InjectedBug, OperatorChange, Outage, Plan, Site, run};
use sim::seeds::Seeds;

fn assert_plan_passes(plan: Plan) {
    sim::log::init_logging();
    run(0, plan).assert_passed();
}

/// Asserts that the check named `check` detects the injected bug.
fn assert_bug_is_detected(bug: InjectedBug, changes: &[OperatorChange], check: &str) {
    let episodes = changes.iter().map(|change| Episode { change: Some(*change), ..Episode::default() }).collect();
    let failure =
        run(0, Plan { bug: Some(bug), episodes, ends_idle: true, ..Plan::default() }).broken.pop().expect("a failure");
    println!("{failure}");
    assert!(failure.starts_with(check), "{failure}");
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
fn the_hub_throttles_a_request_flood_from_one_site_without_delaying_other_sites() {
    Seeds { ci: 1, all: 5 }.assert_all_pass(sim::fleet::flood::run);
}

#[test]
fn an_isolated_hub_server_stops_serving_a_removed_site() {
    let fault = Some(Fault::Down(Outage::HolderLan, Duration::from_secs(60)));
    let episode = Episode { fault, change: Some(OperatorChange::Remove), ..Episode::default() };
    assert_plan_passes(Plan { hub_is_cluster: true, hub_has_acls: true, episodes: vec![episode], ..Plan::default() });
}

#[test]
fn the_fleet_recovers_when_a_cloned_device_connects_to_another_hub_server() {
    run(79, Plan::from_seed(79)).assert_passed();
}

#[test]
fn a_site_that_is_connected_over_tcp_detects_a_dead_connection() {
    let episodes = vec![Episode { fault: Some(Fault::Rebind), ..Episode::default() }];
    assert_plan_passes(Plan { sites: [Site { blocks_udp: true, ..Site::default() }; 4], episodes, ..Plan::default() });
}

#[test]
fn status_reports_do_not_exceed_the_monthly_traffic_budget_of_a_site() {
    let report = sim::fleet::reports::measure_status_report_traffic(0);
    println!("{}", report.tail.lines().find(|line| line.contains("MB per month")).unwrap_or(&report.tail));
    assert!(report.broken.is_empty(), "{:#?}", report.broken);
}

#[test]
fn status_reporting_survives_failures_of_the_site_and_the_hub() {
    sim::log::init_logging();
    sim::fleet::reports::run_reporting_with_failures(0).assert_passed();
}

#[test]
fn ten_check_measurements_at_the_default_interval_cost_only_a_few_mb_a_month() {
    let report = sim::fleet::values::measure_value_traffic(0);
    println!("{}", report.tail.lines().find(|line| line.contains("MB per month")).unwrap_or(&report.tail));
    assert!(report.broken.is_empty(), "{:#?}", report.broken);
}

#[test]
fn every_hub_server_receives_check_measurements_despite_wrong_clocks_and_failures() {
    sim::log::init_logging();
    sim::fleet::values::run_value_delivery_with_failures(0).assert_passed();
}

#[test]
fn every_sample_reaches_the_receiver_once_with_its_time_or_is_counted() {
    Seeds { ci: 1, all: 30 }.assert_all_pass(sim::fleet::values::ledger::run);
}

#[test]
fn the_simulator_detects_when_a_site_removal_takes_effect_late() {
    assert_bug_is_detected(InjectedBug::LateRemoval, &[OperatorChange::Remove], "revocation: ");
}

#[test]
fn the_simulator_detects_when_a_site_can_write_the_keys_of_another_site() {
    assert_bug_is_detected(InjectedBug::WidePolicy, &[OperatorChange::CloneDisk; 10], "policy: ");
}

#[test]
fn excessive_keepalive_traffic_is_detected() {
    assert_bug_is_detected(InjectedBug::FrequentKeepalives, &[], "traffic: ");
}

#[test]
fn node_tokens_survive_a_power_cut_and_are_replaced_after_deletion() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(sim::fleet::node_tokens::run);
}
