//! The client agents of a site join through the hub.

use sim::seeds::Seeds;
use sim::site_clients::{
    run_client_approval, run_client_offline_during_rotations, run_server_replacement, run_unauthorized_joins,
};

#[test]
fn a_client_enrolls_again_after_a_server_replacement_but_not_after_an_outage() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(run_server_replacement);
}

#[test]
fn a_client_catches_up_after_it_misses_a_gossip_key_rotation_and_a_hub_ca_rotation() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(run_client_offline_during_rotations);
}

#[test]
fn a_client_that_awaits_approval_during_a_hub_outage_can_join_afterward() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(run_client_approval);
}

#[test]
fn uninvited_and_revoked_nodes_are_rejected_and_cause_little_traffic() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(run_unauthorized_joins);
}
