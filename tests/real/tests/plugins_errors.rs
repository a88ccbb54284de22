//! The error messages that the bundled plugins report for failed connections.

use std::io::Read;
use std::net::{SocketAddr, UdpSocket};

use real::plugins::{PluginAgent, precompiled_component_path};
use real::servers::{free_address, start_mock_server};
use serde_json::json;

/// Starts a server that closes each connection after one read of at most `length` bytes. Unread bytes cause a reset.
fn start_server_that_hangs_up(length: usize) -> SocketAddr {
    start_mock_server(move |mut stream| drop(stream.read(&mut vec![0; length])))
}

#[test]
fn failed_connections_are_described_without_error_numbers() {
    let files = ["redis", "modbus"].map(|name| (name, precompiled_component_path(name)));
    let agent =
        PluginAgent::start(&files.each_ref().map(|(name, file)| (*name, &**file, r#"network = ["127.0.0.0/8:*"]"#)));
    let cases = [
        (free_address(), "connection refused"),
        (start_server_that_hangs_up(1), "reset"),
        (start_server_that_hangs_up(1024), "the peer closed the connection before its response was complete"),
    ];
    for (number, (address, expected)) in cases.into_iter().enumerate() {
        for (plugin, mut config) in [("redis", json!({})), ("modbus", json!({"register": 0}))] {
            config["address"] = address.to_string().into();
            let name = format!("{plugin}-{number}");
            agent.register(&name, plugin, &config);
            let (_, output) = agent.wait_for_check_result(&name);
            assert!(output.contains(expected) && !output.contains("os error"), "{name}: {output}");
        }
    }
}

#[test]
fn a_udp_error_in_a_script_mentions_the_failed_operation_only_once() {
    let silent = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    // Simulate a closed port with a connected socket. The socket reserves the port, and the kernel refuses datagrams
    // from all senders except the socket's peer.
    let closed = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    let [silent_address, closed_address] = [&silent, &closed].map(|socket| socket.local_addr().expect("an address"));
    closed.connect(silent_address).expect("a peer");
    let agent =
        PluginAgent::start(&[("script", &precompiled_component_path("script"), r#"network = ["127.0.0.1:*"]"#)]);
    for (name, address, call, expected) in [
        ("closed", closed_address, "receive()", format!("could not receive from {closed_address}: connection refused")),
        ("silent", silent_address, "receive()", format!("timed out waiting for a response from {silent_address}")),
        ("long", silent_address, "send('a'.repeat(70000))", format!("could not send to {silent_address}: message")),
    ] {
        let source = format!("const it = udp.connect('{address}', {{timeout_seconds: 1}}); it.send('a'); it.{call}");
        agent.register(name, "script", &json!({"source": source}));
        let (_, output) = agent.wait_for_check_result(name);
        assert!(output.contains(&format!("line 1: {expected}")), "{output}");
    }
}
