//! How sites, federated datacenters and peers find a working address and transport.

#![expect(clippy::disallowed_types, reason = "processes run in real time")]

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{get, request};
use real::pool::poll_until;
use serde_json::json;

const WAN_PORT: u16 = 8302;

/// The idle timeout of a peer connection, minus a margin. The margin allows for the time between the connection's last
/// packet and the moment when the test kills the peer.
const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(25);

/// How long a read request waits on one connection to a peer before the agent tries the next connection.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// This bit of a QUIC packet's first byte is set only in handshake packets.
const LONG_HEADER_BIT: u8 = 0x80;

fn start_datacenter(address: Ipv4Addr, name: &str, more: &[&str]) -> Agent {
    let mut agent = Agent::start_at(address, Binary::Lictor, &[&["-dev", "-datacenter", name], more].concat());
    agent.wait_for_leadership();
    agent
}

/// Runs a command that must succeed, and returns the first line of its output.
fn run_cli_ok(agent: &Agent, words: &[&str]) -> String {
    let (succeeded, output) = agent.run_cli(words);
    assert!(succeeded, "{words:?}: {output}");
    output.lines().next().unwrap_or_default().to_owned()
}

fn wait_until_reachable(from: &Agent, datacenter: &str) {
    poll_until(AGENT_TIMEOUT, datacenter, || {
        (request(from.address, "GET", &format!("/v1/catalog/nodes?dc={datacenter}"), b"").status == 200).then_some(())
    });
}

/// Starts the datacenter `hub` behind a simulated firewall. The firewall forwards all TCP traffic, but forwards a UDP
/// packet only if its first byte satisfies `passes`. UDP forwarding works for only one client. Returns the agent and
/// its public address.
fn start_hub_behind_firewall(passes: fn(u8) -> bool) -> (Agent, SocketAddr) {
    let host = unique_address();
    let public = SocketAddr::from((unique_address(), WAN_PORT));
    let server = SocketAddr::from((host, WAN_PORT));
    let udp = UdpSocket::bind(public).expect("the address is the test's own");
    thread::spawn(move || {
        let mut packet = [0; 2048];
        let mut client = None;
        while let Ok((size, from)) = udp.recv_from(&mut packet) {
            let client = *client.get_or_insert(from);
            if passes(packet[0]) {
                // A failed send counts as a lost packet.
                let _ = udp.send_to(&packet[..size], if from == server { client } else { server });
            }
        }
    });
    let tcp = TcpListener::bind(public).expect("the address is the test's own");
    thread::spawn(move || {
        for client in tcp.incoming().flatten() {
            let Ok(upstream) = TcpStream::connect(server) else { continue };
            for ends in [[&client, &upstream], [&upstream, &client]] {
                let [mut from, mut to] = ends.map(|end| end.try_clone().expect("a free descriptor"));
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    (start_datacenter(host, "hub", &[&format!("-advertise-wan={}", public.ip())]), public)
}

fn is_handshake_packet(first_byte: u8) -> bool {
    first_byte & LONG_HEADER_BIT != 0
}

/// Joins a new datacenter to `hub` with an invitation of this kind, and waits until requests work in both directions.
fn start_and_join_datacenter(hub: &Agent, kind: &str) -> Agent {
    let shop = start_datacenter(unique_address(), "shop", &["-retry-join-wan", &run_cli_ok(hub, &["invite", kind])]);
    wait_until_reachable(hub, "shop");
    wait_until_reachable(&shop, "hub");
    shop
}

/// Exports the service `web` with this address to the peer `peer`.
fn export_web(agent: &Agent, address: &str, peer: &str) {
    let service = json!({"Name": "web", "Address": address, "Port": 80});
    let export = json!({"Kind": "exported-services", "Services": [{"Name": "web", "Consumers": [{"Peer": peer}]}]});
    for (path, body) in [("/v1/agent/service/register", service), ("/v1/config", export)] {
        assert_eq!(request(agent.address, "PUT", path, body.to_string().as_bytes()).status, 200, "{path}");
    }
}

fn establish_peering(hub: &Agent, shop: &Agent, token_flags: &[&str]) {
    let token = run_cli_ok(hub, &[&["peering", "generate-token", "-name=shop"], token_flags].concat());
    run_cli_ok(shop, &["peering", "establish", "-name=hub", "-peering-token", &token]);
}

/// Asserts that the first query for the service `web` of `peer` returns this address.
fn assert_web_address(agent: &Agent, peer: &str, address: &str) {
    assert_eq!(get(agent.address, &format!("/v1/catalog/service/web?peer={peer}"))[0]["ServiceAddress"], address);
}

#[test]
fn a_site_connects_over_tcp_if_a_firewall_drops_quic_after_the_handshake() {
    let (hub, _) = start_hub_behind_firewall(is_handshake_packet);
    let _shop = start_and_join_datacenter(&hub, "-site");
    assert_eq!(get(hub.address, "/v1/site/shop")["Transport"], "tcp");
}

#[test]
fn a_datacenter_federates_over_tcp_if_a_firewall_drops_quic_after_the_handshake() {
    start_and_join_datacenter(&start_hub_behind_firewall(is_handshake_packet).0, "-wan");
}

#[test]
fn a_datacenter_federates_over_tcp_if_udp_is_blocked() {
    start_and_join_datacenter(&start_hub_behind_firewall(|_| false).0, "-wan");
}

#[test]
fn peering_uses_tcp_if_a_firewall_drops_quic_after_the_handshake() {
    let (hub, public) = start_hub_behind_firewall(is_handshake_packet);
    let shop = start_datacenter(unique_address(), "shop", &[]);
    export_web(&hub, "192.0.2.1", "shop");
    establish_peering(&hub, &shop, &[&format!("-server-external-addresses={public}")]);
    assert_web_address(&shop, "hub", "192.0.2.1");
}

#[test]
fn queries_to_a_rebuilt_peer_succeed_once_the_peering_is_reestablished() {
    let address = unique_address();
    let shop = start_datacenter(unique_address(), "shop", &[]);
    for web in ["192.0.2.1", "192.0.2.2", "192.0.2.3"] {
        let hub = start_datacenter(address, "hub", &[]);
        export_web(&hub, web, "shop");
        establish_peering(&hub, &shop, &[]);
        assert_web_address(&shop, "hub", web);
        hub.kill();
    }
}

/// Saves a snapshot of the agent of `datacenter`, replaces the agent with one that has no data, and restores the
/// snapshot on the new agent.
fn rebuild_agent_from_snapshot(agent: Agent, datacenter: &str) -> Agent {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let address = agent.address;
    let snapshot = folder.path().join("backup.snap").display().to_string();
    run_cli_ok(&agent, &["snapshot", "save", &snapshot]);
    agent.kill();
    let restored = start_datacenter(address, datacenter, &[]);
    run_cli_ok(&restored, &["snapshot", "restore", &snapshot]);
    restored
}

/// Asserts that `agent` reaches `peer` again soon after one of them was killed and restored.
///
/// The connection from before the kill is dead, but can stay open until its idle timeout. A query must succeed before
/// then. That query must also take less than `ATTEMPT_TIMEOUT`, because a slower one may have been sent over the dead
/// connection first.
fn assert_peer_answers_before_the_idle_timeout(agent: &Agent, peer: &str, killed: Instant) {
    poll_until(AGENT_TIMEOUT, "prompt answer", || {
        // Query a new service name each time, to avoid a cached response.
        let sent = Instant::now();
        let name = killed.elapsed().as_nanos();
        let path = format!("/v1/catalog/service/web-{name}?peer={peer}");
        (request(agent.address, "GET", &path, b"").status == 200 && sent.elapsed() < ATTEMPT_TIMEOUT).then_some(())
    });
    assert!(killed.elapsed() < PEER_IDLE_TIMEOUT, "{:?}", killed.elapsed());
}

#[test]
fn peering_recovers_quickly_after_the_accepting_side_is_restored() {
    let [hub, shop] = ["hub", "shop"].map(|name| start_datacenter(unique_address(), name, &[]));
    establish_peering(&hub, &shop, &[]);
    let killed = Instant::now();
    let _hub = rebuild_agent_from_snapshot(hub, "hub");
    assert_peer_answers_before_the_idle_timeout(&shop, "hub", killed);
}

#[test]
fn peering_recovers_quickly_after_the_dialing_side_is_restored() {
    let [hub, mut shop] = ["hub", "shop"].map(|name| start_datacenter(unique_address(), name, &[]));
    establish_peering(&hub, &shop, &[]);
    // After each restore, `hub` has two connections to `shop`: the dead one and the new one. It must choose the new
    // one. It could do so by luck, if the new one happens to have the lower round-trip time. Repeat the test to rule
    // that out.
    for _ in 0..5 {
        let killed = Instant::now();
        shop = rebuild_agent_from_snapshot(shop, "shop");
        // The restored `shop` opens a new connection to `hub`. Let `shop` send the first query: the response proves
        // that both agents have that connection. Then query in the other direction.
        assert_peer_answers_before_the_idle_timeout(&shop, "hub", killed);
        assert_peer_answers_before_the_idle_timeout(&hub, "shop", killed);
    }
}

#[test]
fn generating_a_peering_token_opens_the_wan_tcp_port_of_a_site() {
    let hub = start_datacenter(unique_address(), "hub", &[]);
    let shop = start_and_join_datacenter(&hub, "-site");
    let accepts_tcp = || TcpStream::connect((shop.address, WAN_PORT)).is_ok();
    assert!(!accepts_tcp());
    run_cli_ok(&shop, &["peering", "generate-token", "-name=neighbor"]);
    poll_until(AGENT_TIMEOUT, "open TCP port", || accepts_tcp().then_some(()));
}

#[test]
fn datacenters_federate_over_quic_if_another_program_has_the_tcp_port() {
    let address = unique_address();
    let _other_program = TcpListener::bind((address, WAN_PORT)).expect("the address is the test's own");
    let mut hub = start_datacenter(address, "hub", &[]);
    let _shop = start_and_join_datacenter(&hub, "-wan");
    hub.wait_for_line("could not listen for WAN connections on this TCP port");
}

#[test]
fn a_peer_is_disconnected_when_another_cluster_takes_its_place() {
    let [hub, mut old, new] = ["hub", "old", "new"].map(|name| start_datacenter(unique_address(), name, &[]));
    export_web(&old, "192.0.2.1", "hub");
    export_web(&new, "192.0.2.2", "hub");
    establish_peering(&hub, &old, &[]);
    establish_peering(&hub, &new, &[]);
    old.wait_for_line("the peering was established again with a new peering token");
    poll_until(AGENT_TIMEOUT, "the new cluster's service", || {
        let response = request(hub.address, "GET", "/v1/catalog/service/web?peer=shop", b"").text();
        assert!(!response.contains("192.0.2.1"), "{response}");
        response.contains("192.0.2.2").then_some(())
    });
}

#[test]
fn a_restarted_site_remembers_hub_servers_that_were_added_after_its_invitation() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let start = |node: &str, address, more: &[&str]| {
        Agent::start_member(folder.path(), node, address, &[], &[&["-server"], more].concat())
    };
    let mut first = start("h1", unique_address(), &["-bootstrap", "-datacenter=hub"]);
    first.wait_for_leadership();
    let address = unique_address();
    let invitation = run_cli_ok(&first, &["invite", "-site"]);
    let start_shop = || start("shop", address, &["-bootstrap", "-datacenter=shop", "-retry-join-wan", &invitation]);
    let mut shop = start_shop();
    shop.wait_for_line("site connection established");

    let others = ["h2", "h3"].map(|node| {
        start(node, unique_address(), &["-datacenter=hub", "-retry-join", &run_cli_ok(&first, &["invite", "-server"])])
    });
    shop.wait_for_line("stored the addresses of the hub's servers");
    poll_until(AGENT_TIMEOUT, "three voters", || {
        (first.run_cli(&["operator", "raft", "list-peers"]).1.matches("true").count() == 3).then_some(())
    });
    shop.kill();
    first.kill();
    let _shop = start_shop();
    wait_until_reachable(&others[0], "shop");
}
