//! A service that accepts only one connection.

use std::sync::atomic::Ordering;

use super::*;

#[test]
fn concurrent_requests_wait_for_the_only_connection_to_a_service() {
    let mesh = Mesh::start();
    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "api", "MaxInboundConnections": 1}));
    let backend = mesh.add_instance("api", "api");
    mesh.wait_for_instance("GET /", "api");
    let mut upload = mesh.open(UPSTREAM_PORT).unwrap();
    upload.send(b"PUT /count HTTP/1.1\r\nHost: api\r\nContent-Length: 2\r\n\r\na").unwrap();
    poll_until(AGENT_TIMEOUT, "the upload", || backend.state.is_counting.load(Ordering::Relaxed).then_some(()));

    let mut waiting = [(); 8].map(|()| mesh.open(UPSTREAM_PORT).unwrap());
    waiting.iter_mut().for_each(|one| one.send(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n").unwrap());
    upload.send(b"b").unwrap();
    assert_eq!(waiting.map(|mut one| one.read_response().unwrap().status), [200; 8]);
    assert_eq!(upload.read_response().unwrap().text(), "2");
    assert_eq!(backend.state.connections.load(Ordering::Relaxed), 1);
}

#[test]
fn clients_that_use_ntlm_take_turns_with_the_only_connection_to_a_service() {
    let mesh = Mesh::start();
    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "api", "MaxInboundConnections": 1}));
    let backend = mesh.add_instance("api", "api");
    mesh.wait_for_instance("GET /", "api");

    let mut clients = [(); 2].map(|()| mesh.open(UPSTREAM_PORT).unwrap());
    for (index, client) in clients.iter_mut().enumerate() {
        client.send(b"GET / HTTP/1.1\r\nHost: api\r\nAuthorization: NTLM secret\r\n\r\n").unwrap();
        assert_eq!(client.read_response().unwrap().status, 200);
        assert_eq!(backend.state.connections.load(Ordering::Relaxed), index + 2);
        // The time is too short for the pool's idle timeout to close the previous connection.
        poll_until(AGENT_TIMEOUT / 3, "the end of the previous connection", || {
            (backend.state.closed_connections.load(Ordering::Relaxed) == index + 1).then_some(())
        });
    }
}
