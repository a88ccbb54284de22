//! `ingress-gateway` entries.

use std::sync::atomic::Ordering;

use real::namespaces::Network;
use real::nat_datacenters::request_on_host;
use real::tools::expect_success;
use rustix::process::Signal;

use super::super::clients::{GrpcAndWebSocketServices, mesh_script_command};
use super::*;

pub fn ingress_gateway_entry(listeners: Value) -> Value {
    json!({"Kind": "ingress-gateway", "Name": "gw", "Listeners": listeners})
}

#[test]
fn a_gateway_on_a_client_agent_routes_by_host_and_obeys_intentions() {
    let mesh = Mesh::with_gateways("");
    let (edge, _data) = mesh.start_client_agent();
    let _backends = ["api", "shop"].map(|name| mesh.add_instance(name, name));
    edge.register_gateway("ingress-gateway", 0);
    let shop = json!({"Name": "shop", "Hosts": ["*.shop.test"], "RequestHeaders": {"Set": {"x-via": "gw"}},
        "ResponseHeaders": {"Remove": ["x-instance"]}});
    let http = json!({"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": [shop, {"Name": "*"}]});
    mesh.write_config_entry(&ingress_gateway_entry(
        json!([http, {"Port": TCP_GATEWAY_PORT, "Services": [{"Name": "api"}]}]),
    ));

    let response = edge.wait_for_status(HTTP_GATEWAY_PORT, "www.shop.test", "/a/../b", 200);
    let echo = response.text().to_lowercase();
    assert!(
        echo.starts_with("get /b ") && !echo.contains("forged") && responding_instance_id(&response).is_empty(),
        "{echo}"
    );
    for header in ["x-via: gw\r\n", "x-forwarded-proto: http\r\n", "x-forwarded-for: 127.", "/svc/gw\r\n"] {
        assert!(echo.contains(header), "{header}: {echo}");
    }
    assert_eq!(responding_instance_id(&edge.wait_for_status(HTTP_GATEWAY_PORT, "api.ingress.consul", "/", 200)), "api");
    assert_eq!(responding_instance_id(&edge.wait_for_status(TCP_GATEWAY_PORT, "any", "/", 200)), "api");
    assert_eq!(edge.get_with_host_header(HTTP_GATEWAY_PORT, "consul.ingress.consul", "/").unwrap().status, 404);

    assert_eq!(mesh.gateway_services(), ["api:8080", "api:8081", "shop:8080"]);
    poll_until(AGENT_TIMEOUT, "the gateway in DNS", || {
        (edge.dig("shop.ingress.consul") == edge.agent.address.to_string()).then_some(())
    });
    assert_eq!(get(mesh.agent.address, "/v1/health/ingress/api")[0]["Service"]["Service"], "gw");
    assert_eq!(mesh.dig("other.ingress.consul"), "");

    let source = json!({"Name": "gw", "Permissions": [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}]});
    mesh.write_config_entry(&json!({"Kind": "service-intentions", "Name": "api", "Sources": [source]}));
    edge.wait_for_status(HTTP_GATEWAY_PORT, "api.ingress.consul", "/admin", 403);
    edge.wait_for_status(TCP_GATEWAY_PORT, "any", "//admin", 403);

    let mut open = edge.open_connection(HTTP_GATEWAY_PORT).unwrap();
    mesh.write_config_entry(&ingress_gateway_entry(
        json!([{"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": [{"Name": "shop", "Hosts": ["*"]}]}]),
    ));
    edge.wait_until_port_closed(TCP_GATEWAY_PORT);
    assert_eq!(
        responding_instance_id(&open.request("GET", "/", b"").unwrap()),
        "shop",
        "an open connection follows the new routes"
    );
    edge.send_api_write("PUT", "/v1/agent/service/deregister/gw", &Value::Null);
    edge.wait_until_port_closed(HTTP_GATEWAY_PORT);
}

#[test]
fn a_gateway_applies_the_retry_settings_of_a_service_router() {
    let mesh = Mesh::with_gateways("");
    let backends = ["a", "b"].map(|id| mesh.add_instance("api", id));
    mesh.register_gateway("ingress-gateway", 0);
    let retry = json!({"RetryOnStatusCodes": [500], "ResponseHeaders": {"Set": {"X-Route": "retry"}}});
    let route = json!({"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": retry});
    mesh.write_config_entry(&json!({"Kind": "service-router", "Name": "api", "Routes": [route]}));
    mesh.write_config_entry(&ingress_gateway_entry(
        json!([{"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": {"Name": "api", "Hosts": ["*"]}}]),
    ));
    for id in ["a", "b"] {
        poll_until(AGENT_TIMEOUT, "a routed response from each instance", || {
            let response = mesh.get_with_host_header(HTTP_GATEWAY_PORT, "any", "/").ok()?;
            (response.header("x-route").is_some() && responding_instance_id(&response) == id).then_some(())
        });
    }

    backends[0].state.is_failing.store(true, Ordering::Relaxed);
    for _ in 0..4 {
        let response = mesh.get_with_host_header(HTTP_GATEWAY_PORT, "any", "/retried").unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    }
    assert!(backends[0].request_count("GET /retried") > 0, "no request reached the failing instance");
}

#[test]
fn a_listener_enforces_its_connection_limit() {
    let mesh = Mesh::with_gateways("");
    let _backend = mesh.add_instance("api", "api");
    mesh.register_gateway("ingress-gateway", 0);
    mesh.write_config_entry(&ingress_gateway_entry(
        json!([{"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": {"Name": "api", "Hosts": ["*"]}}]),
    ));
    mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/", 200);
    let mut held = mesh.open_connection(HTTP_GATEWAY_PORT).unwrap();
    assert_eq!(held.request("GET", "/", b"").unwrap().status, 200);

    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "gw", "MaxInboundConnections": 1}));
    poll_until(AGENT_TIMEOUT, "a rejected connection", || {
        mesh.get_with_host_header(HTTP_GATEWAY_PORT, "any", "/").err()
    });
    assert_eq!(held.request("GET", "/", b"").unwrap().status, 200);
    drop(held);
    mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/", 200);
}

#[test]
fn the_gateway_certificate_covers_the_currently_configured_hosts() {
    let mesh = Mesh::with_gateways("");
    let directory = tempfile::tempdir().unwrap();
    let _backend = mesh.add_instance("api", "api");
    let ca = directory.path().join("ca.pem");
    fs::write(&ca, text(&get(mesh.agent.address, "/v1/connect/ca/roots")["Roots"][0]["RootCert"])).unwrap();
    mesh.register_gateway("ingress-gateway", 0);
    for (host, hosts) in [("api.ingress.dc1.consul", json!([])), ("api.test", json!(["api.test"]))] {
        let tls = json!({"Enabled": true, "TLSMinVersion": "TLSv1_3"});
        mesh.write_config_entry(&ingress_gateway_entry(
            json!([{"Port": TLS_GATEWAY_PORT, "Protocol": "http", "TLS": tls, "Services": {"Name": "api", "Hosts": hosts}}]),
        ));
        let echo = poll_until(AGENT_TIMEOUT, host, || mesh.curl(host, &ca, &["--http2"]));
        assert!(echo.to_lowercase().contains("x-forwarded-proto: https\r\n"), "{echo}");
    }
    assert_eq!(mesh.curl("api.test", &ca, &["--tls-max", "1.2"]), None);
    assert!(
        mesh.get_with_host_header(TLS_GATEWAY_PORT, "api.test", "/").is_err(),
        "the listener does not accept plaintext"
    );
}

#[test]
fn grpcio_and_a_websocket_client_work_through_a_gateway() {
    let mesh = Mesh::with_gateways("");
    let host = mesh.agent.address.to_string();
    let (_services, ports) = GrpcAndWebSocketServices::start(&host);
    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "grpc", "Protocol": "grpc"}));
    mesh.register_gateway("ingress-gateway", 0);
    let cases = [("grpc", "grpc", ports[0], HTTP_GATEWAY_PORT), ("websocket", "http", ports[1], TCP_GATEWAY_PORT)];
    let listener = |(name, protocol, _, port)| json!({"Port": port, "Protocol": protocol, "Services": {"Name": name, "Hosts": ["*"]}});
    mesh.write_config_entry(&ingress_gateway_entry(json!(cases.map(listener))));
    for (name, _, local, port) in cases {
        mesh.register(name, name, local, json!({}));
        // Wait until the service is reachable. A 502 also shows that it is reachable, because the service may not
        // understand this HTTP/1.1 probe.
        poll_until(AGENT_TIMEOUT, name, || {
            mesh.get_with_host_header(port, "any", "/").ok().filter(|response| response.status != 503)
        });
        expect_success(mesh_script_command(&[name, &format!("{host}:{port}")]).output().unwrap());
    }
}

#[test]
fn a_gateway_at_the_hub_reaches_a_service_at_a_site_behind_nat() {
    let network = Network::with_hosts(2);
    network.block_inbound(1);
    network.set_nat_address(1, 201);
    let start = |place: usize, more: &[String]| {
        let arguments = ["-dev", "-hcl=connect { sidecars = true gateways = true }"].map(str::to_owned);
        let mut agent = Agent::start_on_host(network.host(place), &[], &[&arguments[..], more].concat());
        agent.wait_for_leadership();
        agent
    };
    let put = |place: usize, path: &str, body: Value| {
        let response = request_on_host(&network, place, "PUT", path, body.to_string().as_bytes());
        assert!(["", "true"].contains(&response.trim()), "{body}: {response}");
    };
    let _hub = start(0, &["-datacenter=hub".to_owned()]);
    let invitation = expect_success(
        network
            .host(0)
            .command(&Binary::Lictor.path())
            .args(["invite", "-site", &format!("-http-addr={}:8500", network.host(0).address)])
            .output()
            .unwrap(),
    );
    let mut shop =
        start(1, &["-datacenter=shop".to_owned(), format!("-retry-join-wan={}", invitation.lines().next().unwrap())]);
    shop.wait_for_line("site connection established");
    let site = network.host(1);
    let camera = std::thread::scope(|scope| {
        let started = scope.spawn(|| {
            site.enter();
            Backend::start(site.address, "camera")
        });
        started.join().unwrap()
    });
    put(
        1,
        "/v1/agent/service/register",
        service_definition_with_sidecar(&shop, "camera", "camera", camera.port, json!({})),
    );
    for place in [0, 1] {
        put(place, "/v1/config", json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}));
    }
    let redirect = json!({"Service": "camera", "Datacenter": "shop"});
    put(0, "/v1/config", json!({"Kind": "service-resolver", "Name": "shop-camera", "Redirect": redirect}));
    put(
        0,
        "/v1/config",
        ingress_gateway_entry(
            json!([{"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": {"Name": "shop-camera", "Hosts": ["*"]}}]),
        ),
    );
    put(0, "/v1/agent/service/register", json!({"Kind": "ingress-gateway", "Name": "gw"}));

    let until_status = |status: u16| {
        let send =
            || Connection::from_stream(network.host(0).connect_to_port(HTTP_GATEWAY_PORT)?)?.request("GET", "/", b"");
        poll_until(AGENT_TIMEOUT, &format!("status {status}"), || {
            send().ok().filter(|response| response.status == status)
        })
    };
    let response = until_status(200);
    assert!(
        responding_instance_id(&response) == "camera" && response.text().contains("/dc/hub/svc/gw"),
        "{}",
        response.text()
    );
    put(
        1,
        "/v1/config",
        json!({"Kind": "service-intentions", "Name": "camera", "Sources": {"Name": "gw", "Action": "deny"}}),
    );
    until_status(403);
}

#[test]
fn a_request_in_flight_finishes_when_the_agent_stops() {
    let mesh = Mesh::with_gateways("");
    let backend = mesh.add_instance("api", "api");
    mesh.register_gateway("ingress-gateway", 0);
    mesh.write_config_entry(&ingress_gateway_entry(
        json!([{"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": {"Name": "api", "Hosts": ["*"]}}]),
    ));
    mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/", 200);
    let mut open = mesh.open_connection(HTTP_GATEWAY_PORT).unwrap();
    open.send(b"POST /count HTTP/1.1\r\nHost: any\r\nContent-Length: 4\r\n\r\nab").unwrap();
    poll_until(AGENT_TIMEOUT, "the start of the request", || {
        backend.state.is_counting.load(Ordering::Relaxed).then_some(())
    });

    mesh.agent.signal(Signal::TERM);
    mesh.wait_until_port_closed(HTTP_GATEWAY_PORT);
    open.send(b"cd").unwrap();
    let response = open.read_response().unwrap();
    assert_eq!((response.status, response.text().as_str()), (200, "4"));
}
