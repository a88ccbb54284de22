//! Mesh connections may stall or pile up on a WAN connection. They must not block management requests or each other. In
//! these tests, a visitor is a client that opens such a mesh connection.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{get, get_until, request};
use real::pool::poll_until;
use serde_json::{Value, json};

const SERVICE_PORT: u16 = 9000;
const UPSTREAM_PORT: u16 = 9191;

/// Asks the test service for a response of one byte. The other command, `STREAM_COMMAND`, asks for endless data.
const PING_COMMAND: u8 = b'p';
const STREAM_COMMAND: u8 = b'v';

/// The number of stalled client connections. Their stream windows of 256 KiB are enough to fill a connection window of
/// 4 MiB.
const STALLED_CONNECTIONS: usize = 20;

fn start(address: Ipv4Addr, more: &[&str]) -> Agent {
    let arguments = [&["-dev", "-hcl=connect { sidecars = true }"], more].concat();
    let mut agent = Agent::start_at(address, Binary::Lictor, &arguments);
    agent.wait_for_leadership();
    agent
}

/// Runs a command that must succeed, and returns the first line of its output.
fn run(agent: &Agent, words: &[&str]) -> String {
    let (succeeded, output) = agent.run_cli(words);
    assert!(succeeded, "{words:?}: {output}");
    output.lines().next().unwrap_or_default().to_owned()
}

/// Starts a hub and the site `shop`. If `is_tcp` is set, the hub advertises only a TCP port, so the site cannot use
/// UDP.
fn start_hub_and_site(is_tcp: bool, site_arguments: &[&str]) -> (Agent, Agent) {
    let address = unique_address();
    let port = if is_tcp { 8443 } else { 8302 };
    let wan = format!(r#"-hcl=wan {{ addresses = ["{address}:{port}"] extra_tcp_port = 8443 }}"#);
    let hub = start(address, &["-datacenter=hub", &wan]);
    run(&hub, &["site", "policy", "write", "camera", "-service=camera"]);
    let invitation = run(&hub, &["invite", "-site"]);
    let arguments = [&["-datacenter=shop", "-retry-join-wan", &invitation], site_arguments].concat();
    let mut site = start(unique_address(), &arguments);
    site.wait_for_line("site connection established");
    let connected = get_until(hub.address, "/v1/site/shop", |site| site["Transport"].is_string());
    assert_eq!(connected["Transport"], if is_tcp { "tcp" } else { "quic" });
    (hub, site)
}

/// Runs the service `camera` on `server`, and an upstream for that service on `client`. The returned channel receives a
/// message whenever the camera can no longer write to a video stream.
fn start_service(server: &Agent, datacenter: &str, client: &Agent) -> mpsc::Receiver<()> {
    start_service_with_upstream(server, json!({"Datacenter": datacenter}), client)
}

fn start_service_with_upstream(server: &Agent, mut upstream: Value, client: &Agent) -> mpsc::Receiver<()> {
    let listener = TcpListener::bind((server.address, SERVICE_PORT)).expect("the address is the test's own");
    let (stalled_tx, stalled_rx) = mpsc::channel();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let stalled_tx = stalled_tx.clone();
            thread::spawn(move || serve_connection(stream, &stalled_tx));
        }
    });
    let camera = json!({"Name": "camera", "Port": SERVICE_PORT, "Connect": {"SidecarService": {
        "Proxy": {"LocalServiceAddress": server.address}, "Check": {"TTL": "1h", "Status": "passing"},
    }}});
    upstream["DestinationName"] = json!("camera");
    upstream["LocalBindAddress"] = json!(client.address);
    upstream["LocalBindPort"] = json!(UPSTREAM_PORT);
    let viewer =
        json!({"Name": "viewer", "Port": 9001, "Connect": {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}});
    for (agent, mut service) in [(server, camera), (client, viewer)] {
        // Give the service the agent's address. Otherwise the sidecars of all running tests would compete for one port.
        service["Address"] = json!(agent.address);
        let response = request(agent.address, "PUT", "/v1/agent/service/register", service.to_string().as_bytes());
        assert_eq!(response.status, 200, "{}", response.text());
    }
    stalled_rx
}

fn serve_connection(mut stream: TcpStream, stalled_tx: &mpsc::Sender<()>) {
    stream.set_write_timeout(Some(Duration::from_secs(1))).expect("the timeout is not zero");
    let mut wanted = [0];
    while stream.read_exact(&mut wanted).is_ok() && stream.write_all(&wanted).is_ok() {
        if wanted == [STREAM_COMMAND] {
            while stream.write_all(&[0; 1 << 16]).is_ok() {}
            let _ = stalled_tx.send(());
        }
    }
}

/// Connects to the test service through the upstream on `client`, and sends the request byte `wanted`. Returns the
/// connection if the first byte of the response arrives.
fn connect_and_request(client: &Agent, wanted: u8) -> Option<TcpStream> {
    let mut stream = TcpStream::connect((client.address, UPSTREAM_PORT)).ok()?;
    stream.set_read_timeout(Some(AGENT_TIMEOUT)).ok()?;
    stream.write_all(&[wanted]).ok()?;
    stream.read_exact(&mut [0]).ok()?;
    Some(stream)
}

fn assert_requests_pass_in_both_directions(hub: &Agent, site: &Agent) {
    assert_eq!(request(hub.address, "PUT", "/v1/kv/price?dc=shop", b"7").status, 200);
    assert_eq!(request(site.address, "GET", "/v1/catalog/nodes?dc=hub", b"").status, 200);
}

/// Opens mesh connections through `client` and stops reading from them. Then asserts that other traffic still passes
/// over the WAN connection.
fn assert_stalled_clients_block_nothing(client: &Agent, stalls: &mpsc::Receiver<()>, assert_requests_pass: impl Fn()) {
    poll_until(AGENT_TIMEOUT, "the page", || connect_and_request(client, PING_COMMAND));
    let mut visitors: Vec<_> = (0..STALLED_CONNECTIONS)
        .map(|_| connect_and_request(client, STREAM_COMMAND).expect("a video starts"))
        .collect();
    for _ in &visitors {
        stalls.recv_timeout(AGENT_TIMEOUT).expect("each video stalls");
    }

    assert!(connect_and_request(client, PING_COMMAND).is_some(), "a new visitor gets the page");
    assert_requests_pass();
    visitors[0].read_exact(&mut vec![0; 1 << 20]).expect("a stalled visitor can continue");
}

#[test]
fn stalled_mesh_connections_to_a_site_do_not_block_other_traffic_over_quic() {
    let (hub, site) = start_hub_and_site(false, &[]);
    assert_stalled_clients_block_nothing(&hub, &start_service(&site, "shop", &hub), || {
        assert_requests_pass_in_both_directions(&hub, &site)
    });
}

#[test]
fn stalled_mesh_connections_to_a_hub_do_not_block_other_traffic_over_tcp() {
    let (hub, site) = start_hub_and_site(true, &[]);
    assert_stalled_clients_block_nothing(&site, &start_service(&hub, "hub", &site), || {
        assert_requests_pass_in_both_directions(&hub, &site)
    });
}

#[test]
fn a_site_at_its_limit_of_mesh_connections_can_still_send_requests() {
    let (hub, site) = start_hub_and_site(false, &[]);
    let _stalls = start_service(&hub, "hub", &site);
    let _first = poll_until(AGENT_TIMEOUT, "the page", || connect_and_request(&site, PING_COMMAND));
    let _others: Vec<_> =
        (1..256).map(|_| connect_and_request(&site, PING_COMMAND).expect("a connection within the limit")).collect();

    assert_requests_pass_in_both_directions(&hub, &site);
}

#[test]
fn mesh_connections_do_not_count_against_the_read_rate_limit() {
    let limits = r#"-hcl=limits { request_limits { mode = "enforcing" read_rate = 3 } }"#;
    let (hub, site) = start_hub_and_site(false, &[limits]);
    let _stalls = start_service(&site, "shop", &hub);
    poll_until(AGENT_TIMEOUT, "the page", || connect_and_request(&hub, PING_COMMAND));
    for _ in 0..100 {
        connect_and_request(&hub, PING_COMMAND);
    }

    for _ in 0..10 {
        assert_eq!(request(hub.address, "GET", "/v1/kv/missing?dc=shop", b"").status, 404);
    }
}

#[test]
fn stalled_mesh_connections_to_a_federated_datacenter_do_not_block_other_traffic() {
    let hub = start(unique_address(), &["-datacenter=hub"]);
    let shop = start(unique_address(), &["-datacenter=shop", "-retry-join-wan", &run(&hub, &["invite", "-wan"])]);
    poll_until(AGENT_TIMEOUT, "the federation", || {
        (get(hub.address, "/v1/catalog/datacenters")[1] == "shop").then_some(())
    });
    let stalls = start_service(&shop, "shop", &hub);
    assert_stalled_clients_block_nothing(&hub, &stalls, || assert_requests_pass_in_both_directions(&hub, &shop));
}

#[test]
fn stalled_mesh_connections_to_a_peer_do_not_block_other_traffic() {
    let west = start(unique_address(), &[]);
    let east = start(unique_address(), &[]);
    let token = run(&west, &["peering", "generate-token", "-name=east"]);
    run(&east, &["peering", "establish", "-name=west", "-peering-token", &token]);
    let exports =
        json!({"Kind": "exported-services", "Services": [{"Name": "camera", "Consumers": [{"Peer": "east"}]}]});
    assert_eq!(request(west.address, "PUT", "/v1/config", exports.to_string().as_bytes()).status, 200);
    let stalls = start_service_with_upstream(&west, json!({"DestinationPeer": "west"}), &east);
    assert_stalled_clients_block_nothing(&east, &stalls, || {
        assert_eq!(request(east.address, "GET", "/v1/catalog/service/camera?peer=west", b"").status, 200);
    });
}
