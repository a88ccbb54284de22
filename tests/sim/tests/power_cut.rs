//! The mesh of a site whose nodes all lose power.

use sim::power_cut::{Bug, run};
use sim::seeds::Seeds;

#[test]
fn the_mesh_works_and_obeys_intentions_after_a_power_cut() {
    Seeds { ci: 4, all: 40 }.check(|seed| run(seed, None));
}

#[test]
fn the_simulator_detects_when_a_power_cut_undoes_a_deny_intention() {
    let failure = run(0, Some(Bug::UnsyncedFiles)).broken.concat();
    assert!(failure.starts_with("denial: "), "{failure}");
}

#[test]
fn the_simulator_detects_when_the_mesh_needs_servers_after_a_power_cut() {
    let failure = run(0, Some(Bug::LostFiles)).broken.concat();
    assert!(failure.starts_with("availability: "), "{failure}");
}
