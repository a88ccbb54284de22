//! The client agents of a site join through the hub.

use sim::seeds::Seeds;
use sim::site_clients::{run_approval, run_missed_rotations, run_replacement, run_unauthorized_joins};

#[test]
fn a_client_enrolls_again_after_a_server_replacement_but_not_after_an_outage() {
    Seeds { ci: 1, all: 20 }.check(run_replacement);
}

#[test]
fn a_client_catches_up_after_it_misses_a_gossip_key_rotation_and_a_hub_ca_rotation() {
    Seeds { ci: 1, all: 10 }.check(run_missed_rotations);
}

#[test]
fn a_pending_client_is_approved_after_a_hub_outage_and_is_revoked_when_removed() {
    Seeds { ci: 1, all: 20 }.check(run_approval);
}

#[test]
fn uninvited_and_revoked_nodes_are_rejected_and_cause_little_traffic() {
    Seeds { ci: 1, all: 10 }.check(run_unauthorized_joins);
}
