//! Members that others cannot reach, or that come and go.

use real::namespaces::{Host, Network};
use real::pool::{Pool, PoolOptions};

use super::*;

fn doctor_at(host: &Host) -> Value {
    let response = host.connect().and_then(|mut connection| connection.request("GET", "/v1/agent/doctor", b""));
    response.ok().and_then(|response| serde_json::from_slice(&response.body).ok()).unwrap_or_default()
}

/// Starts a server on host 0, or a client agent of that server.
fn start(network: &Network, directory: &tempfile::TempDir, place: usize, more: &[&str]) -> Agent {
    let role = if place == 0 { ["-server", "-bootstrap"] } else { ["-retry-join=10.77.0.1", "-retry-interval=1s"] };
    let own = [format!("-node=n{place}"), format!("-data-dir={}/{place}", directory.path().display())];
    let flags = Vec::from_iter(role.iter().chain(more).map(ToString::to_string).chain(own));
    Agent::start_on_host(network.host(place), &[], &flags)
}

#[test]
fn an_advertised_address_that_no_member_reaches_is_named() {
    let network = Network::with_hosts(2);
    let directory = tempfile::tempdir().unwrap();
    let _server = start(&network, &directory, 0, &[]);
    let client = start(&network, &directory, 1, &["-advertise=10.77.0.99"]);
    expect_problem("addresses", "10.77.0.99:8301, which is not an address of this host", || doctor_at(network.host(1)));

    client.kill();
    let _client = start(&network, &directory, 1, &[]);
    expect_no_problem("gossip", || doctor_at(network.host(0)));
    expect_no_problem("addresses", || doctor_at(network.host(1)));
}

#[test]
fn two_members_with_one_address_are_named() {
    let network = Network::with_hosts(3);
    let directory = tempfile::tempdir().unwrap();
    let _others = [0, 1].map(|place| start(&network, &directory, place, &[]));
    let copy = start(&network, &directory, 2, &["-advertise=10.77.0.2"]);
    expect_problem("addresses", "same address, 10.77.0.2:8301: n1, n2", || doctor_at(network.host(0)));

    copy.kill();
    let _corrected = start(&network, &directory, 2, &[]);
    expect_no_problem("addresses", || doctor_at(network.host(0)));
}

#[test]
fn a_flapping_member_is_named_until_it_leaves() {
    let mut pool = Pool::start(&PoolOptions { servers: 1, clients: 1, ..PoolOptions::default() });
    for _ in 0..3 {
        assert_eq!(find_problem(&doctor_at(pool.host(0)), "flapping"), None);
        pool.kill(1);
        poll_until(TIMEOUT, "failure", || (pool.status_of(1, 0) == Some("failed")).then_some(()));
        pool.start_agent(1);
        poll_until(TIMEOUT, "return", || (pool.status_of(1, 0) == Some("alive")).then_some(()));
    }
    expect_problem("flapping", "flapping between alive and failed: c1", || doctor_at(pool.host(0)));

    poll_until(TIMEOUT, "leave", || pool.request(1, "PUT", "/v1/agent/leave", b"").ok());
    expect_no_problem("flapping", || doctor_at(pool.host(0)));
}

#[test]
fn a_rejected_agent_says_why_it_cannot_join() {
    let network = Network::with_hosts(2);
    let directory = tempfile::tempdir().unwrap();
    let id = "-node-id=7a1f0c52-3b6d-4e8a-9c01-5d2e3f4a6b7c";
    let _server = start(&network, &directory, 0, &[id]);
    for (flag, cause) in [
        (id, "another member has its node ID"),
        ("-node=n0", "another member has its node name"),
        ("-encrypt=q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA=", "its gossip key differs"),
        ("-datacenter=dc2", "belongs to another datacenter"),
    ] {
        let data = tempfile::tempdir().unwrap();
        let flags = ["-retry-join=10.77.0.1", "-retry-interval=1s", flag].map(str::to_owned);
        let flags = [&flags[..], &[format!("-data-dir={}", data.path().display())]].concat();
        let client = Agent::start_on_host(network.host(1), &[], &flags);
        expect_problem("quorum", cause, || doctor_at(network.host(1)));
        client.kill();
    }
    let _corrected = start(&network, &directory, 1, &[]);
    expect_no_problem("quorum", || doctor_at(network.host(1)));
}

#[test]
fn an_agent_that_keeps_joining_with_another_gossip_key_is_named() {
    let network = Network::with_hosts(2);
    let directory = tempfile::tempdir().unwrap();
    let _server = start(&network, &directory, 0, &["-encrypt=q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA="]);
    let _client = start(&network, &directory, 1, &["-encrypt=AAAAEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA="]);
    expect_problem("addresses", "10.77.0.2 is rejected, because it has another gossip key", || {
        doctor_at(network.host(0))
    });
}
