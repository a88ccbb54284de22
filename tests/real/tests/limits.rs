//! Socket-level limits: oversized bodies, too many connections, and writes from disallowed networks.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};

use real::Binary;
use real::agent::{AGENT_TIMEOUT, Agent, write_config_file};
use real::http::{Connection, Response};

fn start_leader(binary: Binary, arguments: &[&str]) -> Agent {
    let mut agent = Agent::start(binary, &[&["-dev", "-hcl=ports { grpc = -1 }"], arguments].concat());
    agent.wait_for_leadership();
    agent
}

fn put(address: Ipv4Addr, path: &str, body: &[u8]) -> Response {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    connection.request("PUT", path, body).expect("the agent answers")
}

/// Sends a chunked body, without a content length.
fn put_chunks(address: Ipv4Addr, path: &str, chunk: &[u8], count: usize) -> Response {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let head = format!("PUT {path} HTTP/1.1\r\nHost: agent\r\nTransfer-Encoding: chunked\r\n\r\n");
    connection.send(head.as_bytes()).expect("the agent reads");
    let head = format!("{:x}\r\n", chunk.len());
    let sent = (0..count).try_for_each(|_| connection.send(&[head.as_bytes(), chunk, b"\r\n"].concat()));
    // The agent may respond before it has read the whole body.
    let _ = sent.and_then(|()| connection.send(b"0\r\n\r\n"));
    connection.read_response().expect("the agent answers")
}

/// The number of bytes that clients keep sending after the response starts. It far exceeds the kernel's socket buffers.
const BYTES_SENT_AFTER_RESPONSE: usize = 16 << 20;

/// Sends `head`, waits for the response to start, and sends more data before reading the response. This mimics clients
/// that write the whole request first.
fn response_after_sending_body(address: Ipv4Addr, head: &str) -> Response {
    let mut stream = TcpStream::connect((address, 8500)).expect("the agent accepts connections");
    stream.set_read_timeout(Some(AGENT_TIMEOUT)).expect("a good timeout");
    stream.write_all(head.as_bytes()).expect("the agent reads");
    stream.peek(&mut [0]).expect("the agent answers before it has everything");
    let piece = [b'x'; 64 << 10];
    for _ in 0..BYTES_SENT_AFTER_RESPONSE / piece.len() {
        stream.write_all(&piece).expect("the agent lets its client finish");
    }
    Connection::from_stream(stream)
        .and_then(|mut connection| connection.read_response())
        .expect("the answer is still there")
}

fn put_request_head(path: &str, bytes: usize) -> String {
    format!("PUT {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {bytes}\r\n\r\n")
}

#[test]
fn a_client_receives_the_rejection_of_its_request_even_if_it_keeps_sending() {
    let agent = start_leader(Binary::Lictor, &[]);
    let refusals = [
        (put_request_head("/v1/kv/a", BYTES_SENT_AFTER_RESPONSE), 413),
        (put_request_head("/v1/txn", BYTES_SENT_AFTER_RESPONSE), 413),
        (put_request_head("/v1/agent/service/register", BYTES_SENT_AFTER_RESPONSE), 413),
        (put_request_head("/v1/kv/%zz", BYTES_SENT_AFTER_RESPONSE), 400),
        ("PUT /v1/kv/a HTTP/1.1\r\nContent-Length: many\r\n\r\n".to_owned(), 400),
        (format!("PUT /v1/kv/a HTTP/1.1\r\nLong: {}", "x".repeat(64 << 10)), 431),
    ];
    for (head, status) in refusals {
        let answer = response_after_sending_body(agent.address, &head);
        assert_eq!(answer.status, status, "{}: {}", &head[..40], answer.text());
    }
}

#[test]
fn a_client_receives_the_memory_limit_error_even_if_it_keeps_sending() {
    let agent = start_leader(Binary::Lictor, &["-hcl=limits { memory = \"1GiB\" kv_max_value_size = 200000000 }"]);
    // Two bodies of this size exceed the shared budget, which is 25% of the memory limit.
    let head = put_request_head("/v1/kv/a", 150_000_000);
    let mut first = TcpStream::connect((agent.address, 8500)).expect("the agent accepts connections");
    first.set_read_timeout(Some(AGENT_TIMEOUT)).expect("a good timeout");
    let expecting = head.replace("Host: x", "Host: x\r\nExpect: 100-continue");
    first.write_all(expecting.as_bytes()).expect("the agent reads");
    first.peek(&mut [0]).expect("the agent asks for the body, for which it has made room");

    let answer = response_after_sending_body(agent.address, &head);

    assert_eq!(answer.status, 503, "{}", answer.text());
}

#[test]
fn a_client_receives_the_connection_limit_error_even_if_it_keeps_sending() {
    let agent = start_leader(Binary::Lictor, &["-hcl=limits { http_max_conns_per_client = 1 }"]);
    let mut only = Connection::open(agent.address).expect("the agent accepts connections");
    assert_eq!(only.request("GET", "/v1/status/leader", b"").expect("within the limit").status, 200);
    assert_eq!(
        response_after_sending_body(agent.address, &put_request_head("/v1/kv/a", BYTES_SENT_AFTER_RESPONSE)).status,
        429
    );
}

#[test]
fn an_oversized_content_length_is_rejected_with_consuls_message() {
    let mut said = Vec::new();
    for binary in [Binary::Consul, Binary::Lictor] {
        let agent = start_leader(binary, &[]);
        let body = vec![b'x'; 512 * 1024 + 1];
        let fits = put(agent.address, "/v1/kv/fits", &body[1..]);
        assert_eq!((fits.status, fits.text().trim_end()), (200, "true"), "{binary:?}");
        let refused = ["/v1/kv/big", "/v1/txn"].map(|path| {
            let response = put(agent.address, path, &body);
            (response.status, response.text())
        });
        said.push(refused);
    }
    assert_eq!(said[0][0].0, 413);
    assert_eq!(said[0], said[1]);
}

/// Checks a deliberate difference from Consul. Consul stores an oversized chunked KV value in full, and reads other
/// chunked bodies until it runs out of memory.
#[test]
fn an_oversized_chunked_body_is_rejected() {
    let agent = start_leader(Binary::Lictor, &[]);
    let chunk = vec![b'x'; 128 * 1024];
    for (path, fitting, setting) in [
        ("/v1/kv/a", 4, "kv_max_value_size"),
        ("/v1/txn", 4, "txn_max_req_len"),
        ("/v1/catalog/register", 8, "http_config"),
    ] {
        let fits = put_chunks(agent.address, path, &chunk, fitting);
        assert_ne!(fits.status, 413, "{path}");
        let refused = put_chunks(agent.address, path, &chunk, fitting + 1);
        assert_eq!(refused.status, 413, "{path}");
        assert!(refused.text().contains(setting), "{path}: {}", refused.text());
    }
}

#[test]
fn excess_connections_are_rejected_and_existing_ones_stay_open() {
    for binary in [Binary::Consul, Binary::Lictor] {
        let agent = start_leader(binary, &["-hcl=limits { http_max_conns_per_client = 3 }"]);
        let mut open: Vec<_> = (0..3).map(|_| Connection::open(agent.address).expect("within the limit")).collect();
        for connection in &mut open {
            assert_eq!(connection.request("GET", "/v1/status/leader", b"").expect("within the limit").status, 200);
        }
        let refused = Connection::open(agent.address).expect("it is accepted first").read_response();
        // Consul closes right after responding, which may reset the connection before the response is read.
        if let Ok(refused) = refused {
            assert_eq!(refused.status, 429, "{binary:?}");
        } else {
            assert_eq!(binary, Binary::Consul);
        }
        let kept = open[0].request("GET", "/v1/status/leader", b"").expect("it is kept");
        assert_eq!(kept.status, 200, "{binary:?}");
    }
}

#[test]
fn closing_a_connection_frees_its_slot() {
    let agent = start_leader(Binary::Lictor, &["-hcl=limits { http_max_conns_per_client = 1 }"]);
    for _ in 0..20 {
        // The agent notices a closed connection slightly after the client closes it, and rejects new connections until
        // then.
        loop {
            let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
            if connection.request("GET", "/v1/status/leader", b"").is_ok_and(|response| response.status == 200) {
                break;
            }
        }
    }
}

#[test]
fn writes_from_disallowed_networks_are_rejected_with_consuls_message() {
    let mut said = Vec::new();
    for binary in [Binary::Consul, Binary::Lictor] {
        let agent = start_leader(binary, &["-hcl=http_config { allow_write_http_from = [\"10.0.0.0/8\"] }"]);
        let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
        let tried = [("PUT", "/v1/kv/a"), ("GET", "/v1/kv/a"), ("DELETE", "/v1/kv/a"), ("OPTIONS", "/v1/kv/a")];
        said.push(tried.map(|(method, path)| {
            let response = connection.request(method, path, b"").expect("the agent answers");
            (response.status, response.text())
        }));
    }
    assert_eq!(said[0][0], (403, "Access is restricted".to_owned()));
    assert_eq!(said[0], said[1]);
}

#[test]
fn writes_from_allowed_networks_are_accepted() {
    let agent = start_leader(
        Binary::Lictor,
        &["-hcl=http_config { allow_write_http_from = [\"10.0.0.0/8\", \"127.0.0.0/8\"] }"],
    );
    assert_eq!(put(agent.address, "/v1/kv/a", b"1").status, 200);
}

#[test]
fn a_stale_unix_socket_is_replaced_by_a_socket_with_the_configured_mode() {
    for binary in [Binary::Consul, Binary::Lictor] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("http.sock");
        drop(UnixListener::bind(&path).expect("a temporary folder is writable"));
        let text =
            format!(r#"{{"addresses": {{"http": "unix://{}"}}, "unix_sockets": {{"mode": "0640"}}}}"#, path.display());
        let config = write_config_file(folder.path(), "unix.json", &text);
        let _agent = start_leader(binary, &[&format!("-config-file={config}")]);

        let mode = fs::metadata(&path).expect("the socket is there").permissions().mode();
        assert_eq!(mode & 0o777, 0o640, "{binary:?}");
        let mut stream = UnixStream::connect(&path).expect("the agent listens");
        stream.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").expect("it reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("it answers");
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{binary:?}: {answer}");
    }
}
