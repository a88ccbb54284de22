//! Simulations of three federated datacenters and a peer, with random faults and with fixed scenarios. Some tests
//! inject a bug, to verify that the simulator detects it.

use std::time::Duration;

use sim::federation::Datacenter::Hub;
use sim::federation::{Fault, FaultScope, InjectedBug, Plan, SECONDS_PER_DAY, run};
use sim::seeds::{Seeds, expect_simulation_failure};

const MINUTE: Duration = Duration::from_secs(60);

/// Injects one fault, with the default certificate lifetime, and asserts that the federation recovers.
fn assert_recovers_from(fault: Fault) {
    sim::log::init_logging();
    run(0, Plan { faults: vec![fault], ..Plan::from_seed(0) }).assert_passed();
}

/// Asserts that the check named `check` detects the injected bug under the seeded faults.
fn assert_bug_is_detected(bug: InjectedBug, likely_seed: u64, check: &str) {
    let failure =
        expect_simulation_failure(likely_seed, |seed| run(seed, Plan { bug: Some(bug), ..Plan::from_seed(seed) }));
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
fn certificates_issued_while_the_clock_showed_1970_are_replaced() {
    assert_recovers_from(Fault::BootIn1970(FaultScope::Datacenter(Hub), MINUTE));
}

#[test]
fn certificates_issued_while_the_clock_was_ahead_are_replaced() {
    assert_recovers_from(Fault::ClockStep(FaultScope::All, 30 * SECONDS_PER_DAY, MINUTE));
}

#[test]
fn expired_certificates_are_replaced() {
    assert_recovers_from(Fault::LongOutage);
}

#[test]
fn replicas_report_no_error_or_lag_after_a_partition_ends() {
    assert_recovers_from(Fault::Partition(FaultScope::All, MINUTE));
}

#[test]
fn replication_starts_over_after_the_hub_is_restored_on_new_servers() {
    assert_recovers_from(Fault::RebuildOffline(Hub));
}

#[test]
fn the_simulator_detects_when_a_wan_connection_is_never_reopened() {
    assert_bug_is_detected(InjectedBug::NoReconnect, 1, "federation: ");
}

#[test]
fn the_simulator_detects_when_a_stale_certificate_is_presented_after_renewal() {
    assert_bug_is_detected(InjectedBug::StaleCertificate, 7, "renewal: ");
}

#[test]
fn the_simulator_detects_when_a_new_leader_does_not_resume_replication() {
    assert_bug_is_detected(InjectedBug::NoReplicationFailover, 1, "replication: ");
}
