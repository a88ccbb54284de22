//! The mesh of a site whose nodes all lose power.

use sim::power_cut::{InjectedBug, run};
use sim::seeds::Seeds;

#[test]
fn the_mesh_works_and_obeys_intentions_after_a_power_cut() {
    Seeds { ci: 4, all: 40 }.assert_all_pass(|seed| run(seed, None));
}

#[test]
fn the_simulator_detects_when_a_power_cut_undoes_a_deny_intention() {
    let failure = run(0, Some(InjectedBug::UnsyncedFiles)).broken.concat();
    assert!(failure.starts_with("denial: "), "{failure}");
}

#[test]
fn the_simulator_detects_when_a_power_cut_erases_saved_mesh_data() {
    let failure = run(0, Some(InjectedBug::LostFiles)).broken.concat();
    assert!(failure.starts_with("availability: "), "{failure}");
}
