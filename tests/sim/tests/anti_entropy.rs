//! Tests that anti-entropy brings the catalog up to date after outages of agents and servers.

use sim::anti_entropy::{InjectedBug, run};
use sim::seeds::{Seeds, expect_simulation_failure};

#[test]
fn the_catalog_equals_the_local_state_shortly_after_an_agent_reaches_a_leader() {
    Seeds { ci: 4, all: 200 }.assert_all_pass(|seed| run(seed, None));
}

#[test]
fn the_simulator_detects_when_a_removed_service_stays_in_the_catalog() {
    let failure = expect_simulation_failure(0, |seed| run(seed, Some(InjectedBug::HiddenServices)));
    assert!(failure.starts_with("convergence: "), "{failure}");
}
