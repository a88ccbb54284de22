//! `site forward` with plain TCP. `init/forward.rs` tests it with OpenSSH.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::pool::poll_until;
use serde_json::{Value, json};
use tempfile::TempDir;

const ROOT_TOKEN: &str = "5b0e6f0a-7c1d-4e55-9a77-0c2f1d8e3b41";
const FORWARD_TOKEN: &str = "0d5c2a1e-3f4b-4c6d-8e7f-9a0b1c2d3e4f";
const FORWARD_TOKEN_ACCESSOR_ID: &str = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d11";

/// A hub with default-allow ACLs, and the site `shop`, whose server is named `box`. That server's `fleet.forward`
/// setting allows forwarding to the port of `listener`.
struct Fleet {
    hub: Agent,
    site: Agent,
    listener: TcpListener,
    target: String,
    directory: TempDir,
}

fn default_allow_acl_flag() -> String {
    format!(
        r#"-hcl=acl {{ enabled = true default_policy = "allow" tokens {{ initial_management = "{ROOT_TOKEN}" }} }}"#
    )
}

fn run(agent: &Agent, words: &[&str]) -> String {
    agent.run_cli_ok(&[words, &["-token", ROOT_TOKEN]].concat())
}

fn assert_forward_fails(agent: &Agent, token: &str, site: &str, target: &str) -> String {
    let (succeeded, output) = agent.run_cli(&["site", "forward", &format!("-token={token}"), site, target]);
    assert!(!succeeded, "{output}");
    output
}

/// A running `site forward`. Dropping it kills the process.
struct ForwardProcess(Child);

impl Drop for ForwardProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl ForwardProcess {
    fn wait_for_exit(&mut self) {
        poll_until(AGENT_TIMEOUT, "end of the command", || self.0.try_wait().expect("our own child"));
    }
}

impl Fleet {
    fn start() -> Fleet {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let address = unique_address();
        let listener = TcpListener::bind((address, 0)).expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let port = listener.local_addr().expect("a bound socket").port();
        let common = ["-server", "-bootstrap", "-hcl=audit { enabled = true }"];
        let acl = default_allow_acl_flag();
        let arguments = [&common[..], &["-datacenter=hub", acl.as_str()]].concat();
        let mut hub = Agent::start_member(directory.path(), "hub", unique_address(), &[], &arguments);
        hub.wait_for_leadership();
        let invitation = run(&hub, &["invite", "-site"]).lines().next().expect("an invitation").to_owned();
        let listed = format!(r#"fleet {{ forward = ["*:{port}", "box:8500"] }}"#);
        let config = write_config_file(directory.path(), "site.hcl", &listed);
        let more = ["-datacenter=shop", "-retry-join-wan", invitation.as_str(), "-config-file", config.as_str()];
        let mut site = Agent::start_member(directory.path(), "box", address, &[], &[&common[..], &more].concat());
        site.wait_for_line("site connection established");
        poll_until(AGENT_TIMEOUT, "site at the hub", || {
            hub.run_cli(&["catalog", "nodes", "-datacenter=shop"]).0.then_some(())
        });
        run(
            &hub,
            &["acl", "policy", "create", "-name=repair", "-valid-datacenter=shop", r#"-rules=forward = "write""#],
        );
        run(
            &hub,
            &[
                "acl",
                "token",
                "create",
                "-policy-name=repair",
                "-secret",
                FORWARD_TOKEN,
                "-accessor",
                FORWARD_TOKEN_ACCESSOR_ID,
            ],
        );
        Fleet { hub, site, listener, target: format!("box:{port}"), directory }
    }

    /// Starts `site forward` with piped stdin and stdout, and accepts the forwarded connection at the target.
    fn start_site_forward(&self, agent: &Agent, flags: &[&str]) -> (ForwardProcess, TcpStream) {
        let mut command = Command::new(Binary::Lictor.path());
        command.args(["site", "forward", "-token", FORWARD_TOKEN]).args(flags).args(["shop", self.target.as_str()]);
        command.env("CONSUL_HTTP_ADDR", format!("{}:8500", agent.address));
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the binary can be started");
        (ForwardProcess(child), self.accept())
    }

    /// Starts `site forward`, and waits until data flows.
    fn open_idle_connection(&self, flags: &[&str]) -> (ForwardProcess, TcpStream) {
        let (mut forward, mut target) = self.start_site_forward(&self.hub, flags);
        target.write_all(b"!").expect("an open connection");
        forward.0.stdout.as_mut().expect("piped").read_exact(&mut [0]).expect("the target's greeting");
        (forward, target)
    }

    fn accept(&self) -> TcpStream {
        let (stream, _) = poll_until(AGENT_TIMEOUT, "connection to the target", || self.listener.accept().ok());
        stream.set_read_timeout(Some(AGENT_TIMEOUT)).expect("a socket");
        stream
    }

    /// Waits for an audit event of `node` in which `result[field]` equals `value`.
    fn wait_for_event(&self, node: &str, field: &str, value: &Value) -> Value {
        let directory = self.directory.path().join(node).join("audit");
        poll_until(AGENT_TIMEOUT, &format!("audit event of {node} with {field} {value}"), || {
            let paths: Vec<PathBuf> = fs::read_dir(&directory).ok()?.flatten().map(|entry| entry.path()).collect();
            let text: String = paths.iter().filter_map(|path| fs::read_to_string(path).ok()).collect();
            let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            events.map(|mut event| event["payload"].take()).find(|event| event["result"][field] == *value)
        })
    }
}

fn read_to_end(mut stream: impl Read) -> Vec<u8> {
    let mut received = Vec::new();
    stream.read_to_end(&mut received).expect("the connection ends in time");
    received
}

#[test]
fn forwarding_to_the_custom_api_port_of_another_node_is_refused() {
    let fleet = Fleet::start();
    let port = fleet.listener.local_addr().unwrap().port();
    let arguments = ["-datacenter=shop", &format!("-http-port={port}")];
    let _till =
        Agent::start_member(fleet.directory.path(), "till", unique_address(), &[fleet.site.address], &arguments);
    poll_until(AGENT_TIMEOUT, "the till", || fleet.site.run_cli(&["members"]).1.contains("till").then_some(()));
    let output = assert_forward_fails(&fleet.hub, ROOT_TOKEN, "shop", &format!("till:{port}"));
    assert!(output.contains("an agent's ports are never forwarded"), "{output}");
}

#[test]
fn a_forwarded_port_carries_data_in_both_directions_and_is_audited_at_both_ends() {
    let fleet = Fleet::start();
    let acl = default_allow_acl_flag();
    let seeds = [fleet.hub.address];
    let arguments = ["-datacenter=hub", acl.as_str()];
    let mut desk = Agent::start_member(fleet.directory.path(), "desk", unique_address(), &seeds, &arguments);
    desk.wait_for_line("Synced node info");
    let (mut forward, test_connection) = fleet.start_site_forward(&desk, &["-listen=127.0.0.1:0"]);
    assert!(read_to_end(test_connection).is_empty());
    let mut line = String::new();
    BufReader::new(forward.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    let mut client = TcpStream::connect(line.split(' ').nth(1).unwrap()).unwrap();
    client.set_read_timeout(Some(AGENT_TIMEOUT)).unwrap();

    // The target responds only after the client has closed its half of the connection.
    let mut target = fleet.accept();
    let data = (0..3_000_000).map(|n| (n % 251) as u8).collect::<Vec<u8>>();
    let echo = thread::spawn(move || {
        let received = read_to_end(&target);
        target.write_all(&received[1..]).unwrap();
    });
    client.write_all(&data).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert!(read_to_end(client) == data[1..]);
    echo.join().unwrap();

    for (node, accessor) in
        [("hub", FORWARD_TOKEN_ACCESSOR_ID.to_owned()), ("box", format!("hub:{FORWARD_TOKEN_ACCESSOR_ID}"))]
    {
        let event = fleet.wait_for_event(node, "bytes_to_target", &json!(data.len()));
        let found =
            json!([event["auth"]["accessor_id"], event["forward"]["target"], event["result"]["bytes_from_target"]]);
        assert_eq!(found, json!([accessor, fleet.target, data.len() - 1]));
    }
    poll_until(AGENT_TIMEOUT, "event in the history", || {
        run(&fleet.hub, &["fleet", "history"]).contains("port forwarded").then_some(())
    });

    let target = fleet.target.as_str();
    let unknown_node = target.replace("box", "till");
    let literal = target.replace("box", &fleet.site.address.to_string());
    for (token, site, target, reason) in [
        ("anonymous", "shop", target, "the token needs forward"),
        (FORWARD_TOKEN, "depot", target, "the token needs forward"),
        (ROOT_TOKEN, "depot", target, "no site with this name"),
        (ROOT_TOKEN, "shop", "box:8500", "an agent's ports are never forwarded"),
        (ROOT_TOKEN, "shop", literal.as_str(), "not listed in fleet.forward"),
        (ROOT_TOKEN, "shop", unknown_node.as_str(), "no node with this name"),
    ] {
        for agent in [&fleet.hub, &desk] {
            let output = assert_forward_fails(agent, token, site, target);
            assert!(output.contains(reason), "{site} {target}: {output}");
        }
    }
    for node in ["hub", "box"] {
        fleet.wait_for_event(node, "outcome", &json!("refused"));
    }
    let from_site = assert_forward_fails(&fleet.site, ROOT_TOKEN, "hub", "hub:22");
    assert!(from_site.contains("no site with this name"), "{from_site}");
}

#[test]
fn a_forwarded_connection_is_closed_at_its_time_limit_or_when_its_permission_is_revoked() {
    let fleet = Fleet::start();

    // Call the HTTP API directly instead of running `site forward`, so that only the agents can enforce the time limit.
    let mut client = TcpStream::connect((fleet.hub.address, 8500)).unwrap();
    client.set_read_timeout(Some(AGENT_TIMEOUT)).unwrap();
    let path = format!("/v1/sites/forward/shop?address={}&time-limit=1s&token={FORWARD_TOKEN}", fleet.target);
    write!(client, "PUT {path} HTTP/1.1\r\nHost: hub\r\nConnection: upgrade\r\nUpgrade: lictor-forward\r\n\r\n")
        .unwrap();
    let target = fleet.accept();
    assert!(read_to_end(&client).starts_with(b"HTTP/1.1 101 "));
    assert!(read_to_end(&target).is_empty());
    fleet.wait_for_event("box", "outcome", &json!("time-limit"));

    let (mut forward, target) = fleet.open_idle_connection(&[]);
    run(&fleet.hub, &["acl", "token", "delete", "-id", FORWARD_TOKEN_ACCESSOR_ID]);
    assert!(read_to_end(&target).is_empty());
    forward.wait_for_exit();
    fleet.wait_for_event("hub", "outcome", &json!("revoked"));

    run(&fleet.hub, &["acl", "token", "create", "-policy-name=repair", "-secret", FORWARD_TOKEN]);
    let (mut forward, target) = fleet.open_idle_connection(&["-stdio"]);
    write_config_file(fleet.directory.path(), "site.hcl", "fleet { forward = [] }");
    run(&fleet.site, &["reload"]);
    assert!(read_to_end(&target).is_empty());
    forward.wait_for_exit();
    fleet.wait_for_event("box", "outcome", &json!("revoked"));
    assert!(assert_forward_fails(&fleet.hub, ROOT_TOKEN, "shop", &fleet.target).contains("not listed"));
}
