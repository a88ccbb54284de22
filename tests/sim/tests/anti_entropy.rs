//! The catalog after outages of agents and servers.

use sim::anti_entropy::{Bug, run};
use sim::seeds::{Seeds, first_failure};

#[test]
fn the_catalog_equals_the_local_state_shortly_after_an_agent_reaches_a_leader() {
    Seeds { ci: 4, all: 200 }.check(|seed| run(seed, None));
}

#[test]
fn the_simulator_detects_when_a_removed_service_stays_in_the_catalog() {
    let failure = first_failure(0, |seed| run(seed, Some(Bug::HiddenServices)));
    assert!(failure.starts_with("convergence: "), "{failure}");
}
