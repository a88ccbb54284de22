//! The agent process lifecycle: signals, restarts, reloads and startup failures.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::Connection;
use real::pool::poll_until;
use rustix::process::Signal;

fn start_persistent_server(data_dir: &Path, more: &[&str]) -> Agent {
    let data_dir = format!("-data-dir={}", data_dir.display());
    let mut arguments = vec!["-server", "-bootstrap", "-node=life", &data_dir];
    arguments.extend(more);
    let mut agent = Agent::start(Binary::Lictor, &arguments);
    agent.wait_for_leadership();
    agent
}

fn get(agent: &Agent, path: &str) -> String {
    let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
    connection.request("GET", path, b"").expect("the agent answers").text()
}

/// Waits with blocking queries until the response contains `text`.
fn wait_until_response_contains(agent: &Agent, path: &str, text: &str) {
    let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
    let mut index = 0;
    loop {
        let path = format!("{path}?wait=20s&index={index}");
        let answer = connection.request("GET", &path, b"").expect("the agent answers");
        if answer.text().contains(text) {
            return;
        }
        let now = answer.header("x-consul-index").and_then(|index| index.parse().ok()).expect("a read has an index");
        assert_ne!(now, index, "{path} never says {text:?}");
        index = now;
    }
}

fn put(agent: &Agent, path: &str, body: &str) -> u16 {
    let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
    connection.request("PUT", path, body.as_bytes()).expect("the agent answers").status
}

#[test]
fn the_agent_exits_on_sigint_as_consul_does() {
    for binary in [Binary::Consul, Binary::Lictor] {
        let mut agent = Agent::start(binary, &["-dev"]);
        agent.wait_for_leadership();
        agent.signal(Signal::INT);
        let (code, said) = agent.wait();
        assert_eq!(code, 1, "{binary:?}: an interrupted server has not left; it said:\n{said}");
    }
}

#[test]
fn validation_rejects_definitions_and_certificates_that_would_prevent_startup() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path().join("data");
    let validate = |text: &str| {
        let mut command = std::process::Command::new(Binary::Lictor.path());
        command.args(["agent", "-validate", "-bind=127.0.0.1", "-hcl", text, "-data-dir"]).arg(&data_dir);
        let output = command.output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let script = r#"check { name = "a" args = ["true"] interval = "1s" }"#;
    for (text, reason) in [
        (script, "Scripts are disabled"),
        (r#"check { name = "a" ttl = "1s" service_id = "gone" }"#, r#"ServiceID "gone" does not exist"#),
        (r#"verify_outgoing = true ca_file = "/missing/ca.pem""#, "/missing/ca.pem"),
    ] {
        let (is_valid, output) = validate(text);
        assert!(!is_valid && output.contains(reason), "{text}: {output}");
    }
    let (is_valid, output) = validate(&format!("enable_local_script_checks = true {script}"));
    assert!(is_valid && !data_dir.exists(), "{output}");
}

#[test]
fn the_agent_exits_with_code_0_after_a_leave_request() {
    for binary in [Binary::Consul, Binary::Lictor] {
        let mut agent = Agent::start(binary, &["-dev"]);
        agent.wait_for_leadership();
        assert_eq!(put(&agent, "/v1/agent/leave", ""), 200);
        assert_eq!(agent.wait().0, 0, "{binary:?}");
    }
}

#[test]
fn services_and_ttl_states_survive_a_restart() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let agent = start_persistent_server(folder.path(), &[]);
    let service = r#"{"ID": "db-1", "Name": "db", "Port": 5432, "Check": {"TTL": "1h"}}"#;
    assert_eq!(put(&agent, "/v1/agent/service/register", service), 200);
    assert_eq!(put(&agent, "/v1/agent/check/pass/service:db-1?note=fine", ""), 200);
    agent.signal(Signal::INT);
    agent.wait();

    let agent = start_persistent_server(folder.path(), &[]);
    let checks: serde_json::Value = serde_json::from_str(&get(&agent, "/v1/agent/checks")).expect("JSON");
    assert_eq!(checks["service:db-1"]["Status"], "passing");
    assert_eq!(checks["service:db-1"]["Output"], "fine");
    assert!(get(&agent, "/v1/agent/services").contains("\"db-1\""));
}

#[test]
fn sighup_loads_new_definitions_and_a_failed_reload_keeps_the_old_ones() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let data = folder.path().join("data");
    let config_dir = folder.path().join("config");
    fs::create_dir_all(&config_dir).expect("a temporary folder is writable");
    write_config_file(&config_dir, "one.hcl", "service { name = \"one\" port = 1 }");
    let mut agent = start_persistent_server(&data, &[&format!("-config-dir={}", config_dir.display())]);
    assert!(get(&agent, "/v1/agent/services").contains("\"one\""));

    write_config_file(&config_dir, "two.json", r#"{"service": {"name": "two", "port": 2}}"#);
    agent.signal(Signal::HUP);
    agent.wait_for_line("Configuration reload complete");
    assert!(get(&agent, "/v1/agent/services").contains("\"two\""));

    write_config_file(&config_dir, "three.json", r#"{"servise": {}}"#);
    assert_eq!(put(&agent, "/v1/agent/reload", ""), 500);
    let services = get(&agent, "/v1/agent/services");
    assert!(services.contains("\"one\"") && services.contains("\"two\""), "{services}");
}

#[test]
fn a_reload_fails_for_a_restriction_that_needs_a_restart_and_applies_the_rest() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let configure = |text: &str| write_config_file(folder.path(), "agent.hcl", text);
    let mut agent = start_persistent_server(&folder.path().join("data"), &["-config-file", &configure("")]);
    let key = "q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA=";
    for (place, (text, names)) in [
        (r#"acl { enabled = true default_policy = "deny" }"#, "acl.enabled, acl.default_policy"),
        (&format!("plugin_trust = [{key:?}] log_json = true"), "plugin_trust"),
        (&format!("encrypt = {key:?}"), "encrypt"),
        (r#"http_config { block_endpoints = ["/v1/kv"] }"#, "http_config.block_endpoints"),
    ]
    .into_iter()
    .enumerate()
    {
        configure(&format!("{text}\nservice {{ name = \"web{place}\" }}"));
        // The restriction stays unapplied, so a second reload fails too.
        for _ in 0..2 {
            let (is_success, output) = agent.run_cli(&["reload"]);
            assert!(!is_success && output.contains(&format!("changes to {names} are not in effect")), "{output}");
        }
        assert!(get(&agent, "/v1/agent/services").contains(&format!("web{place}")));
    }
    let report = agent.run_cli(&["doctor"]).1;
    assert!(report.contains("http_config.block_endpoints require a restart") && !report.contains("may not start"));

    configure("limits { rpc_rate = 1 }");
    agent.signal(Signal::HUP);
    assert!(agent.wait_for_line("limits.rpc_rate are not in effect").contains("Reload failed"));

    configure("acl { enabled = false } retry_max = 3");
    agent.run_cli_ok(&["reload"]);
    agent.wait_for_line("changes to retry_max take effect only after a restart");
}

#[test]
fn a_reload_accepts_a_new_gossip_key_only_once_the_keyring_has_it() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let configure = |key: &str| write_config_file(folder.path(), "agent.hcl", &format!("encrypt = {key:?}"));
    let [old, new] = ["A", "B"].map(|letter| letter.repeat(42) + "A=");
    let agent = start_persistent_server(&folder.path().join("data"), &["-config-file", &configure(&old)]);
    configure(&new);
    let (is_success, output) = agent.run_cli(&["reload"]);
    assert!(!is_success && output.contains("lictor keyring") && !output.contains(&new), "{output}");

    agent.run_cli_ok(&["keyring", "-install", &new]);
    agent.run_cli_ok(&["reload"]);
}

#[test]
fn a_reload_changes_the_metadata_of_the_node() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let config = write_config_file(folder.path(), "meta.hcl", "node_meta { rack = \"one\" }");
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-file={config}")]);
    agent.wait_for_leadership();
    write_config_file(folder.path(), "meta.hcl", "node_meta { rack = \"two\" }");
    assert_eq!(put(&agent, "/v1/agent/reload", ""), 200);
    assert!(get(&agent, "/v1/agent/self").contains("\"rack\": \"two\""));
    wait_until_response_contains(&agent, "/v1/catalog/nodes", "\"rack\": \"two\"");
}

#[test]
fn startup_fails_if_a_definition_cannot_be_registered() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for (name, definition, reason) in [
        (
            "script.hcl",
            "service { name = \"web\" check { args = [\"true\"] interval = \"1s\" } }",
            "Failed to register service \"web\": Scripts are disabled on this agent; to enable, configure \
             'enable_script_checks' or 'enable_local_script_checks' to true",
        ),
        (
            "orphan.hcl",
            "check { name = \"orphan\" ttl = \"1h\" service_id = \"nope\" }",
            "Failed to register check 'orphan': ServiceID \"nope\" does not exist",
        ),
    ] {
        let config = format!("-config-file={}", write_config_file(folder.path(), name, definition));
        for binary in [Binary::Consul, Binary::Lictor] {
            let (code, said) = Agent::start(binary, &["-dev", &config]).wait();
            // The log may or may not escape quotes with a backslash.
            let said = said.replace('\\', "");
            assert!(code == 1 && said.contains(reason), "{binary:?} exits with {code} and says:\n{said}");
        }
    }
}

#[test]
fn the_api_answers_on_a_unix_socket() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let socket = folder.path().join("api.sock");
    let config = format!(r#"{{"addresses": {{"http": "unix://{}"}}}}"#, socket.display());
    let config = write_config_file(folder.path(), "socket.json", &config);
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-file={config}")]);
    agent.wait_for_leadership();
    let mut stream = UnixStream::connect(&socket).expect("the socket is there");
    stream.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").expect("it reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("it answers");
    assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.contains(":8300"), "{answer}");
}

#[test]
fn startup_fails_if_a_port_is_in_use_and_the_error_includes_the_address() {
    let mut first = Agent::start(Binary::Lictor, &["-dev"]);
    first.wait_for_leadership();
    let (code, said) = Agent::start_at(first.address, Binary::Lictor, &["-dev"]).wait();
    assert_eq!(code, 1);
    assert!(said.contains("address already in use") && said.contains(&first.address.to_string()), "{said}");
}

#[test]
fn two_agents_cannot_share_a_data_dir() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let first = start_persistent_server(folder.path(), &[]);
    assert_eq!(put(&first, "/v1/kv/a", "kept"), 200);
    let data_dir = format!("-data-dir={}", folder.path().display());
    let (code, said) = Agent::start_at(unique_address(), Binary::Lictor, &["-server", "-bootstrap", &data_dir]).wait();
    assert_eq!(code, 1);
    assert!(said.contains("in use by another agent"), "{said}");
    assert_eq!(get(&first, "/v1/kv/a?raw"), "kept");
}

#[test]
fn startup_fails_if_data_dir_is_a_file_and_the_file_is_not_modified() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = write_config_file(folder.path(), "data", "not a folder");
    let (code, said) = Agent::start(Binary::Lictor, &["-server", "-bootstrap", &format!("-data-dir={file}")]).wait();
    assert_eq!(code, 1);
    assert!(said.contains(&file), "{said}");
    assert_eq!(fs::read_to_string(&file).expect("it is still there"), "not a folder");
}

#[test]
fn a_full_disk_loses_no_acknowledged_writes() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let data_dir = format!("-data-dir={}", folder.path().display());
    let address = unique_address();
    let arguments = ["-server", "-bootstrap", "-node=life", &data_dir];
    let mut agent = Agent::start_with_full_disk(address, 4096, &arguments);
    agent.wait_for_leadership();
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let value = vec![b'x'; 100_000];
    let acknowledged = (0..1000)
        .take_while(|number| {
            let answer = connection.request("PUT", &format!("/v1/kv/full/{number}"), &value);
            answer.is_ok_and(|answer| answer.status == 200)
        })
        .count();
    assert!((1..1000).contains(&acknowledged), "the disk should fill up: {acknowledged} writes went through");
    assert_eq!(get(&agent, "/v1/kv/full/0?raw").len(), value.len(), "reads continue");
    agent.signal(Signal::INT);
    agent.wait();

    let mut agent = Agent::start_at(address, Binary::Lictor, &arguments);
    agent.wait_for_leadership();
    for number in 0..acknowledged {
        assert_eq!(get(&agent, &format!("/v1/kv/full/{number}?raw")).len(), value.len(), "write {number} was lost");
    }
}

#[test]
fn an_idle_server_writes_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let agent = start_persistent_server(folder.path(), &[]);
    wait_until_response_contains(&agent, "/v1/catalog/node/life", "consul-network-segment");
    wait_until_response_contains(&agent, "/v1/health/node/life", "serfHealth");
    // Wait for the first leader to write the autopilot configuration in the background. The configuration has no index
    // until it is written.
    poll_until(AGENT_TIMEOUT, "settings of autopilot", || {
        let settings = get(&agent, "/v1/operator/autopilot/configuration");
        let settings: serde_json::Value = serde_json::from_str(&settings).expect("JSON");
        settings["CreateIndex"].as_u64().filter(|index| *index > 0)
    });
    let written = || {
        let io = fs::read_to_string(format!("/proc/{}/io", agent.id())).expect("the agent runs");
        let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).expect("Linux counts written bytes");
        line.parse::<u64>().expect("a number")
    };
    // A linearizable read returns only after all earlier writes are applied.
    get(&agent, "/v1/kv/nothing?consistent");
    // Wait 4 seconds, because the server stores the commit index up to 2 seconds after the last write
    // (docs/cluster/storage.md).
    get(&agent, "/v1/kv/nothing?index=1&wait=4s&stale");
    let before = written();
    // Wait 2 seconds by the agent's own clock, with a blocking query that times out.
    get(&agent, "/v1/kv/nothing?index=1&wait=2s&stale");
    assert_eq!(written() - before, 0);
}

#[test]
fn maintenance_mode_survives_migration_from_consul() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data_dir = format!("-data-dir={}", directory.path().display());
    let mut consul = Agent::start(Binary::Consul, &[&data_dir]);
    consul.wait_for_line("agent running!");
    assert_eq!(put(&consul, "/v1/agent/service/register", r#"{"Name": "web"}"#), 200);
    for path in ["maintenance", "service/maintenance/web"] {
        assert_eq!(put(&consul, &format!("/v1/agent/{path}?enable=true&reason=disk"), ""), 200);
    }
    consul.kill();

    let mut agent = Agent::start(Binary::Lictor, &[&data_dir]);
    agent.wait_for_line("agent running!");
    let checks: serde_json::Value = serde_json::from_str(&get(&agent, "/v1/agent/checks")).expect("JSON");
    for (id, service) in [("_node_maintenance", ""), ("_service_maintenance:web", "web")] {
        assert_eq!(["Status", "Notes", "ServiceID"].map(|field| &checks[id][field]), ["critical", "disk", service]);
    }
}
