//! CA rotation and revocation, with agents and sites that are offline throughout.

use sim::certificates::revocation::{run_client_revocation, run_server_revocation};
use sim::certificates::rotation::{run_federation_rotation, run_hub_rotation, run_site_rotation};
use sim::seeds::Seeds;

#[test]
fn a_hub_rotates_its_ca_without_a_failed_request_and_absent_agents_return() {
    Seeds { ci: 1, all: 20 }.check(run_hub_rotation);
}

#[test]
fn a_hub_follows_the_rotations_of_a_site_and_rejects_its_former_ca() {
    Seeds { ci: 1, all: 20 }.check(run_site_rotation);
}

#[test]
fn federated_datacenters_follow_each_others_rotations() {
    Seeds { ci: 1, all: 20 }.check(run_federation_rotation);
}

#[test]
fn a_revoked_client_is_rejected_at_once_and_after_its_name_is_invited_again() {
    Seeds { ci: 1, all: 20 }.check(run_client_revocation);
}

#[test]
fn the_key_of_a_revoked_server_is_rejected_while_absent_agents_return() {
    Seeds { ci: 1, all: 20 }.check(run_server_revocation);
}
