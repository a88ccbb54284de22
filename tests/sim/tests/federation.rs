//! Three federated datacenters and a peer: seeded faults, fixed scenarios and planted bugs.

use std::time::Duration;

use sim::federation::Datacenter::Hub;
use sim::federation::{Bug, Fault, Plan, SECONDS_PER_DAY, Scope, run};
use sim::seeds::{Seeds, first_failure};

const MINUTE: Duration = Duration::from_secs(60);

/// Injects one fault, with the default certificate lifetime, and asserts that the federation recovers.
fn assert_recovers_from(fault: Fault) {
    sim::log::init_logging();
    run(0, Plan { faults: vec![fault], ..Plan::of(0) }).assert_passed();
}

/// Asserts that the check named `check` detects the planted bug under the seeded faults.
fn assert_bug_is_detected(bug: Bug, likely_seed: u64, check: &str) {
    let failure = first_failure(likely_seed, |seed| run(seed, Plan { bug: Some(bug), ..Plan::of(seed) }));
    assert!(failure.starts_with(check), "{failure}");
}

#[test]
fn seeded_faults() {
    Seeds { ci: 6, all: 300 }.check(|seed| run(seed, Plan::of(seed)));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 1, all: 20 }.check_repeatable(|seed| run(seed, Plan::of(seed)));
}

#[test]
fn certificates_from_1970_are_replaced() {
    assert_recovers_from(Fault::BootIn1970(Scope::Datacenter(Hub), MINUTE));
}

#[test]
fn certificates_from_the_future_are_replaced() {
    assert_recovers_from(Fault::ClockStep(Scope::All, 30 * SECONDS_PER_DAY, MINUTE));
}

#[test]
fn expired_certificates_are_replaced() {
    assert_recovers_from(Fault::LongOutage);
}

#[test]
fn replication_status_recovers_without_a_new_write() {
    assert_recovers_from(Fault::Partition(Scope::All, MINUTE));
}

#[test]
fn replicas_discard_their_replication_index_after_the_hub_is_rebuilt() {
    assert_recovers_from(Fault::RebuildOffline(Hub));
}

#[test]
fn the_simulator_detects_when_a_wan_connection_is_never_reopened() {
    assert_bug_is_detected(Bug::NoReconnect, 1, "federation: ");
}

#[test]
fn the_simulator_detects_when_a_stale_certificate_is_presented_after_renewal() {
    assert_bug_is_detected(Bug::StaleCertificate, 7, "renewal: ");
}

#[test]
fn the_simulator_detects_when_a_new_leader_does_not_resume_replication() {
    assert_bug_is_detected(Bug::NoReplicationFailover, 1, "replication: ");
}
