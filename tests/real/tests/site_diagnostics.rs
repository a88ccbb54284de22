//! `site logs` and `site doctor` with real processes: a hub, and a site of a server and a client agent, all with
//! default-deny ACLs.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::request;
use real::pool::poll_until;
use rustix::process::Signal;
use serde_json::Value;

const ROOT_TOKEN: &str = "5b0e6f0a-7c1d-4e55-9a77-0c2f1d8e3b41";
const CLIENT_AGENT_READ_TOKEN: &str = "0d5c2a1e-3f4b-4c6d-8e7f-000000000001";
const ALLOW_DIAGNOSTICS_CONFIG: &str = "fleet { allow_diagnostics = true }";
const MUTUAL_TLS_FLAG: &str = "-hcl=verify_incoming = true verify_outgoing = true verify_server_hostname = true";
const RELOAD_COMPLETE_MESSAGE: &str = "Configuration reload complete";

fn start_server(directory: &Path, name: &str, more: &[&str]) -> Agent {
    let acl = format!(
        r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT_TOKEN}" }} }}"#
    );
    Agent::start_datacenter(directory, name, &[&[acl.as_str()], more].concat())
}

/// Runs a command with a token. Returns its exit code and its output.
fn run_as(agent: &Agent, token: &str, words: &[&str]) -> (i32, String) {
    let mut command = Command::new(Binary::Lictor.path());
    command.args(words).env("CONSUL_HTTP_ADDR", format!("{}:8500", agent.address)).env("CONSUL_HTTP_TOKEN", token);
    let output = command.output().expect("the binary starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().expect("an exit code"), text)
}

/// Repeats a command with the management token until it succeeds.
fn retry_cli_until_success(agent: &Agent, words: &[&str]) -> String {
    poll_until(AGENT_TIMEOUT, &format!("success of {words:?}"), || {
        let (code, output) = run_as(agent, ROOT_TOKEN, words);
        println!("{words:?}: {output}");
        (code == 0).then_some(output)
    })
}

fn invite(agent: &Agent, words: &[&str]) -> String {
    retry_cli_until_success(agent, words).lines().next().expect("an invitation").to_owned()
}

fn get_site_logs(hub: &Agent, flag: &str) -> Value {
    serde_json::from_str(&retry_cli_until_success(hub, &["site", "logs", "shop", "-format=json", flag])).expect("JSON")
}

fn get_http_status(address: Ipv4Addr, path: &str, token: &str) -> u16 {
    request(address, "GET", &format!("{path}token={token}"), b"").status
}

#[test]
fn the_hub_can_read_logs_and_other_diagnostics_from_a_node_that_allows_diagnostics() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path();
    let allow = format!("-hcl={ALLOW_DIAGNOSTICS_CONFIG}");
    let hub = start_server(directory, "hub", &[allow.as_str()]);
    let site_invitation = invite(&hub, &["invite", "-site"]);
    let mut shop = start_server(directory, "shop", &["-retry-join-wan", &site_invitation, MUTUAL_TLS_FLAG, &allow]);
    shop.wait_for_line("site connection established");
    let config = write_config_file(directory, "till.hcl", "fleet { allow_diagnostics = false }");
    let invitation = invite(&shop, &["invite"]);
    let missing = directory.join("missing.tpl");
    let template = format!("-hcl=template {{ source = {missing:?} destination = {:?} }}", directory.join("till.conf"));
    let arguments = ["-datacenter=shop", "-retry-join", &invitation, "-config-file", &config, &template];
    let address = unique_address();
    let mut till = Agent::start_member(directory, "till", address, &[], &arguments);
    till.wait_for_line("agent running!");

    // Fetching the log fails for the node `till`, which does not enable `fleet.allow_diagnostics`. The output still
    // includes the log of the site's server.
    let (code, output) = poll_until(AGENT_TIMEOUT, "the till in the list", || {
        let result = run_as(&hub, ROOT_TOKEN, &["site", "logs", "shop"]);
        result.1.contains("==> till, lictor").then_some(result)
    });
    assert!(code == 1 && output.contains("ERROR: the node does not set fleet.allow_diagnostics"), "{output}");
    assert!(output.contains("site connection established") && !directory.join("till/crash-log").exists(), "{output}");

    write_config_file(directory, "till.hcl", ALLOW_DIAGNOSTICS_CONFIG);
    till.signal(Signal::HUP);
    till.wait_for_line(RELOAD_COMPLETE_MESSAGE);
    let nodes = get_site_logs(&hub, "-since=1h");
    assert_eq!([&nodes[0]["Node"], &nodes[1]["Node"]], ["shop", "till"]);
    assert!(
        nodes[1]["Lines"].to_string().contains(RELOAD_COMPLETE_MESSAGE) && nodes[1]["Crashes"].is_null(),
        "{nodes}"
    );
    assert!(!get_site_logs(&hub, "-since=1ms").to_string().contains(RELOAD_COMPLETE_MESSAGE));

    till.kill();
    let _till = Agent::start_member(directory, "till", address, &[], &arguments);
    let nodes = get_site_logs(&hub, "-node=till");
    let crash = &nodes[0]["Crashes"][0];
    assert!(crash["Reason"].as_str().unwrap().contains("was killed"), "{nodes}");
    assert!(crash["Lines"].to_string().contains(RELOAD_COMPLETE_MESSAGE) && nodes[1].is_null(), "{nodes}");

    let (code, output) = poll_until(AGENT_TIMEOUT, "the till's finding", || {
        let result = run_as(&hub, ROOT_TOKEN, &["site", "doctor", "shop"]);
        (result.1.contains("till.conf") && !result.1.contains("ERROR:")).then_some(result)
    });
    let (of_shop, of_till) = output.split_once("==> till, lictor").unwrap();
    assert!(matches!(code, 1 | 2) && of_till.contains(" templates: ") && !of_shop.contains("till.conf"), "{output}");
    let (_, output) = run_as(&hub, ROOT_TOKEN, &["site", "doctor", "shop", "-node=till", "-skip=templates"]);
    assert!(output.contains(" on till.") && !output.contains("till.conf"), "{output}");

    // A token gives access only to the nodes that it is authorized to read. On each node, `doctor` runs with the
    // token's permissions.
    retry_cli_until_success(
        &hub,
        &["acl", "policy", "create", "-name=till", r#"-rules=agent "till" { policy = "read" }"#],
    );
    retry_cli_until_success(&hub, &["acl", "token", "create", "-policy-name=till", "-secret", CLIENT_AGENT_READ_TOKEN]);
    let (_, output) = run_as(&hub, CLIENT_AGENT_READ_TOKEN, &["site", "doctor", "shop"]);
    assert!(output.contains("till.conf") && output.contains("SKIPPED wan") && !output.contains("==> shop"), "{output}");
    for (agent, path, token, expected) in [
        (&hub, "/v1/site/shop/agent/logs?node=shop&", CLIENT_AGENT_READ_TOKEN, 403),
        (&hub, "/v1/site/shop/agent/logs?", "", 403),
        (&hub, "/v1/site/shop/agent/doctor?", "", 403),
        (&hub, "/v1/site/shop/agent/logs?node=nobody&", ROOT_TOKEN, 404),
        (&hub, "/v1/site/shop/agent/logs?max-age=soon&", ROOT_TOKEN, 400),
        (&shop, "/v1/site/shop/agent/logs?dc=hub&", ROOT_TOKEN, 403),
    ] {
        assert_eq!(get_http_status(agent.address, path, token), expected, "{path}");
    }
}
