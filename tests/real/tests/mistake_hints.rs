//! Errors and warnings name the real cause of mistakes in policies, checks, imports and plugin blocks.

use std::process::Command;

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::pool::poll_until;

use crate::authorization::api::start_default_deny_server;

const DEFAULT_DENY_ACL_CONFIG: &str =
    r#"acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;

/// Runs a command with the management token. Returns whether it succeeded, and its output and errors.
fn run(agent: Option<&Agent>, arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(Binary::Lictor.path());
    command.envs(agent.map(|agent| ("CONSUL_HTTP_ADDR", format!("{}:8500", agent.address))));
    let done = command.env("CONSUL_HTTP_TOKEN", "root").args(arguments).output().expect("the binary starts");
    (done.status.success(), String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned())
}

fn start_agent(config: &str) -> Agent {
    let agent = Agent::start(Binary::Lictor, &["-dev", "-hcl", DEFAULT_DENY_ACL_CONFIG, "-hcl", config]);
    poll_until(AGENT_TIMEOUT, "the management token", || run(Some(&agent), &["acl", "token", "list"]).0.then_some(()));
    agent
}

#[test]
fn writing_a_policy_with_an_unknown_resource_prints_a_warning() {
    let agent = start_agent(r#"node_name = "n1""#);
    for (action, resource, warns) in [("create", "servce", true), ("update", "keys", true), ("update", "key", false)] {
        let rules = format!(r#"-rules={resource} "web" {{ policy = "read" }}"#);
        let (succeeded, text) = run(Some(&agent), &["acl", "policy", action, "-name=web", &rules]);
        assert_eq!((succeeded, text.contains(&format!("Warning: {resource:?}"))), (true, warns), "{text}");
    }
}

#[test]
fn a_check_url_without_a_scheme_gets_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    for (url, warns) in [("localhost:8080/?key=hunter2", true), ("HTTPS://localhost/", false)] {
        let config = format!(r#"data_dir = "data" check {{ name = "web" http = "{url}" interval = "10s" }}"#);
        let (succeeded, text) = run(None, &["validate", &write_config_file(directory.path(), "a.hcl", &config)]);
        assert_eq!((succeeded, text.contains("http has no valid scheme")), (true, warns), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[test]
fn kv_import_names_the_bad_entry() {
    let agent = start_agent(r#"node_name = "n1""#);
    for (data, expected) in [
        (r#"[{"key": "a"}, {"key": "b", "flags": -1}]"#, r#"(entry 2 of 2, key "b")"#),
        (r#"[{"key": "a"}, {"name": "b"}]"#, "(entry 2 of 2)"),
        (r#"[{"key": "a", "namespace": "staging", "value": ""}]"#, r#"namespace "staging" is not supported"#),
        (r#"[{"key": "a", "partition": "default", "vaule": "eA=="}]"#, r#""vaule" is unknown"#),
        ("[\n{\"key\": \"a\"}\n{\"key\": \"b\"}\n]", "(line 3)"),
    ] {
        let (succeeded, text) = run(Some(&agent), &["kv", "import", data]);
        assert!(!succeeded && text.contains(expected), "{text}");
    }
}

#[test]
fn doctor_reports_a_missing_plugin_file_even_if_acls_hide_the_published_plugins() {
    let directory = tempfile::tempdir().unwrap();
    let agent = start_agent(&format!(r#"plugin_dir = "{}" plugin "redis" {{}}"#, directory.path().display()));
    poll_until(AGENT_TIMEOUT, "the missing file in the report", || {
        run(Some(&agent), &["doctor"]).1.contains("is not running: there is no bundled plugin").then_some(())
    });
}

const MISSPELLED_RULES: &str = r#"servce "web" { policy = "read" } key "a" { policy = "read" }"#;

#[test]
fn an_unknown_acl_resource_is_logged_once_per_policy_write() {
    let (mut agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    root.create_token_with_policy("web", MISSPELLED_RULES).call("GET kv/a");
    root.set_rules("web", r#"service "web" { policy = "read" }"#);
    root.set_rules("web", r#"nodes "a" { policy = "read" }"#);
    agent.wait_for_line(r#"ACL policy "web": "nodes" is not a known resource"#);
    let warnings: Vec<_> = agent.output_lines().iter().filter(|line| line.contains("known resource")).collect();
    assert!(warnings.len() == 2 && warnings[0].contains(r#""servce""#), "{warnings:#?}");
}

#[test]
fn validation_warns_about_a_misspelled_resource_in_acl_rules() {
    let directory = tempfile::tempdir().unwrap();
    let fleet = format!("assignment \"all\" {{\n policy \"web\" {{ rules = {MISSPELLED_RULES:?} }}\n}}");
    write_config_file(directory.path(), "fleet.hcl", &fleet);
    let (succeeded, text) = run(None, &["fleet", "validate", &directory.path().display().to_string()]);
    assert!(succeeded && text.contains(r#"fleet.hcl:2: rules: "servce" is not a known resource"#), "{text}");

    let config = format!(r#"data_dir = "data" server = true wan {{ hub_policy = {MISSPELLED_RULES:?} }}"#);
    let (succeeded, text) = run(None, &["validate", &write_config_file(directory.path(), "a.hcl", &config)]);
    assert!(succeeded && text.contains(r#"wan.hub_policy: "servce" is not a known resource"#), "{text}");
}
