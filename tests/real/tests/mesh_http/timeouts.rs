//! The timeouts between an inbound proxy and its service.

use std::net::TcpListener;
use std::time::Duration;

use super::*;

#[test]
fn a_request_fails_with_504_when_the_local_request_timeout_or_idle_timeout_expires() {
    for (defaults, config) in [(100, json!({})), (0, json!({"local_idle_timeout_ms": 100}))] {
        let mesh = Mesh::start();
        mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "api", "LocalRequestTimeoutMs": defaults}));
        let backend = Backend::start(mesh.agent.address, "api");
        mesh.register("api", "api", backend.port, json!({"Config": config}));
        let response = mesh.wait_for_response("GET /hang", "", |response| response.status == 504);
        assert!(response.text().contains("the local service timed out"), "{}", response.text());
    }
}

#[test]
fn an_inbound_proxy_returns_503_when_connecting_to_its_service_times_out() {
    let mesh = Mesh::start();
    // Create a service that times out on connect: listen, never accept, and fill the backlog. The kernel then ignores
    // further connection attempts.
    let listener = TcpListener::bind((mesh.agent.address, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let failure = (0..10_000).find_map(|_| TcpStream::connect_timeout(&address, Duration::from_millis(500)).err());
    assert_eq!(failure.unwrap().kind(), io::ErrorKind::TimedOut);

    // Set a short connect timeout. With the default of 5 seconds, the request timeout would expire first and cause a
    // 504.
    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "api", "LocalConnectTimeoutMs": 100, "LocalRequestTimeoutMs": 4900}));
    mesh.register("api", "api", address.port(), json!({}));
    let mut raw = mesh.upstream_definition("api", 9192);
    raw["Config"] = json!({"protocol": "tcp"});
    mesh.register_caller(&[raw]);
    let response = poll_until(AGENT_TIMEOUT, "the inbound proxy", || mesh.send_to(9192, "GET /", "", "").ok());
    assert_eq!((response.status, response.text().trim()), (503, "no instance of the service is reachable"));
}
