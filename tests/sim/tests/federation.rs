//! Three federated datacenters and a peer: seeded faults, fixed scenarios and planted bugs.
//!
//! The fleet simulation shares this binary, because linking whole agents is slow.

mod fleet;

use std::time::Duration;

use sim::federation::Datacenter::Hub;
use sim::federation::{Bug, DAY, Fault, Plan, Scope, run};
use sim::seeds;

const MINUTE: Duration = Duration::from_secs(60);

fn check(seed: u64) {
    let report = run(seed, Plan::of(seed));
    println!("federation {seed}: digest {:016x}\n{}", report.digest.0, report.tail);
    assert!(report.broken.is_empty(), "{:#?}\nLOG=1 just federations 1 {seed}", report.broken);
}

/// Injects one fault, with the default certificate lifetime.
fn recovers_from(fault: Fault) {
    sim::log::listen();
    let report = run(0, Plan { faults: vec![fault], ..Plan::of(0) });
    assert!(report.broken.is_empty(), "{:#?}\n{}", report.broken, report.tail);
}

/// Requires that the seeded faults expose a bug to the check with this name.
fn finds(bug: Bug, check: &str) {
    let failure = |seed| Some((seed, run(seed, Plan { bug: Some(bug), ..Plan::of(seed) }).broken.pop()?));
    let (seed, failure) = (0..40).find_map(failure).expect("a seed finds the bug");
    println!("{seed}: {failure}");
    assert!(failure.starts_with(check), "{failure}");
}

#[test]
fn even_seeds() {
    seeds::selected(6, 300).step_by(2).for_each(check);
}

#[test]
fn odd_seeds() {
    seeds::selected(6, 300).skip(1).step_by(2).for_each(check);
}

/// Runs the seed in `SEED`, or else seed 300.
#[test]
fn one_federation() {
    sim::log::listen();
    check(std::env::var("SEED").map_or(300, |seed| seed.parse().expect("SEED must be a number")));
}

#[test]
fn certificates_from_1970_are_replaced() {
    recovers_from(Fault::BootIn1970(Scope::Datacenter(Hub), MINUTE));
}

#[test]
fn certificates_from_the_future_are_replaced() {
    recovers_from(Fault::ClockStep(Scope::All, 30 * DAY, MINUTE));
}

#[test]
fn expired_certificates_are_replaced() {
    recovers_from(Fault::LongOutage);
}

#[test]
fn replication_status_recovers_without_a_new_write() {
    recovers_from(Fault::Partition(Scope::All, MINUTE));
}

#[test]
fn replicas_discard_the_index_of_a_lost_cluster() {
    recovers_from(Fault::RebuildOffline(Hub));
}

#[test]
fn a_planted_federation_bug_is_found() {
    finds(Bug::NoReconnect, "federation: ");
}

#[test]
fn a_planted_renewal_bug_is_found() {
    finds(Bug::StaleCertificate, "renewal: ");
}

#[test]
fn a_planted_replication_bug_is_found() {
    finds(Bug::NoReplicationFailover, "replication: ");
}
