//! Progress within the operating range of federated datacenters, peers and sites.

use sim::datacenter_loss::slow_wan;
use sim::fleet::slow_uplink;
use sim::seeds::Seeds;

#[test]
fn datacenters_join_read_write_and_replicate() {
    Seeds { ci: 2, all: 40 }.assert_all_pass(slow_wan::run_federation);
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
}

#[test]
fn a_gateway_responds_when_its_site_has_lost_power() {
    Seeds { ci: 2, all: 10 }.assert_all_pass(slow_uplink::run_gateway_to_dead_site);
}

#[test]
fn lookups_succeed_behind_a_download() {
    Seeds { ci: 2, all: 20 }.assert_all_pass(slow_wan::run_lookups_behind_download);
}
