//! The client agents of a site join through the hub.

use sim::seeds::Seeds;
use sim::site_clients::{run_approval, run_missed_rotations, run_replacement, run_strangers};

#[test]
fn a_client_follows_a_replaced_server_but_does_not_enroll_again_after_an_outage() {
    Seeds { ci: 1, all: 20 }.check(run_replacement);
}

#[test]
fn a_client_that_was_off_catches_up_with_the_gossip_key_and_the_ca_of_the_hub() {
    Seeds { ci: 1, all: 10 }.check(run_missed_rotations);
}

#[test]
fn a_pending_client_joins_after_an_outage_of_the_hub_and_is_revoked_when_removed() {
    Seeds { ci: 1, all: 20 }.check(run_approval);
}

#[test]
fn strangers_and_revoked_nodes_stay_out_and_cost_little_traffic() {
    Seeds { ci: 1, all: 10 }.check(run_strangers);
}
