//! Smoke tests for every build and platform: startup, registration, checks, DNS, durability after `kill -9`, plugins,
//! and joining as a client.
//!
//! These tests run with the normal test suite. `just cross` also runs them for each binary in `dist/`, using the
//! variables `LICTOR` (the build under test), `LICTOR_PEER` (the build that the tested agent joins) and `LICTOR_PLUGIN`
//! (a plugin that the tested agent can load).

use std::net::{Ipv4Addr, TcpListener};
use std::{env, fs};

use real::address::unique_address;
use real::agent::{Agent, Binary, write_config_file};
use real::guests::guest_component;
use real::http::Connection;
use real::tools::installed_tool_command;
use serde_json::{Value, json};

fn put(address: Ipv4Addr, path: &str, body: &Value) {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let answer = connection.request("PUT", path, body.to_string().as_bytes()).expect("the agent answers");
    assert_eq!(answer.status, 200, "{path}: {}", answer.text());
}

/// Waits with blocking queries until a service's first check has this status.
fn wait_for_status(address: Ipv4Addr, service: &str, status: &str) -> Value {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let mut index = "0".to_owned();
    loop {
        let path = format!("/v1/health/checks/{service}?wait=30s&index={index}");
        let answer = connection.request("GET", &path, b"").expect("the agent answers");
        let mut found: Value = serde_json::from_str(&answer.text()).expect("JSON");
        if found[0]["Status"] == status {
            return found[0].take();
        }
        let next = answer.header("x-consul-index").expect("a read has an index").to_owned();
        assert_ne!(next, index, "nothing changes any more: {found}");
        index = next;
    }
}

/// Resolves `name` for one record type, and returns one line per record.
fn dig(address: Ipv4Addr, name: &str, kind: &str) -> String {
    let arguments = ["+short", "+tries=1", "-p", "8600", &format!("@{address}"), name, kind];
    let output = installed_tool_command("dig").args(arguments).output().expect("dig can be started: run tests/setup");
    assert!(output.status.success(), "dig: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_service_is_registered_checked_and_found_by_name() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    let server = TcpListener::bind((agent.address, 0)).expect("a free port");
    let port = server.local_addr().expect("it listens").port();
    let target = format!("{}:{port}", agent.address);
    let check = json!({ "TCP": target, "Interval": "1s", "Timeout": "5s" });
    put(agent.address, "/v1/agent/service/register", &json!({ "Name": "web", "Port": port, "Check": check }));

    wait_for_status(agent.address, "web", "passing");
    assert_eq!(dig(agent.address, "web.service.consul", "A"), format!("{}\n", agent.address));
    assert!(dig(agent.address, "web.service.consul", "SRV").contains(&port.to_string()));

    drop(server);
    wait_for_status(agent.address, "web", "critical");
    assert_eq!(dig(agent.address, "web.service.consul", "A"), "");
}

#[test]
fn acknowledged_writes_survive_kill_9() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let data_dir = format!("-data-dir={}", folder.path().display());
    let address = unique_address();
    let arguments = ["-server", "-bootstrap", "-node=smoke", &data_dir];
    let mut agent = Agent::start_at(address, Binary::Lictor, &arguments);
    agent.wait_for_leadership();
    for number in 0..50 {
        put(address, &format!("/v1/kv/smoke/{number}"), &json!(number));
    }
    agent.kill();

    let mut agent = Agent::start_at(address, Binary::Lictor, &arguments);
    agent.wait_for_leadership();
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    for number in 0..50 {
        let answer = connection.request("GET", &format!("/v1/kv/smoke/{number}?raw"), b"").expect("an answer");
        assert_eq!(answer.text(), number.to_string());
    }
}

#[test]
fn a_plugin_loads_and_runs_as_a_check() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let plugin = env::var_os("LICTOR_PLUGIN").map_or_else(
        || {
            let file = folder.path().join("trivial.wasm");
            fs::write(&file, guest_component("trivial")).expect("a temporary folder is writable");
            file
        },
        Into::into,
    );
    let text = format!(
        "plugin \"trivial\" {{ path = {plugin:?} }}
         service {{ name = \"web\" check {{ plugin = \"trivial\" interval = \"1s\" }} }}"
    );
    let config = format!("-config-file={}", write_config_file(folder.path(), "agent.hcl", &text));
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &config]);
    agent.wait_for_line("activated a plugin version");
    wait_for_status(agent.address, "web", "passing");
}

#[test]
fn a_client_joins_a_server_and_syncs_its_services() {
    let mut server = Agent::start(Binary::Peer, &["-dev", "-node=server"]);
    server.wait_for_leadership();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let data_dir = format!("-data-dir={}", folder.path().display());
    let join = format!("-retry-join={}", server.address);
    let mut client = Agent::start(Binary::Lictor, &["-node=client", &data_dir, &join]);
    client.wait_for_line("agent running!");
    let check = json!({ "TTL": "600s", "Status": "passing" });
    put(client.address, "/v1/agent/service/register", &json!({ "Name": "edge", "Port": 80, "Check": check }));

    let seen = wait_for_status(server.address, "edge", "passing");
    assert_eq!(seen["Node"], "client");
    put(client.address, "/v1/kv/from/client", &json!("said"));
    let mut connection = Connection::open(server.address).expect("the server accepts connections");
    let answer = connection.request("GET", "/v1/kv/from/client?raw", b"").expect("the server answers");
    assert_eq!(answer.text(), "\"said\"");
}
