//! Progress within the operating range of federated datacenters, peers and sites.

use sim::datacenter_loss::slow_wan;
use sim::fleet::{slow_mesh, slow_uplink};
use sim::seeds::Seeds;

#[test]
fn datacenters_join_read_write_and_replicate() {
    Seeds { ci: 2, all: 40 }.assert_all_pass(slow_wan::run_federation);
    // With this seed, the largest value is still in the send buffer of a connection that has become surplus.
    slow_wan::run_federation(24).assert_passed();
}

#[test]
fn peers_connect_and_resolve_services() {
    Seeds { ci: 1, all: 40 }.assert_all_pass(slow_wan::run_peering);
}

#[test]
fn a_site_joins_and_gets_a_plugin_and_a_release() {
    Seeds { ci: 2, all: 40 }.assert_all_pass(slow_uplink::run);
}

#[test]
fn client_dns_follows_changes_in_a_distant_datacenter() {
    Seeds { ci: 2, all: 10 }.assert_all_pass(slow_wan::run_client_dns);
}

#[test]
fn a_short_outage_opens_no_connection_and_fails_no_read() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(slow_wan::run_short_outages);
    // With this seed, some reads lose five paths in a row.
    slow_wan::run_short_outages(5).assert_passed();
}

#[test]
fn a_gateway_responds_when_its_site_has_lost_power() {
    Seeds { ci: 2, all: 10 }.assert_all_pass(slow_uplink::run_gateway_to_dead_site);
}

#[test]
fn lookups_succeed_behind_a_download() {
    Seeds { ci: 2, all: 20 }.assert_all_pass(slow_wan::run_lookups_behind_download);
    // With this seed, the relay has two connections to the remote server, and a sibling's download delays both.
    slow_wan::run_lookups_behind_download(18).assert_passed();
}

#[test]
fn mesh_connections_survive_an_outage() {
    Seeds { ci: 2, all: 10 }.assert_all_pass(slow_mesh::run_outage);
}

#[test]
fn a_received_mesh_request_fails_when_its_site_loses_power() {
    Seeds { ci: 2, all: 10 }.assert_all_pass(slow_mesh::run_power_cut);
}

#[test]
fn a_received_mesh_request_fails_when_its_datacenter_loses_power() {
    Seeds { ci: 2, all: 10 }.assert_all_pass(slow_wan::run_mesh_request_to_dead_datacenter);
}

#[test]
fn mesh_traffic_crosses_a_slow_link() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(slow_mesh::run_slow_link);
}

#[test]
fn the_largest_value_reaches_a_site_over_tcp() {
    // With seed 33, the write takes almost 5 minutes.
    Seeds { ci: 1, all: 10 }.assert_all_pass(|seed| slow_uplink::run_largest_value_over_tcp(33 + seed));
}

#[test]
fn a_client_agent_contacts_a_distant_hub() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(slow_uplink::run_hub_contact_of_client);
}

#[test]
fn a_distant_client_agent_sends_its_diagnostics() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(slow_uplink::run_diagnostics_of_slow_client);
}

#[test]
fn peering_outlasts_an_unanswered_connection_attempt() {
    Seeds { ci: 1, all: 5 }.assert_all_pass(slow_wan::run_peering_after_lost_packets);
}

#[test]
fn a_seed_repeats_on_a_narrow_link() {
    // With signatures of varying length, this seed has two equally likely traces.
    Seeds { ci: 8, all: 20 }.assert_repeatable(|_| slow_wan::run_peering(44));
}
