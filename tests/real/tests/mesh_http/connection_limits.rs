//! A service that accepts only one connection.

use std::sync::atomic::Ordering;

use super::*;

#[test]
fn concurrent_requests_are_queued_if_a_service_allows_only_one_connection() {
    let mesh = Mesh::start();
    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "api", "MaxInboundConnections": 1}));
    let backend = mesh.add_instance("api", "api");
    mesh.wait_for_instance("GET /", "api");
    let mut upload = mesh.open_connection(UPSTREAM_PORT).unwrap();
    upload.send(b"PUT /count HTTP/1.1\r\nHost: api\r\nContent-Length: 2\r\n\r\na").unwrap();
    poll_until(AGENT_TIMEOUT, "the upload", || backend.state.is_counting.load(Ordering::Relaxed).then_some(()));

    let mut waiting = [(); 8].map(|()| mesh.open_connection(UPSTREAM_PORT).unwrap());
    waiting.iter_mut().for_each(|one| one.send(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n").unwrap());
    upload.send(b"b").unwrap();
    assert_eq!(waiting.map(|mut one| one.read_response().unwrap().status), [200; 8]);
    assert_eq!(upload.read_response().unwrap().text(), "2");
    assert_eq!(backend.state.connections.load(Ordering::Relaxed), 1);
}

#[test]
fn ntlm_clients_can_use_a_service_with_a_limit_of_one_connection() {
    let mesh = Mesh::start();
    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "api", "MaxInboundConnections": 1}));
    let backend = mesh.add_instance("api", "api");
    mesh.wait_for_instance("GET /", "api");

    let mut clients = [(); 2].map(|()| mesh.open_connection(UPSTREAM_PORT).unwrap());
    for (index, client) in clients.iter_mut().enumerate() {
        client.send(b"GET / HTTP/1.1\r\nHost: api\r\nAuthorization: NTLM secret\r\n\r\n").unwrap();
        assert_eq!(client.read_response().unwrap().status, 200);
        assert_eq!(backend.state.connections.load(Ordering::Relaxed), index + 2);
        // The proxy must close the previous connection promptly. Wait only a short time for that. With a long wait, the
        // connection pool would close the connection for being idle, and the test would pass for the wrong reason.
        poll_until(AGENT_TIMEOUT / 3, "the end of the previous connection", || {
            (backend.state.closed_connections.load(Ordering::Relaxed) == index + 1).then_some(())
        });
    }
}
