//! Tests when a proxy must stop reusing a connection.
//!
//! - Some authentication schemes, such as NTLM, apply to a whole connection. Other clients must not share that
//!   connection.
//! - Connections to a removed site must not stay open.

use std::io::{BufRead, BufReader, Write};

use real::servers::start_mock_server;

use super::*;

/// Starts a service that remembers a login for each connection, and responds with the service's name and the logged-in
/// user.
fn start_service_with_per_connection_auth(name: &'static str) -> u16 {
    let serve = move |mut stream: TcpStream| {
        let mut user = "nobody".to_owned();
        for line in BufReader::new(stream.try_clone().expect("an open socket")).lines().map_while(Result::ok) {
            if let Some(credentials) = line.strip_prefix("Authorization: ") {
                user = credentials.to_owned();
            } else if line.is_empty() {
                let _ = write!(
                    stream,
                    "HTTP/1.1 200 OK\r\nX-Instance: {name}\r\nContent-Length: {}\r\n\r\n{user}",
                    user.len()
                );
            }
        }
    };
    start_mock_server(move |stream| drop(std::thread::spawn(move || serve(stream)))).port()
}

#[test]
fn a_connection_is_not_shared_between_clients_after_ntlm_or_negotiate_authentication() {
    let mesh = Mesh::start();
    for id in ["a", "b"] {
        let mut service = service_definition_with_sidecar(
            &mesh.agent,
            "api",
            id,
            start_service_with_per_connection_auth(id),
            json!({}),
        );
        service["Connect"]["SidecarService"]["Proxy"]["LocalServiceAddress"] = "127.0.0.1".into();
        mesh.send_api_write("PUT", "/v1/agent/service/register", &service);
        mesh.wait_for_instance("GET /", id);
    }
    for credentials in ["NTLM alice", "negotiate bob"] {
        let mut client = mesh.open_connection(UPSTREAM_PORT).unwrap();
        client.send(format!("GET / HTTP/1.1\r\nHost: api\r\nAuthorization: {credentials}\r\n\r\n").as_bytes()).unwrap();
        assert_eq!(client.read_response().unwrap().text(), credentials);
        for _ in 0..5 {
            assert_eq!(mesh.send("GET /", "").text(), "nobody");
            assert_eq!(client.request("POST", "/", b"").unwrap().text(), credentials);
        }
    }
    assert!((0..10).all(|_| mesh.send("GET /", "").text() == "nobody"));
}

#[test]
fn mesh_requests_stop_reaching_a_site_after_it_is_removed() {
    let hub = Mesh::start_with_flags(&["-datacenter=hub"]);
    let invitation = hub.agent.run_cli(&["invite", "-site"]).1.lines().next().unwrap().to_owned();
    let site = Mesh::start_with_flags(&["-datacenter=shop", "-retry-join-wan", &invitation]);
    let camera = site.add_instance("api", "camera");
    let mut upstream = hub.upstream_definition("api", UPSTREAM_PORT);
    upstream["Datacenter"] = "shop".into();
    hub.register_caller(&[upstream]);
    hub.wait_for_instance("GET /", "camera");

    assert!(hub.agent.run_cli(&["site", "remove", "shop"]).0);

    hub.wait_for_response("GET /", "", |response| response.status == 503 && response.text().contains("no instance"));
    real::pool::repeat_for(std::time::Duration::from_secs(2), || assert_eq!(hub.send("GET /removed", "").status, 503));
    assert_eq!(camera.request_count("GET /removed"), 0);
}
