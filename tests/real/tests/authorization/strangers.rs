//! What hosts and web pages without a credential can get from an agent that has default settings.

use std::net::Ipv4Addr;
use std::path::Path;

use real::address::unique_address;
use real::agent::{Agent, Binary};
use real::http::Connection;
use real::namespaces::{Host, Network};
use real::tools::expect_success;
use rustix::process::Signal;
use serde_json::json;

use super::api::{Api, ROOT_TOKEN, default_deny_acl_flag, eventually, json_str_or_empty, start_default_deny_server};
use crate::backup::named_hosts::Lab;

const GOSSIP_KEY_FLAG: &str = "-encrypt=q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA=";

/// Returns the status and the body of a request with this `Host`.
fn request_for_host(agent: &Agent, host: &str, line: &str) -> (u16, String) {
    let mut connection = Connection::open(agent.address).unwrap();
    connection.send(format!("{line} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 0\r\n\r\n").as_bytes()).unwrap();
    let response = connection.read_response().unwrap();
    (response.status, response.text())
}

#[test]
fn a_page_that_has_rebound_its_name_to_loopback_is_rejected() {
    let mut agent =
        Agent::start(Binary::Lictor, &["-dev", r#"-hcl=http_config { allowed_hosts = ["ui.example.com"] }"#]);
    agent.wait_for_leadership();
    for line in ["PUT /v1/kv/a", "GET /v1/kv/?recurse", "GET /v1/kv/?recurse&token=guessed"] {
        let (status, text) = request_for_host(&agent, "page.example:8500", line);
        assert!(status == 403 && text.contains("http_config.allowed_hosts"), "{line}: {status} {text}");
    }
    for host in ["localhost:8500", "127.0.0.1:8500", "[::1]:8500", "consul", "ui.example.com"] {
        assert_eq!(request_for_host(&agent, host, "PUT /v1/kv/a").0, 200, "{host}");
    }
}

#[test]
fn with_acls_a_public_name_needs_a_token_of_its_own() {
    let default_token = format!(r#"-hcl=acl {{ tokens {{ default = "{ROOT_TOKEN}" }} }}"#);
    let (agent, _) = start_default_deny_server(Binary::Lictor, &[&default_token]);
    let status = |line: &str| request_for_host(&agent, "page.example", line).0;
    assert_eq!(request_for_host(&agent, "localhost", "PUT /v1/kv/a").0, 200);
    assert_eq!(["PUT /v1/kv/a", "PUT //v1/kv/a", "PUT /v1/kv/a?token=guessed"].map(status), [403; 3]);
    assert!(request_for_host(&agent, "page.example", "PUT /v1/acl/bootstrap?token=x").1.contains("allowed_hosts"));
    assert_eq!(
        [&format!("PUT /v1/kv/a?token={ROOT_TOKEN}"), "GET /ui/", "GET /v1/internal/ui/login"].map(status),
        [200; 3]
    );
}

fn raft_members(api: &Api) -> Vec<String> {
    let configuration = api.call("GET operator/raft/configuration?stale").text();
    let configuration: serde_json::Value = serde_json::from_str(&configuration).unwrap_or_default();
    let servers = configuration["Servers"].as_array().into_iter().flatten();
    servers.map(|server| format!("{} {}", json_str_or_empty(&server["Node"]), server["Address"])).collect()
}

/// Starts a server with bootstrapped ACLs, and no token in its configuration. Returns a client with the management token.
fn start_server_with_only_acls(lab: &mut Lab) -> Api {
    let mut root = lab.start("s1", &["-server", "-bootstrap", &default_deny_acl_flag("")]);
    root.secret.clear();
    root.secret = json_str_or_empty(&root.call_ok("PUT acl/bootstrap")["SecretID"]).to_owned();
    root.call_ok("PUT kv/password tulip");
    root
}

#[test]
fn a_new_server_needs_a_token_once_acls_are_bootstrapped() {
    let mut lab = Lab::new();
    let root = start_server_with_only_acls(&mut lab);
    let join = format!("-retry-join={}", root.address);
    let stranger = lab.start("s2", &["-server", &join]);
    lab.agent("s1").wait_for_line("not adding a server without a credential");
    assert_eq!(raft_members(&root).len(), 1);
    assert!(!stranger.call("GET kv/password?raw&stale").text().contains("tulip"));

    let token = root.client_with_new_token(&json!({"NodeIdentities": [{"NodeName": "s2", "Datacenter": "dc1"}]}));
    let acl = default_deny_acl_flag(&format!(r#"tokens {{ agent = "{}" }}"#, token.secret));
    lab.start("s2", &["-server", &join, &acl]);
    eventually("the second server", || raft_members(&root).len() == 2);
    eventually("a withdrawn credential", || !root.call("GET agent/members").text().contains("credential"));
}

/// Stops a server once it has the key `password`, and so the token that has written it. A killed server may not have
/// recorded that its last entries are committed, and would then start without any token.
fn stop_with_stored_password(root: &Api, server: Agent) {
    eventually("a copy of the key", || root.for_agent(&server).call("GET kv/password?raw&stale").text() == "tulip");
    server.signal(Signal::TERM);
    server.wait();
}

#[test]
fn a_member_moves_without_a_token_but_a_stranger_cannot_take_its_node_id() {
    let folder = tempfile::tempdir().unwrap();
    let addresses = [(); 3].map(|()| unique_address());
    let start = |name: &str, address: Ipv4Addr, flags: &[&str]| {
        let common = ["-server", "-bootstrap-expect=3", &default_deny_acl_flag("")];
        Agent::start_member(folder.path(), name, address, &addresses, &[&common, flags].concat())
    };
    let mut first = start("s1", addresses[0], &[]);
    let mut second = start("s2", addresses[1], &[]);
    let third = start("s3", addresses[2], &[]);
    first.wait_for_line("ACLs are not bootstrapped");
    let root = Api::of(&first, json_str_or_empty(&Api::of(&first, "").call_ok("PUT acl/bootstrap")["SecretID"]));
    root.call_ok("PUT kv/password tulip");
    stop_with_stored_password(&root, third);
    eventually("a failed member", || root.call("GET agent/members").text().contains(r#""Status":4"#));

    let id = std::fs::read_to_string(folder.path().join("s3/node-id")).unwrap();
    let flags = ["-server", &format!("-node-id={}", id.trim())];
    let elsewhere = tempfile::tempdir().unwrap();
    let stranger = Agent::start_member(elsewhere.path(), "s3", unique_address(), &addresses, &flags);
    eventually("a refusal", || {
        let mut lines = [first.output_lines(), second.output_lines()].concat().into_iter();
        lines.any(|line| line.contains("not adding a server without a credential"))
    });
    assert!(!Api::of(&stranger, "").call("GET kv/password?raw&stale").text().contains("tulip"));
    stranger.kill();

    let moved = start("s3", unique_address(), &[]);
    eventually("the new address", || raft_members(&root).contains(&format!("s3 \"{}:8300\"", moved.address)));
}

#[test]
fn members_return_without_a_token_after_one_has_left_and_after_all_have_moved() {
    let folder = tempfile::tempdir().unwrap();
    let start = |place: usize, addresses: &[Ipv4Addr; 3]| {
        let flags = ["-server", "-bootstrap-expect=3", &default_deny_acl_flag("")];
        Agent::start_member(folder.path(), &format!("s{place}"), addresses[place], addresses, &flags)
    };
    let wait_for_members = |root: &Api, addresses: &[Ipv4Addr; 3]| {
        eventually("three voters at their addresses", || {
            let configuration = root.call("GET operator/raft/configuration").text();
            addresses.iter().all(|address| configuration.contains(&format!("{address}:8300")))
                && configuration.matches(r#""Voter":true"#).count() == 3
        });
    };
    let addresses = [(); 3].map(|()| unique_address());
    let [mut first, second, mut third] = [0, 1, 2].map(|place| start(place, &addresses));
    first.wait_for_line("ACLs are not bootstrapped");
    let root = Api::of(&first, json_str_or_empty(&Api::of(&first, "").call_ok("PUT acl/bootstrap")["SecretID"]));
    root.call_ok("PUT kv/password tulip");
    root.for_agent(&third).call_ok("GET kv/password");

    root.for_agent(&third).call_ok("PUT agent/leave");
    third.wait_for_line("Exit code");
    third.kill();
    let third = start(2, &addresses);
    wait_for_members(&root, &addresses);

    [first, second, third].into_iter().for_each(|server| stop_with_stored_password(&root, server));
    let addresses = [(); 3].map(|()| unique_address());
    let mut moved = [0, 1, 2].map(|place| start(place, &addresses));
    moved[0].wait_for_line("agent running!");
    let root = root.for_agent(&moved[0]);
    wait_for_members(&root, &addresses);
    root.call_ok("PUT kv/password rose");
}

/// Hosts whose only addresses are public. They reach nothing but each other.
struct PublicHosts {
    network: Network,
    folder: tempfile::TempDir,
}

impl PublicHosts {
    fn new(count: usize) -> PublicHosts {
        let network = Network::with_hosts(count);
        for place in 0..count {
            let script = format!("ip address flush dev eth0 && ip address add {}/24 dev eth0", Self::address(place));
            let mut shell = network.host(place).command(Path::new("sh"));
            expect_success(shell.args(["-c", &script]).output().unwrap());
        }
        PublicHosts { network, folder: tempfile::tempdir().unwrap() }
    }

    fn address(place: usize) -> String {
        format!("11.0.0.{}", place + 1)
    }

    /// Starts an agent with a new data directory. It chooses its address unless `flags` name one.
    fn start(&self, place: usize, flags: &[&str]) -> Agent {
        let data_dir = tempfile::tempdir_in(self.folder.path()).unwrap().keep();
        let data_dir = format!("-data-dir={}", data_dir.display());
        let node = format!("-node=n{place}");
        let common = ["-bind=0.0.0.0", "-client=127.0.0.1", "-retry-interval=1s", &node, &data_dir];
        let command = self.network.host(place).command(&Binary::Lictor.path());
        let mut agent = Agent::spawn(command, Ipv4Addr::LOCALHOST, &[&common, flags].concat());
        agent.wait_for_line("agent running!");
        agent
    }

    fn can_write(&self, place: usize) -> bool {
        let mut host = self.network.host(place).clone();
        host.address = Ipv4Addr::LOCALHOST;
        host.connect().and_then(|mut api| api.request("PUT", "/v1/kv/a", b"1")).is_ok_and(|got| got.status == 200)
    }
}

#[test]
fn on_public_addresses_a_stranger_is_refused_and_told_the_remedy() {
    let hosts = PublicHosts::new(2);
    let _server = hosts.start(0, &["-server", "-bootstrap"]);
    let mut stranger = hosts.start(1, &["-retry-join=11.0.0.1"]);
    let refusal = stranger.wait_for_line("not accepted from the public address 11.0.0.2");
    assert!(refusal.contains("serf_lan_allowed_cidrs"), "{refusal}");
}

#[test]
fn on_public_addresses_a_key_a_list_or_a_chosen_address_admits_agents() {
    for (of_server, of_client) in [
        (GOSSIP_KEY_FLAG, GOSSIP_KEY_FLAG),
        ("-serf-lan-allowed-cidrs=11.0.0.0/24", "-rejoin"),
        ("-retry-join=11.0.0.2", "-rejoin"),
        ("-advertise=11.0.0.1", "-rejoin"),
    ] {
        let hosts = PublicHosts::new(2);
        let mut server = hosts.start(0, &["-server", "-bootstrap", of_server]);
        let _client = hosts.start(1, &["-retry-join=11.0.0.1", of_client]);
        eventually(of_server, || hosts.can_write(1));
        let is_open = server.output_lines().iter().any(|line| line.contains("any host on the internet can join"));
        assert_eq!(is_open, of_server.starts_with("-advertise"), "{of_server}");
    }
}

#[test]
fn on_public_addresses_a_member_cannot_bring_its_rpc_from_another_address() {
    let hosts = PublicHosts::new(2);
    let mut server = hosts.start(0, &["-server", "-bootstrap", GOSSIP_KEY_FLAG]);
    let _client = hosts.start(1, &["-retry-join=11.0.0.1", "-advertise=11.0.0.9", GOSSIP_KEY_FLAG]);
    server.wait_for_line("refused an RPC: cluster traffic is not accepted from the public address 11.0.0.2");
}

#[test]
fn on_a_network_only_an_identified_caller_registers_a_script() {
    let network = Network::with_hosts(2);
    let register = |from: &Host, to: Ipv4Addr, path: &str, body: serde_json::Value| {
        let mut curl = from.command(Path::new("curl"));
        let url = format!("http://{to}:8500/v1/agent/{path}/register");
        let output = curl.args(["-s", "--noproxy", "*", "-X", "PUT", "-d", &body.to_string(), &url]).output();
        expect_success(output.unwrap())
    };
    let own = network.host(0);
    let other = network.host(1);
    let script = json!({"Name": "script", "Args": ["true"], "Interval": "1h"});
    for (setting, is_accepted) in [("", false), (r#"allow_write_http_from = ["10.0.0.0/8", "127.0.0.0/8"]"#, true)] {
        let flags = ["-dev", "-client=0.0.0.0", "-enable-script-checks", &format!("-hcl=http_config {{ {setting} }}")];
        let mut agent = Agent::start_on_host(own, &[], &flags.map(str::to_owned));
        agent.wait_for_line("any host that reaches the HTTP API on 0.0.0.0:8500 can use it");
        agent.wait_for_leadership();
        for (path, body) in [("check", script.clone()), ("service", json!({"Name": "web", "Check": script}))] {
            assert_eq!(register(own, Ipv4Addr::LOCALHOST, path, body.clone()), "");
            let response = register(other, own.address, path, body);
            assert_eq!(response.is_empty(), is_accepted, "{response}");
        }
        assert_eq!(register(other, own.address, "check", json!({"Name": "ttl", "TTL": "1h"})), "");
    }
}
