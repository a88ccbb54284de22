//! The client agents of a site join through the hub.

use sim::seeds::Seeds;
use sim::site_clients::{run_approval, run_missed_rotations, run_replacement, run_unauthorized_joins};

#[test]
fn a_client_enrolls_again_after_a_server_replacement_but_not_after_an_outage() {
    Seeds { ci: 1, all: 20 }.check(run_replacement);
}

#[test]
fn a_client_catches_up_after_missing_rotations_of_the_gossip_key_and_the_hub_ca() {
    Seeds { ci: 1, all: 10 }.check(run_missed_rotations);
}

#[test]
fn a_client_that_awaits_approval_joins_after_a_hub_outage_and_is_revoked_when_removed() {
    Seeds { ci: 1, all: 20 }.check(run_approval);
}

#[test]
fn uninvited_and_revoked_nodes_are_rejected_and_cause_little_traffic() {
    Seeds { ci: 1, all: 10 }.check(run_unauthorized_joins);
}
