//! Traffic to a node or a site that has lost power.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

use super::ingress::ingress_gateway_entry;
use super::*;

#[test]
fn requests_to_a_drained_node_continue_until_the_node_fails() {
    let (mesh, data) = (Mesh::with_gateways(""), tempfile::tempdir().unwrap());
    let sidecars = ["-hcl=connect { sidecars = true }"];
    let mut agent = Agent::start_member(data.path(), "c1", unique_address(), &[mesh.agent.address], &sidecars);
    agent.wait_for_line("Adding server");
    let other = Mesh { agent };
    let backend = other.add_instance("api", "api");
    mesh.register_caller(&[mesh.upstream_definition("api", UPSTREAM_PORT)]);
    mesh.register_gateway("ingress-gateway", 0);
    mesh.write_config_entry(&ingress_gateway_entry(json!([
        {"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["*"]}]},
        {"Port": TCP_GATEWAY_PORT, "Services": [{"Name": "api"}]},
    ])));
    let start = |port: u16, request: &str| {
        mesh.wait_for_status(port, "api", "/", 200);
        let mut connection = mesh.open(port).unwrap();
        connection.send(request.as_bytes()).unwrap();
        connection
    };
    let [mut sidecar, mut gateway, mut tcp] = [UPSTREAM_PORT, HTTP_GATEWAY_PORT, TCP_GATEWAY_PORT]
        .map(|port| start(port, "POST /hang HTTP/1.1\r\nHost: api\r\n\r\n"));
    let mut upload = start(UPSTREAM_PORT, "POST /count HTTP/1.1\r\nHost: api\r\nContent-Length: 2\r\n\r\na");
    poll_until(AGENT_TIMEOUT, "all requests at the service", || {
        (backend.request_count("POST /hang") == 3 && backend.state.is_counting.load(Ordering::Relaxed)).then_some(())
    });

    other.write("PUT", "/v1/agent/maintenance?enable=true", &json!({}));
    mesh.wait_for_status(UPSTREAM_PORT, "api", "/", 503);
    upload.send(b"b").unwrap();
    assert_eq!(upload.read_response().unwrap().text(), "2");

    // A stopped process closes no connection, like a host without power.
    other.agent.signal(Signal::STOP);
    assert_eq!(sidecar.read_response().unwrap().status, 502);
    assert_eq!(gateway.read_response().unwrap().status, 502);
    assert_eq!(tcp.read_response().err().map(|error| error.kind()), Some(io::ErrorKind::UnexpectedEof));
}

#[test]
fn a_request_to_an_offline_site_fails_without_waiting() {
    let hub = Mesh::start_with(&["-datacenter=hub"]);
    let (_, invitation) = hub.agent.run_cli(&["invite", "-site"]);
    let (invitation, keep_alive) = (invitation.lines().next().unwrap(), r#"-hcl=wan { keep_alive = "5s" }"#);
    let site = Mesh::start_with(&["-datacenter=shop", "-retry-join-wan", invitation, keep_alive]);
    let _backend = site.add_instance("api", "api");
    let mut upstream = hub.upstream_definition("api", UPSTREAM_PORT);
    upstream["Datacenter"] = "shop".into();
    hub.register_caller(&[upstream]);
    hub.wait_for_instance("GET /", "api");

    site.agent.kill();
    poll_until(AGENT_TIMEOUT * 2, "an offline site", || {
        (get(hub.agent.address, "/v1/site/shop")["Status"] == "offline").then_some(())
    });

    // The hub waits a second for a site that may be reconnecting.
    poll_until(AGENT_TIMEOUT, "a failure in less than that second", || {
        let started = Instant::now();
        (hub.send("GET /", "").status == 503 && started.elapsed() < Duration::from_secs(1)).then_some(())
    });
}
