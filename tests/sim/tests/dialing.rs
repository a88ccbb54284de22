//! How a site finds a hub server, a transport and a keepalive interval that work.

use std::time::Duration;

use sim::fleet::dialing::{run_hub_growth, run_hub_server_failure, run_hub_server_isolation, run_quic_firewall};
use sim::fleet::keep_alive::{run_power_cut_during_probe, run_short_nat_timeouts};
use sim::seeds::Seeds;

#[test]
fn sites_move_to_hub_servers_that_joined_while_they_were_connected() {
    Seeds { ci: 1, all: 20 }.check(run_hub_growth);
}

#[test]
fn a_site_keeps_its_connection_in_a_short_outage_and_leaves_a_dead_hub_server_within_45_seconds() {
    Seeds { ci: 2, all: 20 }.check(run_hub_server_failure);
}

#[test]
fn sites_leave_an_isolated_hub_server_that_shares_a_name_with_the_others() {
    Seeds { ci: 1, all: 20 }.check(run_hub_server_isolation);
}

#[test]
fn a_site_uses_tcp_if_a_firewall_passes_only_quic_handshakes() {
    Seeds { ci: 1, all: 20 }.check(|seed| run_quic_firewall(seed, Duration::ZERO));
}

#[test]
fn a_site_uses_tcp_if_a_firewall_cuts_each_quic_connection_after_a_few_seconds() {
    Seeds { ci: 1, all: 20 }.check(|seed| run_quic_firewall(seed, Duration::from_secs(5)));
}

#[test]
fn idle_sites_stay_cheap_and_reachable_behind_nats_with_short_timeouts() {
    Seeds { ci: 1, all: 10 }.check(run_short_nat_timeouts);
}

#[test]
fn a_pending_probe_does_not_keep_a_dead_site_online() {
    Seeds { ci: 1, all: 10 }.check(run_power_cut_during_probe);
}
