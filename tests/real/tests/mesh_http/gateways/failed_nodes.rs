//! Traffic to a node or a site that has lost power.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

use super::ingress::ingress_gateway_entry;
use super::*;

/// The upstream port for the service behind the terminating gateway.
const EXTERNAL_UPSTREAM_PORT: u16 = 9192;

/// The local ports on which a proxy parses HTTP: one sidecar upstream, the ingress gateway, and a second sidecar
/// upstream. The second upstream leads to a terminating gateway.
const HTTP_PORTS: [u16; 3] = [UPSTREAM_PORT, HTTP_GATEWAY_PORT, EXTERNAL_UPSTREAM_PORT];

/// Two nodes. `mesh` runs the caller and the gateways, and `other` runs the services.
struct TwoNodes {
    mesh: Mesh,
    other: Mesh,
    /// The service with a sidecar.
    api: Backend,
    /// The service behind the terminating gateway.
    external: Backend,
    _data: TempDir,
}

fn start_two_nodes() -> TwoNodes {
    let mesh = Mesh::with_gateways("");
    let data = tempfile::tempdir().expect("a temporary directory");
    let sidecars = ["-hcl=connect { sidecars = true }"];
    let mut agent = Agent::start_member(data.path(), "c1", unique_address(), &[mesh.agent.address], &sidecars);
    agent.wait_for_line("Adding server");
    let other = Mesh { agent };
    let api = other.add_instance("api", "api");
    let external = Backend::start(other.agent.address, "external");
    other.send_api_write("PUT", "/v1/agent/service/register", &json!({"Name": "external", "Port": external.port}));
    mesh.register_caller(&[
        mesh.upstream_definition("api", UPSTREAM_PORT),
        mesh.upstream_definition("external", EXTERNAL_UPSTREAM_PORT),
    ]);
    let address = mesh.agent.address.to_string();
    let exit = json!({"Kind": "terminating-gateway", "Name": "exit", "Address": address, "Port": TLS_GATEWAY_PORT});
    mesh.send_api_write("PUT", "/v1/agent/service/register", &exit);
    mesh.write_config_entry(
        &json!({"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "external"}]}),
    );
    mesh.register_gateway("ingress-gateway", 0);
    mesh.write_config_entry(&ingress_gateway_entry(json!([
        {"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["*"]}]},
        {"Port": TCP_GATEWAY_PORT, "Services": [{"Name": "api"}]},
    ])));
    for port in HTTP_PORTS.into_iter().chain([TCP_GATEWAY_PORT]) {
        mesh.wait_for_status(port, "api", "/", 200);
    }
    TwoNodes { mesh, other, api, external, _data: data }
}

impl TwoNodes {
    fn start_request(&self, port: u16, request: &str) -> Connection {
        let mut connection = self.mesh.open_connection(port).expect("the port is open");
        connection.send(request.as_bytes()).expect("the proxy reads");
        connection
    }

    /// Starts an upload to each service, and calls `unlist` to make both services unavailable to new requests. Asserts
    /// that both uploads still finish.
    fn assert_uploads_survive_unlisting(&self, unlist: impl FnOnce()) {
        let ports = [UPSTREAM_PORT, EXTERNAL_UPSTREAM_PORT];
        let first_half = "POST /count HTTP/1.1\r\nHost: api\r\nContent-Length: 2\r\n\r\na";
        let uploads = ports.map(|port| self.start_request(port, first_half));
        for backend in [&self.api, &self.external] {
            poll_until(AGENT_TIMEOUT, "an upload", || backend.state.is_counting.load(Ordering::Relaxed).then_some(()));
        }
        unlist();
        for (port, mut upload) in ports.into_iter().zip(uploads) {
            self.mesh.wait_for_status(port, "api", "/", 503);
            upload.send(b"b").expect("the connection is open");
            assert_eq!(upload.read_response().expect("a response").text(), "2", "{port}");
        }
    }

    /// Pauses the agent of the `other` node. Like a host without power, a paused process leaves its connections open.
    fn fail_other_node(&self) {
        self.other.agent.signal(Signal::STOP);
    }
}

#[test]
fn in_flight_requests_survive_node_maintenance_but_are_aborted_when_the_node_fails() {
    let nodes = start_two_nodes();
    let start = |port| nodes.start_request(port, "POST /hang HTTP/1.1\r\nHost: api\r\n\r\n");
    let requests = HTTP_PORTS.map(start);
    let mut tcp = start(TCP_GATEWAY_PORT);
    poll_until(AGENT_TIMEOUT, "all requests at the services", || {
        (nodes.api.request_count("POST /hang") + nodes.external.request_count("POST /hang") == 4).then_some(())
    });

    nodes.assert_uploads_survive_unlisting(|| {
        nodes.other.send_api_write("PUT", "/v1/agent/maintenance?enable=true", &json!({}))
    });

    nodes.fail_other_node();
    assert_eq!(requests.map(|mut request| request.read_response().unwrap().status), [502; 3]);
    assert_eq!(tcp.read_response().err().map(|error| error.kind()), Some(io::ErrorKind::UnexpectedEof));
}

#[test]
fn a_deregistered_instance_finishes_its_requests() {
    let nodes = start_two_nodes();
    nodes.assert_uploads_survive_unlisting(|| {
        for id in ["api", "external"] {
            nodes.other.send_api_write("PUT", &format!("/v1/agent/service/deregister/{id}"), &json!({}));
        }
    });
}

#[test]
fn streaming_responses_and_upgraded_connections_end_when_their_node_fails() {
    let nodes = start_two_nodes();
    let mut connections = Vec::new();
    for port in HTTP_PORTS {
        let mut events = nodes.start_request(port, "GET /events HTTP/1.1\r\nHost: api\r\n\r\n");
        assert_eq!(events.read_response_head().unwrap().status, 200, "{port}");
        let upgrade = "GET /upgrade HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
        let mut upgraded = nodes.start_request(port, upgrade);
        assert_eq!(upgraded.read_response_head().unwrap().status, 101, "{port}");
        upgraded.send(b"4\r\ntick\r\n").unwrap();
        for mut connection in [events, upgraded] {
            assert_eq!(connection.read_chunk().unwrap(), b"tick", "{port}");
            connections.push((port, connection));
        }
    }

    nodes.fail_other_node();
    for (port, mut connection) in connections {
        let end = poll_until(AGENT_TIMEOUT, "the end of a stream", || connection.read_chunk().err());
        assert_eq!(end.kind(), io::ErrorKind::UnexpectedEof, "{port}");
    }
}

#[test]
fn a_request_to_an_offline_site_fails_without_waiting() {
    let hub = Mesh::start_with_flags(&["-datacenter=hub"]);
    let (_, invitation) = hub.agent.run_cli(&["invite", "-site"]);
    let invitation = invitation.lines().next().unwrap();
    let keep_alive = r#"-hcl=wan { keep_alive = "5s" }"#;
    let site = Mesh::start_with_flags(&["-datacenter=shop", "-retry-join-wan", invitation, keep_alive]);
    let _backend = site.add_instance("api", "api");
    let mut upstream = hub.upstream_definition("api", UPSTREAM_PORT);
    upstream["Datacenter"] = "shop".into();
    hub.register_caller(std::slice::from_ref(&upstream));
    hub.wait_for_instance("GET /", "api");

    site.agent.kill();
    poll_until(AGENT_TIMEOUT * 2, "an offline site", || {
        (get(hub.agent.address, "/v1/site/shop")["Status"] == "offline").then_some(())
    });

    // Add two upstreams while the site is offline, to test upstreams that have never received a result from the site.
    let new = [(UPSTREAM_PORT + 1, "service"), (UPSTREAM_PORT + 2, "prepared_query")].map(|(port, kind)| {
        let mut upstream = hub.upstream_definition("other", port);
        (upstream["DestinationType"], upstream["Datacenter"]) = (kind.into(), "shop".into());
        upstream["Config"] = json!({"protocol": "http"});
        upstream
    });
    hub.register_caller(&[&[upstream][..], &new[..]].concat());
    for port in UPSTREAM_PORT..UPSTREAM_PORT + 3 {
        // If a site may be reconnecting, the hub waits 1 second for it. This site is known to be offline, so the
        // request must fail faster than that.
        poll_until(AGENT_TIMEOUT, &format!("a failure at port {port} in less than that second"), || {
            let started = Instant::now();
            let status = hub.send_to(port, "GET /", "", "").ok()?.status;
            (status == 503 && started.elapsed() < Duration::from_secs(1)).then_some(())
        });
    }
}
