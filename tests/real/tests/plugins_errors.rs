//! The words in which the bundled plugins report failed connections.

use std::io::Read;
use std::net::SocketAddr;

use real::plugins::{PluginAgent, built_component_path};
use real::servers::{free_address, mock_server};
use serde_json::json;

/// Starts a server that closes each connection after one read of at most `length` bytes. Unread bytes cause a reset.
fn start_closing_server(length: usize) -> SocketAddr {
    mock_server(move |mut stream| drop(stream.read(&mut vec![0; length])))
}

#[test]
fn failed_connections_are_described_without_error_numbers() {
    let files = ["redis", "modbus"].map(|name| (name, built_component_path(name)));
    let agent =
        PluginAgent::start(&files.each_ref().map(|(name, file)| (*name, &**file, r#"network = ["127.0.0.0/8:*"]"#)));
    let cases = [
        (free_address(), "connection refused"),
        (start_closing_server(1), "reset"),
        (start_closing_server(1024), "the peer closed the connection before its response was complete"),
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
