//! CA rotation and revocation, with agents and sites that are offline throughout.

use sim::certificates::absence;
use sim::certificates::revocation::{run_client_revocation, run_server_revocation};
use sim::certificates::rotation::{run_federation_rotation, run_hub_rotation, run_site_rotation};
use sim::seeds::Seeds;

#[test]
fn hub_ca_rotation_causes_no_failed_requests_and_lets_offline_agents_rejoin() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(run_hub_rotation);
}

#[test]
fn a_hub_accepts_the_new_ca_of_a_site_and_rejects_the_former_ca_after_a_rotation() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(run_site_rotation);
}

#[test]
fn federated_datacenters_stay_connected_after_both_rotate_their_cas() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(run_federation_rotation);
}

#[test]
fn a_revoked_client_key_stays_rejected_after_the_node_rejoins_with_a_new_key() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(run_client_revocation);
}

#[test]
fn the_key_of_a_revoked_server_is_rejected_but_offline_agents_can_still_rejoin() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(run_server_revocation);
}

#[test]
fn agents_and_datacenters_work_with_slow_clocks() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(absence::run_slow_clocks);
}

#[test]
fn an_agent_that_missed_a_gossip_key_rotation_rejoins_unless_it_is_revoked() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(absence::run_missed_key_rotation);
}

#[test]
fn an_interrupted_revocation_still_replaces_the_gossip_key() {
    Seeds { ci: 2, all: 20 }.assert_all_pass(absence::run_interrupted_revocation);
}

#[test]
fn an_agent_never_returns_to_a_removed_gossip_key() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(absence::run_majority_with_removed_key);
}

#[test]
fn pruned_nodes_do_not_block_the_removal_of_a_former_ca() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(absence::run_pruned_nodes);
}
