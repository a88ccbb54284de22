//! How a site finds a working hub server, transport and keepalive interval.

use std::time::Duration;

use sim::fleet::dialing::{
    run_firewall_cutting_quic, run_hub_server_addition, run_hub_server_failure, run_hub_server_isolation,
};
use sim::fleet::keep_alive::{run_power_cut_during_probe, run_short_nat_timeouts};
use sim::seeds::Seeds;

#[test]
fn sites_fail_over_to_hub_servers_that_were_added_after_the_sites_connected() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(run_hub_server_addition);
}

#[test]
fn a_site_keeps_its_connection_in_a_short_outage_but_fails_over_from_a_dead_hub_server_within_45_s() {
    Seeds { ci: 2, all: 20 }.assert_all_pass(run_hub_server_failure);
}

#[test]
fn sites_fail_over_from_an_isolated_hub_server_even_if_all_servers_share_a_dns_name() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(run_hub_server_isolation);
}

#[test]
fn a_site_uses_tcp_if_a_firewall_passes_only_quic_handshakes() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(|seed| run_firewall_cutting_quic(seed, Duration::ZERO));
}

#[test]
fn a_site_uses_tcp_if_a_firewall_cuts_each_quic_connection_after_a_few_seconds() {
    Seeds { ci: 1, all: 20 }.assert_all_pass(|seed| run_firewall_cutting_quic(seed, Duration::from_secs(5)));
}

#[test]
fn idle_sites_stay_reachable_and_use_little_traffic_despite_short_nat_timeouts() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(run_short_nat_timeouts);
}

#[test]
fn the_hub_lists_a_dead_site_as_offline_even_while_a_nat_probe_is_pending() {
    Seeds { ci: 1, all: 10 }.assert_all_pass(run_power_cut_during_probe);
}
