//! Runs the check plugins in `plugins/` against real and mock servers: success, exceeded thresholds, refused
//! connections, wrong credentials and garbage responses.

use std::net::SocketAddr;

use real::plugins::{PluginAgent, assert_plugin_results, precompiled_component_path};
use real::servers::{self, free_address};
use serde_json::{Value, json};

fn network_grant(address: SocketAddr) -> String {
    format!("network = [\"{address}\"]")
}

/// Returns a config with the server's address and the fields of `more`.
fn config_with_address(address: SocketAddr, more: Value) -> Value {
    let mut config = json!({"address": address.to_string()});
    let fields = more.as_object().expect("an object").clone();
    config.as_object_mut().expect("an object").extend(fields);
    config
}

/// Asserts that the `redis`, `postgres`, `mqtt`, `modbus` and `tls-expiry` checks are critical for `address`, with
/// `part` in their output.
fn assert_all_checks_critical(address: SocketAddr, part: &'static str) {
    let connecting = [
        ("redis", json!({})),
        ("postgres", json!({"user": "postgres"})),
        ("mqtt", json!({})),
        ("modbus", json!({"register": 0})),
        ("tls-expiry", json!({"server_name": "localhost"})),
    ];
    let files = connecting.each_ref().map(|(name, _)| precompiled_component_path(name));
    let allow = network_grant(address);
    let plugins: Vec<_> =
        connecting.iter().zip(&files).map(|((name, _), file)| (*name, file.as_path(), allow.as_str())).collect();
    let cases = connecting.map(|(name, more)| (name, (config_with_address(address, more), "critical", part)));
    PluginAgent::start(&plugins).assert_check_results(&cases);
}

#[test]
fn the_redis_check_sends_a_ping_and_evaluates_an_info_field() {
    let server = servers::start_redis("secret");
    let ask = |more| config_with_address(server.address, more);
    let cases = [
        (ask(json!({"password": "secret"})), "passing", "PONG"),
        (ask(json!({"password": "secret", "field": "connected_clients", "warning_above": 0})), "warning", "above 0"),
        (ask(json!({"password": "secret", "field": "used_memory", "critical_above": 1})), "critical", "above 1"),
        (ask(json!({"password": "secret", "field": "role", "equals": "master"})), "passing", "role is master"),
        (ask(json!({"password": "wrong"})), "critical", "could not log in"),
        (ask(json!({})), "critical", "NOAUTH"),
    ];
    assert_plugin_results("redis", &network_grant(server.address), &cases);
}

#[test]
fn the_mqtt_check_verifies_that_a_test_message_is_delivered() {
    let broker = servers::start_mosquitto();
    let ask = |more| config_with_address(broker.address, more);
    let cases = [
        (
            ask(json!({"username": "edge", "password": "secret", "topic": "a/b"})),
            "passing",
            "the test message was delivered",
        ),
        (
            ask(json!({"username": "edge", "password": "secret", "warning_seconds": 0})),
            "warning",
            "connected to the broker",
        ),
        (ask(json!({"username": "edge", "password": "wrong"})), "critical", "not authorized"),
    ];
    assert_plugin_results("mqtt", &network_grant(broker.address), &cases);
}

#[test]
fn the_modbus_check_decodes_several_register_types() {
    let device = servers::start_modbus_device(vec![258, 0xfffe, 0x4148, 0]);
    let ask = |more| config_with_address(device, more);
    let cases = [
        (ask(json!({"register": 0})), "passing", "is 258"),
        (ask(json!({"register": 1, "type": "i16", "critical_below": 0})), "critical", "is -2, below 0"),
        (ask(json!({"register": 2, "type": "f32", "warning_above": 12})), "warning", "is 12.5, above 12"),
        (ask(json!({"register": 9, "table": "input", "scale": 0.5})), "passing", "is 3.5"),
        (ask(json!({"register": 9})), "critical", "no such register"),
    ];
    assert_plugin_results("modbus", &network_grant(device), &cases);
}

#[test]
fn the_tls_expiry_check_works_with_tls_1_2_and_1_3() {
    let servers = [(90, "-tls1_3", "passing"), (20, "-tls1_2", "warning"), (3, "-tls1_3", "critical")]
        .map(|(days, version, status)| (servers::start_tls_server(days, &[version]), status));
    let cases = servers.each_ref().map(|(server, status)| {
        (config_with_address(server.address, json!({"server_name": "localhost"})), *status, "more days")
    });
    assert_plugin_results("tls-expiry", "network = [\"127.0.0.0/8:*\"]", &cases);
}

#[test]
fn the_http_json_check_evaluates_status_and_json_fields() {
    let server = servers::start_fixed_http_server("200 OK", r#"{"queue": {"depth": 7}}"#);
    let url = format!("http://{server}/status");
    let cases = [
        (json!({"url": url}), "passing", "answered 200"),
        (json!({"url": url, "pointer": "/queue/depth", "warning_above": 5}), "warning", "is 7, above 5"),
        (json!({"url": url, "status": 204}), "critical", "answered 200, not 204"),
        (json!({"url": format!("http://{server}/other")}), "critical", "grant"),
    ];
    assert_plugin_results("http-json", &format!("urls = [\"{url}\"]"), &cases);
}

#[test]
fn a_check_turns_critical_if_its_server_is_unreachable() {
    assert_all_checks_critical(free_address(), "could not connect");
}

#[test]
fn a_check_turns_critical_if_its_server_sends_endless_garbage() {
    assert_all_checks_critical(servers::start_random_bytes_server(), "");
}
