//! Plugins on agents: declaring them, running them as checks, replacing them at runtime, and fetching them from
//! servers.

use std::fs;
use std::path::{Path, PathBuf};

use real::address::unique_address;
use real::agent::{Agent, Binary, write_config_file};
use real::guests::{
    guest_component, sha256_of_file, status_of_only_plugin, wait_for_status, with_different_digest, write_file,
};
use real::http::{get, get_until, request};
use rustix::process::Signal;
use serde_json::Value;

/// Installs a file atomically.
fn install(file: &Path, component: &[u8]) {
    let draft = file.with_extension("draft");
    fs::write(&draft, component).expect("the folder can be written");
    fs::rename(&draft, file).expect("the file can be renamed");
}

/// Starts a development agent that loads `component` from a file, as a plugin named "check". The agent has one service,
/// whose health check runs that plugin.
fn start_agent_with_plugin_file(folder: &Path, component: &[u8], config: &str) -> (Agent, PathBuf) {
    let file = folder.join("check.wasm");
    install(&file, component);
    let text = format!(
        "plugin \"check\" {{ path = {file:?} }}
         service {{ name = \"web\" check {{ plugin = \"check\" interval = \"1s\" config {{ {config} }} }} }}"
    );
    let config = write_config_file(folder, "agent.hcl", &text);
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-file={config}")]);
    agent.wait_for_line("activated a plugin version");
    (agent, file)
}

#[test]
fn a_plugin_runs_as_a_check_and_exports_its_measurements() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (agent, _) =
        start_agent_with_plugin_file(folder.path(), &guest_component("hostile"), "do = \"pass\" with = \"42\"");
    wait_for_status(agent.address, "web", "passing");
    assert_eq!(get(agent.address, "/v1/agent/checks")["service:web"]["Type"], "plugin");
    let metrics = request(agent.address, "GET", "/v1/agent/metrics?format=prometheus", b"").text();
    assert!(metrics.contains("plugin_check_") && metrics.contains(r#"plugin="check""#), "{metrics}");
}

#[test]
fn registering_a_check_requires_a_declared_plugin_and_a_valid_config() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (agent, _) = start_agent_with_plugin_file(folder.path(), &guest_component("hostile"), "do = \"pass\"");
    let register = |plugin: &str, config: &str| {
        let body = format!(r#"{{"Name": "again", "Plugin": "{plugin}", "Config": {config}, "Interval": "1s"}}"#);
        let answer = request(agent.address, "PUT", "/v1/agent/check/register", body.as_bytes());
        (answer.status, answer.text())
    };
    assert_eq!(register("check", r#"{"do": "pass"}"#).0, 200);
    let (status, text) = register("check", r#"{"do": 7}"#);
    assert!(
        status == 400 && text.contains("Config does not match the schema of plugin \"check\"") && text.contains("/do"),
        "{status} {text}"
    );
    let (status, text) = register("other", "{}");
    assert!(status == 400 && text.contains("Plugin \"other\" is not declared on this agent"), "{status} {text}");
}

#[test]
fn a_changed_plugin_file_is_activated_after_passing_its_trial_runs() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let trivial = guest_component("trivial");
    let (mut agent, file) = start_agent_with_plugin_file(folder.path(), &trivial, "");
    wait_for_status(agent.address, "web", "passing");
    let before = status_of_only_plugin(agent.address)["Serving"]["Digest"].clone();

    install(&file, &with_different_digest(&trivial, 2));

    agent.wait_for_line("activated a plugin version");
    let now = status_of_only_plugin(agent.address);
    assert_ne!(now["Serving"]["Digest"], before);
    assert_eq!((&now["Swapped"], &now["Refused"]), (&1.into(), &Value::Null));
}

#[test]
fn the_newest_plugin_version_is_activated_after_many_rapid_file_changes() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let trivial = guest_component("trivial");
    let (mut agent, file) = start_agent_with_plugin_file(folder.path(), &trivial, "");
    wait_for_status(agent.address, "web", "passing");
    let last = write_file(folder.path(), "last.wasm", &with_different_digest(&trivial, 60));

    // Replace the file rapidly, so that trial runs of earlier versions overlap with the reading of later versions.
    for version in 1..=60 {
        install(&file, &with_different_digest(&trivial, version));
        std::thread::yield_now();
    }

    agent.wait_for_line(&format!("activated a plugin version: plugin=check digest={}", sha256_of_file(&last)));
}

#[test]
fn a_truncated_or_failing_plugin_update_is_rejected_and_the_old_version_stays_active() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let trivial = guest_component("trivial");
    let (mut agent, file) = start_agent_with_plugin_file(folder.path(), &trivial, "");
    wait_for_status(agent.address, "web", "passing");
    let before = status_of_only_plugin(agent.address)["Serving"].clone();
    let hostile = guest_component("hostile");
    for (component, reason) in [(&trivial[..trivial.len() / 2], "component"), (&hostile[..], "a trial run of check")] {
        install(&file, component);
        agent.wait_for_line("refused a new version of a plugin");
        let now = status_of_only_plugin(agent.address);
        let said = now["Refused"]["Reason"].as_str().expect("a reason").to_owned();
        assert!(said.contains(reason), "{said}");
        assert_eq!(now["Serving"], before);
    }
    install(&file, &with_different_digest(&trivial, 3));
    agent.wait_for_line("activated a plugin version");
    assert_eq!(status_of_only_plugin(agent.address)["Refused"], Value::Null, "what came after is good again");
}

#[test]
fn a_check_shows_the_load_error_if_its_plugin_fails_to_load() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("absent.wasm");
    let text = format!(
        "check_update_interval = \"0s\"
         plugin \"check\" {{ path = {file:?} }}
         service {{ name = \"web\" check {{ plugin = \"check\" interval = \"1s\" }} }}"
    );
    let config = write_config_file(folder.path(), "agent.hcl", &text);
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-file={config}")]);
    agent.wait_for_line("could not read a plugin");
    let path = "/v1/health/checks/web";
    get_until(agent.address, path, |found| {
        found[0]["Output"].as_str().is_some_and(|said| said.contains("absent.wasm"))
    });

    install(&file, &guest_component("trivial"));

    wait_for_status(agent.address, "web", "passing");
}

#[test]
fn a_config_reload_applies_changed_plugin_permissions_and_loads_new_plugins() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (mut agent, file) =
        start_agent_with_plugin_file(folder.path(), &guest_component("hostile"), "do = \"variable\" with = \"PATH\"");
    wait_for_status(agent.address, "web", "critical");
    let text = format!(
        "plugin \"check\" {{ path = {file:?} allow {{ environment = [\"PATH\"] }} }}
         plugin \"second\" {{ path = {file:?} }}
         service {{ name = \"web\" check {{ plugin = \"check\" interval = \"1s\" config {{ do = \"variable\" with = \"PATH\" }} }} }}
         service {{ name = \"db\" check {{ plugin = \"second\" interval = \"1s\" config {{ do = \"pass\" }} }} }}"
    );
    write_config_file(folder.path(), "agent.hcl", &text);

    agent.signal(Signal::HUP);

    agent.wait_for_line("Configuration reload complete");
    wait_for_status(agent.address, "web", "passing");
    wait_for_status(agent.address, "db", "passing");
}

#[test]
fn a_client_rolls_back_a_published_plugin_when_the_kv_key_is_set_to_an_older_digest() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let addresses = [unique_address(), unique_address(), unique_address()];
    let names = ["s1", "s2", "s3"];
    let mut servers: Vec<Agent> = names
        .iter()
        .zip(addresses)
        .map(|(name, address)| {
            Agent::start_member(folder.path(), name, address, &addresses, &["-server", "-bootstrap-expect=3"])
        })
        .collect();
    servers[0].wait_for_line("New leader elected");
    let text = r#"plugin "published" { trials = 2 }
        service { name = "web" check { plugin = "published" interval = "1s" } }"#;
    let config = write_config_file(folder.path(), "client.hcl", text);
    let mut client =
        Agent::start_member(folder.path(), "c1", unique_address(), &addresses, &[&format!("-config-file={config}")]);
    let trivial = guest_component("trivial");
    let push = |agent: &Agent, file: &str| {
        let (ok, said) = agent.run_cli(&["plugin", "push", "-name=published", file]);
        assert!(ok, "{said}");
    };
    client.wait_for_line("Adding server");
    push(&client, &write_file(folder.path(), "one.wasm", &trivial));
    wait_for_status(client.address, "web", "passing");
    let first = status_of_only_plugin(client.address)["Serving"]["Digest"].as_str().expect("it serves").to_owned();

    push(&servers[1], &write_file(folder.path(), "two.wasm", &with_different_digest(&trivial, 2)));
    client.wait_for_line("activated a plugin version");
    client.wait_for_line("activated a plugin version");
    assert_ne!(status_of_only_plugin(client.address)["Serving"]["Digest"], first.as_str());

    push(&client, &write_file(folder.path(), "worse.wasm", &guest_component("hostile")));
    client.wait_for_line("refused a new version of a plugin");
    assert_eq!(get(client.address, "/v1/health/checks/web")[0]["Status"], "passing");

    let (ok, said) = client.run_cli(&["kv", "put", "lictor/plugins/published", &first]);
    assert!(ok, "{said}");
    client.wait_for_line("activated a plugin version");
    assert_eq!(status_of_only_plugin(client.address)["Serving"]["Digest"], first.as_str());
}
