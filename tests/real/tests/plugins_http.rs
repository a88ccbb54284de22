//! The HTTP requests of plugins, against servers that behave like embedded devices.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use real::plugins::{PluginAgent, assert_plugin_results, lictor_command, precompiled_component_path};
use real::servers::start_mock_server;
use real::tools::expect_success;
use serde_json::{Value, json};

fn read_head(stream: &TcpStream) -> Vec<String> {
    BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect()
}

/// Starts a server that answers every request with these bytes, and closes the connection.
fn start_device(response: &'static [u8]) -> SocketAddr {
    start_mock_server(move |mut stream| {
        read_head(&stream);
        let _ = stream.write_all(response);
    })
}

fn battery_check_config(device: SocketAddr) -> Value {
    json!({"url": format!("http://{device}/"), "pointer": "/battery"})
}

fn url_grant(devices: impl IntoIterator<Item = SocketAddr>) -> String {
    format!("urls = {:?}", devices.into_iter().map(|device| format!("http://{device}/")).collect::<Vec<_>>())
}

#[test]
fn header_names_are_sent_in_title_case() {
    let device = start_mock_server(|mut stream| {
        let head = read_head(&stream).join("\n");
        let is_known = head.contains("\nHost: ") && head.contains("\nX-Api-Key: k");
        let _ = write!(stream, "HTTP/1.0 {}\r\n\r\n{head}", if is_known { "200 OK" } else { "401 Unauthorized" });
    });
    let config = json!({"url": format!("http://{device}/"), "headers": {"x-api-key": "k"}});
    assert_plugin_results("http-json", &url_grant([device]), &[(config, "passing", "answered 200")]);
}

#[test]
fn an_error_page_is_quoted_only_if_the_request_has_no_credentials() {
    let device = start_device(b"HTTP/1.0 503 Down\r\n\r\ntulip");
    let url = format!("http://{device}/");
    for (headers, is_quoted) in [(json!({}), true), (json!({"Cookie": "a=1"}), false)] {
        let config = json!({"url": url, "headers": headers}).to_string();
        let mut command = lictor_command(&["plugin", "run", &format!("-allow-url={url}"), "-config", &config]);
        let done = command.arg(precompiled_component_path("http-json")).output().expect("the binary starts");
        let output = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
        assert!(output.contains("answered 503") && output.contains("tulip") == is_quoted, "{output}");
    }
}

#[test]
fn the_http_client_tolerates_the_malformed_responses_that_curl_accepts() {
    let responses: [&[u8]; 8] = [
        b"HTTP/1.1 200 OK\r\nContent-Length : 15\r\n\r\n{\"battery\": 87}padding",
        b"HTTP/1.1 200 OK\r\nServer: UPS\r\n\tversion 2\r\n\r\n{\"battery\": 87}",
        b"HTTP/1.1 200 OK\r\nno colon\r\nBad Name: 1\r\n: empty\r\n\r\n{\"battery\": 87}",
        b"HTTP/1.1   200   OK\r\n\r\n{\"battery\": 87}",
        b"HTTP/1.0 200\n\n{\"battery\": 87}",
        b"HTTP/1.1 200 OK\r\n\r\n\xef\xbb\xbf{\"battery\": 87}",
        b"HTTP/1.1 200 OK\r\n\r\n{\"battery\": 87}\0",
        b"HTTP/1.1 200 OK\r\n\r\n{\"battery\": 87, \"unit\": \"\xb0C\"}",
    ];
    let devices = responses.map(start_device);
    let cases = devices.map(|device| (battery_check_config(device), "passing", "is 87"));
    assert_plugin_results("http-json", &url_grant(devices), &cases);
}

#[test]
fn a_truncated_or_invalid_response_is_explained() {
    let truncated = "closed the connection before its response was complete";
    let invalid = "is not valid HTTP";
    let responses: [(&[u8], _); 4] = [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{\"battery\": 87}", truncated),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nf\r\n{\"battery\": 87}\r\n", truncated),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{\"battery\": 87}", invalid),
        (b"SSH-2.0-dropbear\r\n", invalid),
    ];
    let devices = responses.map(|(response, part)| (start_device(response), part));
    let cases = devices.map(|(device, part)| (battery_check_config(device), "critical", part));
    assert_plugin_results("http-json", &url_grant(devices.map(|(device, _)| device)), &cases);
}

#[test]
fn a_body_that_stalls_is_reported_as_a_timeout() {
    let device = start_mock_server(|mut stream| {
        read_head(&stream);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{");
        // Stall until the client closes the connection. No second request arrives, so this read blocks until then.
        read_head(&stream);
    });
    let config = json!({"url": format!("http://{device}/"), "timeout_seconds": 1});
    assert_plugin_results("http-json", &url_grant([device]), &[(config, "critical", "timed out waiting")]);
}

#[test]
fn a_check_with_tls_pins_reports_that_an_http_url_lacks_tls() {
    let [granted, ungranted] = [(); 2].map(|()| start_device(b"HTTP/1.0 200 OK\r\n\r\n"));
    let agent = PluginAgent::start(&[("http", &precompiled_component_path("http-json"), &url_grant([granted]))]);
    let pinned = |device| json!({"Config": battery_check_config(device), "TLSPins": ["ab".repeat(32)]});
    agent.assert_results_with_check_fields(
        "http",
        &[granted, ungranted].map(|it| (pinned(it), "critical", "without TLS")),
    );
    for name in ["http-0", "http-1"] {
        let (_, output) = agent.wait_for_check_result(name);
        assert!(output.lines().count() == 1 && !output.contains("allow.urls"), "{output}");
    }
}

#[test]
fn a_request_has_default_headers_unless_it_sets_its_own() {
    let device = start_mock_server(|mut stream| {
        let mut head = read_head(&stream);
        head.retain(|line| line.starts_with("Accept") || line.starts_with("User-Agent"));
        head.sort();
        let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\n{head:?}");
    });
    let config = |headers| json!({"url": format!("http://{device}/"), "pointer": "", "headers": headers});
    let cases = [
        (config(json!({})), "passing", r#"["Accept: */*","User-Agent: lictor"]"#),
        (config(json!({"Accept": "a/b", "user-agent": "c"})), "passing", r#"["Accept: a/b","User-Agent: c"]"#),
    ];
    assert_plugin_results("http-json", &url_grant([device]), &cases);
}

#[test]
fn an_accepted_notification_is_delivered_whatever_the_response_body_is() {
    for header in ["Content-Encoding: br", "Content-Encoding: gzip", "Content-Length: 99"] {
        let receiver = start_mock_server(move |mut stream| {
            let mut reader = BufReader::new(&stream);
            let head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let length = head.filter_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok()).last();
            reader.read_exact(&mut vec![0; length.unwrap()]).unwrap();
            let _ = write!(stream, "HTTP/1.1 200 OK\r\n{header}\r\n\r\nok");
        });
        let url = format!("http://{receiver}/");
        let config = json!({"url": url}).to_string();
        let mut command = lictor_command(&["plugin", "run", "-cpu=2s", "-allow-url", &url, "-config", &config]);
        expect_success(command.arg(precompiled_component_path("webhook")).output().unwrap());
    }
}
