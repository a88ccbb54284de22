//! One request ID links the debug logs of all agents that handle a request.

use std::path::Path;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::request;
use real::pool::poll_until;
use real::tools::installed_tool_command;

const REQUEST_ID_HEADER: &str = "x-lictor-request-id";
const DEBUG_LOG_FLAG: &str = "-log-level=debug";
const SECRET: &str = "5ec2e700-1111-4222-8333-444455556666";

#[test]
fn a_request_is_logged_with_the_same_id_from_the_client_agent_to_the_leader() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    // The second server stays a non-voter, so the leader cannot change.
    let settings = write_config_file(root, "server.hcl", r#"autopilot { server_stabilization_time = "1h" }"#);
    let mut leader = start(root, "leader", &["-server", "-bootstrap", DEBUG_LOG_FLAG, "-config-file", &settings]);
    let join = format!("-retry-join={}", leader.address);
    let mut client = start(root, "client", &[&join, DEBUG_LOG_FLAG]);

    let id = send_and_get_request_id(&client, "PUT", &format!("/v1/kv/a?token={SECRET}")).unwrap();
    wait_for_logged_steps(&mut client, &id, &["forwarding to a server", "Request finished"]);
    wait_for_logged_steps(&mut leader, &id, &["applied a log entry", "Forwarded request finished"]);

    let id = dig_and_get_request_id(&mut client, &format!("{SECRET}.query.consul"));
    wait_for_logged_steps(&mut client, &id, &["forwarding to a server"]);
    wait_for_logged_steps(&mut leader, &id, &["Forwarded DNS query finished"]);

    let mut follower = start(root, "follower", &["-server", &join, DEBUG_LOG_FLAG]);
    let id = send_and_get_request_id(&follower, "PUT", "/v1/kv/b").unwrap();
    wait_for_logged_steps(&mut follower, &id, &["forwarding to the leader", "applied a log entry"]);
    wait_for_logged_steps(&mut leader, &id, &["received a write forwarded by another server", "applied a log entry"]);
    let id = send_and_get_request_id(&follower, "GET", "/v1/kv/b").unwrap();
    wait_for_logged_steps(&mut follower, &id, &["finished the Raft consistency check for a read"]);
    let id = send_and_get_request_id(&follower, "GET", "/v1/operator/replication").unwrap();
    wait_for_logged_steps(&mut leader, &id, &["Forwarded request finished"]);

    for agent in [&mut client, &mut leader, &mut follower] {
        assert_eq!(agent.output_lines().iter().find(|line| line.contains(SECRET)), None);
    }
}

#[test]
fn a_request_id_reaches_another_datacenter_even_if_the_relay_has_debug_logging_off() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut hub = start(root, "hub", &["-server", "-bootstrap"]);
    let invitation =
        poll_until(AGENT_TIMEOUT, "an invitation", || Some(hub.run_cli(&["invite", "-wan"])).filter(|(ok, _)| *ok)).1;
    let join = format!("-retry-join-wan={}", invitation.lines().next().unwrap());
    let mut remote = start(root, "remote", &["-server", "-bootstrap", "-datacenter=dc2", &join, DEBUG_LOG_FLAG]);
    let mut client = start(root, "client", &[&format!("-retry-join={}", hub.address), DEBUG_LOG_FLAG]);

    let id = send_and_get_request_id(&client, "PUT", "/v1/kv/a?dc=dc2").unwrap();
    wait_for_logged_steps(&mut remote, &id, &["applied a log entry", "Forwarded request finished"]);
    let id = dig_and_get_request_id(&mut client, "consul.service.dc2.consul");
    wait_for_logged_steps(&mut remote, &id, &["Forwarded DNS query finished"]);

    assert_eq!(send_and_get_request_id(&hub, "GET", "/v1/kv/a?dc=dc2"), None);
    assert_eq!(hub.output_lines().iter().find(|line| line.contains("request_id")), None);
}

fn start(root: &Path, name: &str, flags: &[&str]) -> Agent {
    let mut agent = Agent::start_member(root, name, unique_address(), &[], flags);
    agent.wait_for_line("agent running!");
    agent
}

/// Repeats a request until it succeeds, and returns the request ID.
fn send_and_get_request_id(agent: &Agent, method: &str, path: &str) -> Option<String> {
    let body = if method == "PUT" { SECRET } else { "" };
    let attempt = || Some(request(agent.address, method, path, body.as_bytes())).filter(|reply| reply.status == 200);
    poll_until(AGENT_TIMEOUT, path, attempt).header(REQUEST_ID_HEADER).map(str::to_owned)
}

/// Sends a DNS query, and returns its request ID from the agent's log. This must be the agent's first DNS query.
fn dig_and_get_request_id(agent: &mut Agent, name: &str) -> String {
    let output = installed_tool_command("dig").args([&format!("@{}", agent.address), "-p", "8600", name]).output();
    output.expect("tests/setup has installed dig");
    let line = agent.wait_for_line("DNS query finished");
    line.split_once("request_id=").expect("the line has an ID").1[..16].to_owned()
}

fn wait_for_logged_steps(agent: &mut Agent, id: &str, steps: &[&str]) {
    let field = format!("request_id={id}");
    for step in steps {
        poll_until(AGENT_TIMEOUT, step, || {
            agent.output_lines().iter().find(|line| line.contains(step) && line.contains(&field)).map(drop)
        });
    }
}

#[test]
fn the_debug_log_line_for_a_failed_check_includes_the_check_id_and_the_run_id() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", DEBUG_LOG_FLAG]);
    agent.wait_for_leadership();
    let check = format!(r#"{{"Name": "page", "HTTP": "http://{}:8500/v1/missing", "Interval": "1s"}}"#, agent.address);
    assert_eq!(request(agent.address, "PUT", "/v1/agent/check/register", check.as_bytes()).status, 200);
    agent.wait_for_line("check finished: check=page status=critical run=");
}
