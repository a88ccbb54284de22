//! Faults of DNS, requests, connections and checks.

use std::net::UdpSocket;
use std::thread;

use real::address::unique_address;
use real::http::{Connection, request};

use super::*;

#[test]
fn a_dead_recursor_is_named() {
    let recursor = UdpSocket::bind((unique_address(), 0)).unwrap();
    let address = recursor.local_addr().unwrap();
    let agent = start_dev(&[&format!("-recursor={address}"), r#"-hcl=dns_config { recursor_timeout = "200ms" }"#]);
    let ask = || (dig(&agent, "shop.example.test"), doctor(&agent)).1;
    assert!(expect_problem("dns", &format!("Recursor {address}"), ask).contains("does not respond"));

    thread::spawn(move || {
        let mut packet = [0; 512];
        while let Ok((size, from)) = recursor.recv_from(&mut packet) {
            packet[2..4].copy_from_slice(&[0x81, 0x80]);
            recursor.send_to(&packet[..size], from).unwrap();
        }
    });
    expect_no_problem("dns", ask);
}

#[test]
fn a_deleted_dns_token_is_named_without_a_request_for_a_diagnosis() {
    let mut agent = start_dev(&[ACL_FLAG]);
    let rules = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;
    let set_new_token = |agent: &Agent, name| {
        let [accessor, secret] = create_token(agent, name, rules);
        agent.run_cli_ok(&["acl", "set-agent-token", "-token", ROOT_TOKEN, "dns", &secret]);
        accessor
    };
    let accessor = set_new_token(&agent, "first");
    agent.run_cli_ok(&["acl", "token", "delete", "-token", ROOT_TOKEN, "-id", &accessor]);
    assert!(dig(&agent, "consul.service.consul").contains("REFUSED"));
    let text = "finding: The DNS token has been deleted or has expired, so no service resolves";
    poll_until(TIMEOUT, text, || (count_lines(&mut agent, text) == 1).then_some(()));

    set_new_token(&agent, "second");
    expect_no_problem("dns", || doctor(&agent));
}

#[test]
fn lasting_request_errors_are_one_problem_and_one_log_line() {
    let mut agent = start_dev(&[]);
    let mut count = 0;
    let problem = expect_problem("requests", "No path to datacenter", || {
        count += 1;
        assert_eq!(request(agent.address, "GET", &format!("/v1/kv/k{count}?dc=typo"), b"").status, 500);
        doctor(&agent)
    });
    assert!(problem.contains("GET /v1/kv/ from 127."), "{problem}");
    assert_eq!(count_lines(&mut agent, "Request error"), 1);
    expect_no_problem("requests", || doctor(&agent));
}

#[test]
fn doctor_names_leaked_connections_that_lock_out_everything_else() {
    let agent = start_dev(&["-hcl=limits { http_max_conns_per_client = 5 }"]);
    let open = || {
        let mut connection = Connection::open(agent.address).unwrap();
        (connection.request("GET", "/v1/status/leader", b"").unwrap().status, connection)
    };
    let leaked = [(); 5].map(|()| open());
    assert_eq!((leaked[4].0, open().0), (200, 429));
    expect_problem("connections", "holds all of its 5 connections", || doctor(&agent));
    agent.run_cli_ok(&["top"]);
    let mut extra = Connection::open(agent.address).unwrap();
    assert_eq!(extra.request("GET", "/v1/agent/findings", b"").unwrap().status, 200);
    assert!(extra.request("GET", "/v1/status/leader", b"").is_err(), "the limit still applies to other routes");

    drop(leaked);
    expect_no_problem("connections", || doctor(&agent));
}

#[test]
fn a_flapping_check_is_named() {
    let agent = start_dev(&[r#"-hcl=check { id = "pump" name = "pump" ttl = "1h" }"#]);
    let set = |verb: &str| {
        assert_eq!(request(agent.address, "PUT", &format!("/v1/agent/check/{verb}/pump"), b"").status, 200)
    };
    ["pass", "fail", "pass", "pass", "pass", "pass", "pass"].into_iter().for_each(set);
    assert_eq!(find_problem(&doctor(&agent), "flapping"), None);
    ["fail", "pass", "fail", "pass"].into_iter().for_each(set);
    expect_problem("flapping", r#"Check "pump" is flapping"#, || doctor(&agent));
    expect_no_problem("flapping", || doctor(&agent));
}

#[test]
fn oversized_writes_are_named() {
    let agent = start_dev(&["-hcl=limits { kv_max_value_size = 100 }"]);
    let problem = expect_problem("requests", "were too large", || {
        assert_eq!(request(agent.address, "PUT", "/v1/kv/large", &[b'x'; 101]).status, 413);
        doctor(&agent)
    });
    assert!(problem.contains("kv_max_value_size"), "{problem}");
    expect_no_problem("requests", || doctor(&agent));
}

#[test]
fn a_failing_watch_handler_is_named_until_it_succeeds() {
    let agent = start_dev(&[r#"-hcl=watches = [{ type = "key", key = "color", args = ["grep", "-q", "color"] }]"#]);
    expect_problem("watches", "grep -q color has failed: exit status 1", || doctor(&agent));
    assert_eq!(request(agent.address, "PUT", "/v1/kv/color", b"red").status, 200);
    expect_no_problem("watches", || doctor(&agent));
}

#[test]
fn a_client_agent_names_its_deleted_agent_token() {
    let folder = tempfile::tempdir().unwrap();
    let address = unique_address();
    let server = start_dev(&[ACL_FLAG]);
    let acl = format!(
        r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ agent_recovery = "{ROOT_TOKEN}" }} }}"#
    );
    let own = [format!("-data-dir={}", folder.path().display()), format!("-retry-join={}", server.address)];
    let client = Agent::start_at(address, Binary::Lictor, &["-node=c1", &acl, &own[0], &own[1]]);
    let set_new_token = |name| {
        let [accessor, secret] = create_token(&server, name, r#"node "c1" { policy = "write" }"#);
        let command = ["acl", "set-agent-token", "-token", ROOT_TOKEN, "agent", &secret];
        poll_until(TIMEOUT, "the client", || client.run_cli(&command).0.then_some(()));
        expect_no_problem("quorum", || doctor(&client));
        expect_no_problem("acl", || doctor(&client));
        accessor
    };
    let accessor = set_new_token("first");
    server.run_cli_ok(&["acl", "token", "delete", "-token", ROOT_TOKEN, "-id", &accessor]);
    expect_problem("acl", "Set acl.tokens.agent", || doctor(&client));
    set_new_token("second");
}
