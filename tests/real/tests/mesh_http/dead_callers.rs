//! Tests how a proxy frees the connection of a caller that has lost power. This matters if the service allows only one
//! inbound connection.

use std::sync::atomic::Ordering;
use std::time::Duration;

use real::namespaces::Network;
use real::nat_datacenters::request_on_host;
use real::tools::{expect_success, installed_tool_command};

use super::*;

/// The name and protocol of each service. In the test, the host that calls `events` and `raw` is cut off from the
/// network. The caller of `download` stays reachable, but stops reading.
const SERVICES: [(&str, &str); 3] = [("events", "http"), ("raw", "tcp"), ("download", "http")];

/// Starts an agent on a host. The agent of the first host is the server.
fn start_agent(network: &Network, place: usize, data: &tempfile::TempDir) -> Agent {
    let mut arguments = vec![format!("-node=n{place}"), "-hcl=connect { sidecars = true }".to_owned()];
    match place {
        0 => arguments.push("-dev".to_owned()),
        _ => arguments.extend([
            format!("-data-dir={}", data.path().display()),
            format!("-retry-join={}", network.host(0).address),
        ]),
    }
    let mut agent = Agent::start_on_host(network.host(place), &[], &arguments);
    match place {
        0 => agent.wait_for_leadership(),
        _ => _ = agent.wait_for_line("Adding server"),
    }
    agent
}

fn put(network: &Network, place: usize, path: &str, body: &Value) {
    let response = request_on_host(network, place, "PUT", path, body.to_string().as_bytes());
    assert!(["", "true"].contains(&response.trim()), "{body}: {response}");
}

/// Registers a caller with an upstream for each of [`SERVICES`]. The upstreams listen on consecutive ports, starting at
/// [`UPSTREAM_PORT`].
fn register_calling_service(network: &Network, place: usize, agent: &Agent) {
    let address = agent.address.to_string();
    let upstream = |(port, (name, _)): (u16, (&str, &str))| json!({"DestinationName": name, "LocalBindAddress": address, "LocalBindPort": port});
    let proxy = json!({"Upstreams": (UPSTREAM_PORT..).zip(SERVICES).map(upstream).collect::<Vec<_>>()});
    put(
        network,
        place,
        "/v1/agent/service/register",
        &service_definition_with_sidecar(agent, "web", "web", 9001, proxy),
    );
}

/// Sends a request from a host to one of [`SERVICES`], and returns the connection if the response has status 200.
fn try_request(network: &Network, place: usize, service: u16, path: &str) -> Option<Connection> {
    let stream = network.host(place).connect_to_port(UPSTREAM_PORT + service).ok()?;
    let mut connection = Connection::from_stream(stream).ok()?;
    connection.send(format!("GET {path} HTTP/1.1\r\nHost: api\r\n\r\n").as_bytes()).ok()?;
    (connection.read_response_head().ok()?.status == 200).then_some(connection)
}

#[test]
fn a_connection_slot_is_reclaimed_from_an_unreachable_caller_but_not_a_slow_one() {
    let network = Network::with_hosts(2);
    let data = tempfile::tempdir().unwrap();
    let agents = [0, 1].map(|place| start_agent(&network, place, &data));
    let host = network.host(0);
    let backends = SERVICES.map(|(name, protocol)| {
        let defaults =
            json!({"Kind": "service-defaults", "Name": name, "Protocol": protocol, "MaxInboundConnections": 1});
        put(&network, 0, "/v1/config", &defaults);
        let start = || {
            host.enter();
            Backend::start(host.address, name)
        };
        let backend = std::thread::scope(|scope| scope.spawn(start).join().unwrap());
        let definition = service_definition_with_sidecar(&agents[0], name, name, backend.port, json!({}));
        put(&network, 0, "/v1/agent/service/register", &definition);
        backend
    });
    agents.iter().enumerate().for_each(|(place, agent)| register_calling_service(&network, place, agent));
    let request = |place, service, path| {
        poll_until(Duration::from_secs(90), "a response", || try_request(&network, place, service, path))
    };
    let _stalled = request(0, 2, "/bytes/1000000000");
    poll_until(AGENT_TIMEOUT, "backpressure", || backends[2].state.has_stalled.load(Ordering::Relaxed).then_some(()));
    let _streams = [0, 1].map(|service| request(1, service, "/events"));

    network.cut_off(&[1]);

    // A proxy looks for dead callers when a request has to wait for a connection. Trigger that for `download` with a
    // second request. It has to wait, because the first caller has stopped reading and still holds the only connection.
    // That caller is slow but alive, so the proxy must not disconnect it.
    let mut waiting = host.connect_to_port(UPSTREAM_PORT + 2).and_then(Connection::from_stream).unwrap();
    waiting.send(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n").unwrap();
    for service in [0, 1] {
        request(0, service, "/");
    }
    assert_eq!(backends[2].state.closed_connections.load(Ordering::Relaxed), 0);
}

#[test]
fn an_inbound_proxy_sets_a_tcp_keepalive_of_less_than_a_minute() {
    let mesh = Mesh::start();
    let _backend = mesh.add_instance("api", "api");
    mesh.wait_for_instance("GET /", "api");
    let port = &real::http::get(mesh.agent.address, "/v1/agent/service/api-sidecar-proxy")["Port"];
    let filter = format!("src {}:{port}", mesh.agent.address);
    poll_until(AGENT_TIMEOUT, "a keepalive timer of less than a minute", || {
        let listed = installed_tool_command("ss").args(["-Hnto", "state", "established", &filter]).output().unwrap();
        let listed = expect_success(listed);
        (listed.contains("timer:(keepalive") && !listed.contains("min")).then_some(())
    });
}

#[test]
fn a_gateway_drops_a_vanished_visitor_but_not_a_slow_one() {
    let network = Network::with_hosts(2);
    let host = network.host(0);
    let flags = ["-dev", "-hcl=connect { sidecars = true gateways = true }"].map(String::from);
    let mut agent = Agent::start_on_host(host, &[], &flags);
    agent.wait_for_leadership();
    let start = || {
        host.enter();
        Backend::start(host.address, "api")
    };
    let backend = std::thread::scope(|scope| scope.spawn(start).join().unwrap());
    let listeners = json!([{"Port": 8080, "Services": [{"Name": "api"}]}]);
    put(&network, 0, "/v1/config", &json!({"Kind": "ingress-gateway", "Name": "front", "Listeners": listeners}));
    let gateway = json!({"Kind": "ingress-gateway", "Name": "front", "Address": host.address.to_string()});
    for service in [service_definition_with_sidecar(&agent, "api", "api", backend.port, json!({})), gateway] {
        put(&network, 0, "/v1/agent/service/register", &service);
    }
    let _visitors = [(0, "/bytes/1000000000"), (1, "/events")].map(|(place, path)| {
        let visit = || {
            network.host(place).enter();
            let mut connection =
                Connection::from_stream(std::net::TcpStream::connect((host.address, 8080)).ok()?).ok()?;
            connection.send(format!("GET {path} HTTP/1.1\r\nHost: api\r\n\r\n").as_bytes()).ok()?;
            connection.read_response_head().ok().map(|_| connection)
        };
        std::thread::scope(|scope| scope.spawn(|| poll_until(AGENT_TIMEOUT, "a response", visit)).join().unwrap())
    });
    network.cut_off(&[1]);
    let closed = || Some(backend.state.closed_connections.load(Ordering::Relaxed)).filter(|count| *count > 0);
    assert_eq!(poll_until(Duration::from_secs(180), "a closed connection", closed), 1);
}
