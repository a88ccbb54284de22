//! Tests of WAN federation that cover removing a datacenter, converting a datacenter to a site, duplicate names,
//! address changes, wrong clocks and restarts without an uplink.

mod membership;
mod outages;
mod replication;

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::request;
use real::pool::poll_until;
use real::tools::{faketime_library, installed_tool_command};
use rustix::process::Signal;
use tempfile::TempDir;

/// The machine of a datacenter's only server.
struct Host {
    datacenter: &'static str,
    address: Ipv4Addr,
    directory: TempDir,
    binary: Binary,
}

impl Host {
    fn new(datacenter: &'static str) -> Host {
        Host {
            binary: Binary::Lictor,
            datacenter,
            address: unique_address(),
            directory: tempfile::tempdir().expect("a temporary directory"),
        }
    }

    fn data_dir(&self) -> String {
        format!("-data-dir={}", self.directory.path().display())
    }

    fn spawn(&self, more: &[&str]) -> Agent {
        let common = ["-datacenter", self.datacenter, &self.data_dir()];
        Agent::start_at(self.address, self.binary, &[&common, more].concat())
    }

    fn start(&self, more: &[&str]) -> Agent {
        let mut agent = self.spawn(&[&["-server", "-bootstrap", "-node=box"], more].concat());
        agent.wait_for_leadership();
        agent
    }

    fn join(&self, hub: &Agent) -> Agent {
        let agent = self.start(&["-retry-join-wan", &hub.invite(&["-wan"])]);
        wait_until_reachable(hub, self.datacenter);
        wait_until_reachable(&agent, "hub");
        agent
    }
}

fn assert_fails(agent: &Agent, words: &[&str], expected: &str) {
    let (succeeded, output) = agent.run_cli(words);
    assert!(!succeeded && output.contains(expected), "{words:?}: {output}");
}

fn get(agent: &Agent, path: &str) -> String {
    request(agent.address, "GET", &format!("/v1/{path}"), b"").text()
}

fn put(agent: &Agent, path: &str, body: &str) -> String {
    let response = request(agent.address, "PUT", &format!("/v1/{path}"), body.as_bytes());
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    response.text()
}

fn wait_for_text(agent: &Agent, path: &str, text: &str) {
    poll_until(AGENT_TIMEOUT, &format!("{text} in {path}"), || get(agent, path).contains(text).then_some(()));
}

fn wait_for_status(agent: &Agent, datacenter: &str, status: &str) {
    wait_for_text(agent, "operator/datacenters", &format!(r#""Name":"{datacenter}","Status":"{status}""#));
}

fn wait_until_reachable(agent: &Agent, datacenter: &str) {
    let path = format!("catalog/nodes?dc={datacenter}");
    poll_until(AGENT_TIMEOUT, &path, || get(agent, &path).contains("\"box\"").then_some(()));
}

fn lists_datacenter(agent: &Agent, datacenter: &str) -> bool {
    let quoted = format!("\"{datacenter}\"");
    ["catalog/datacenters", "agent/members?wan=1", "operator/links"]
        .iter()
        .any(|path| get(agent, path).contains(&quoted))
}

fn wait_until_datacenter_unlisted(agent: &Agent, datacenter: &str) {
    poll_until(AGENT_TIMEOUT, "removal from all lists", || (!lists_datacenter(agent, datacenter)).then_some(()));
}

/// Sends a DNS query and returns the response code.
fn dns_response_code(agent: &Agent, name: &str) -> String {
    let output = installed_tool_command("dig").args([&format!("@{}", agent.address), "-p", "8600", name]).output();
    let output = String::from_utf8(output.expect("dig is installed").stdout).expect("text");
    output.split("status: ").nth(1).and_then(|rest| rest.split(',').next()).unwrap_or(&output).to_owned()
}

fn stop(agent: Agent) {
    agent.signal(Signal::TERM);
    agent.wait();
}

#[test]
fn a_removed_datacenter_cannot_rejoin_until_it_is_invited_again() {
    let hosts = ["hub", "east", "west"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let mut east = hosts[1].join(&hub);
    let west = hosts[2].join(&hub);
    wait_until_reachable(&west, "east");
    assert_eq!(dns_response_code(&hub, "box.node.east.consul"), "NOERROR");
    let assert_unknown = |agent: &Agent| {
        wait_until_datacenter_unlisted(agent, "east");
        assert_eq!(get(agent, "catalog/nodes?dc=east&stale"), "No path to datacenter");
        assert_eq!(dns_response_code(agent, "box.node.east.consul"), "NXDOMAIN");
    };

    hub.run_cli_ok(&["operator", "datacenter", "remove", "east"]);
    assert_unknown(&hub);
    assert_unknown(&west);
    east.wait_for_line("could not open a WAN connection: datacenter east was removed");
    hub.kill();
    let hub = hosts[0].start(&[]);
    wait_until_reachable(&hub, "west");
    assert_unknown(&hub);

    east.kill();
    let _east = hosts[1].join(&hub);
    wait_until_reachable(&west, "east");
}

#[test]
fn a_duplicate_datacenter_name_is_rejected_until_the_first_datacenter_is_removed() {
    let hosts = ["hub", "east", "east"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let _first = hosts[1].join(&hub);
    let second = hosts[2].start(&[]);
    let join = ["join", "-wan", &hub.invite(&["-wan"])];
    assert_fails(&second, &join, "lictor operator datacenter remove east");
    let is_served_by = |host: &Host| get(&hub, "catalog/nodes?dc=east").contains(&format!("\"{}\"", host.address));
    assert!(is_served_by(&hosts[1]));

    hub.run_cli_ok(&["operator", "datacenter", "remove", "east"]);
    wait_until_datacenter_unlisted(&hub, "east");
    second.run_cli_ok(&join);
    poll_until(AGENT_TIMEOUT, "the second datacenter", || is_served_by(&hosts[2]).then_some(()));
    // Joining again is not an error, even if the servers are already connected.
    second.run_cli_ok(&join);
}

#[test]
fn the_wan_rejects_a_duplicate_datacenter_with_a_trusted_certificate() {
    let hosts = ["hub", "east", "east"].map(Host::new);
    let files = tempfile::tempdir().expect("a temporary directory");
    for words in ["tls ca create", "tls cert create -server -dc=hub", "tls cert create -server -dc=east"] {
        let created = Command::new(Binary::Lictor.path()).args(words.split(' ')).current_dir(files.path()).output();
        assert!(created.expect("the binary starts").status.success(), "{words}");
    }
    let tls = |name: &str| {
        let at = files.path().display();
        let stem = format!("{at}/{name}-server-consul-0");
        format!(r#"-hcl=ca_file = "{at}/consul-agent-ca.pem" cert_file = "{stem}.pem" key_file = "{stem}-key.pem""#)
    };
    // Setting the port is enough to make a server with certificate files listen.
    let hub = hosts[0].start(&[&tls("hub"), "-serf-wan-port=8302"]);
    poll_until(AGENT_TIMEOUT, "the WAN port", || std::net::TcpStream::connect((hub.address, 8302)).ok());
    let mut east = hosts[1].start(&[&tls("east"), "-retry-join-wan", &hub.invite(&["-wan"])]);
    wait_until_reachable(&hub, "east");
    let second = hosts[2].start(&[&tls("east"), "-node=other"]);
    poll_until(AGENT_TIMEOUT, "the rejection of the second cluster", || {
        let (succeeded, output) = second.run_cli(&["join", "-wan", &hub.address.to_string()]);
        assert!(!succeeded, "{output}");
        output.contains("two different clusters").then_some(())
    });

    hub.run_cli_ok(&["operator", "datacenter", "remove", "east"]);
    east.wait_for_line("could not open a WAN connection: datacenter east was removed");
    east.kill();
    let _east = hosts[1].start(&[&tls("east"), "-retry-join-wan", &hub.invite(&["-wan"])]);
    wait_until_reachable(&hub, "east");
}

#[test]
fn converting_a_datacenter_to_a_site_removes_it_from_the_wan_pool() {
    let hosts = ["hub", "east", "west", "east"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let east = hosts[1].join(&hub);
    let west = hosts[2].join(&hub);
    wait_until_reachable(&east, "west");
    wait_until_reachable(&west, "east");
    hub.run_cli_ok(&["site", "convert", "east"]);
    wait_until_datacenter_unlisted(&west, "east");
    wait_until_datacenter_unlisted(&east, "west");
    wait_until_reachable(&hub, "east");
    wait_until_reachable(&hub, "west");
    assert_eq!(dns_response_code(&east, "box.node.nowhere.consul"), "NXDOMAIN");
    assert_fails(&hosts[3].start(&[]), &["join", "-wan", &hub.invite(&["-wan"])], "registered as a site");

    // The responses that the hub has cached from a site also survive a restart of the hub.
    assert_eq!(dns_response_code(&hub, "box.node.east.consul"), "NOERROR");
    east.kill();
    stop(hub);
    let hub = hosts[0].start(&[]);
    poll_until(AGENT_TIMEOUT, "the cached answer", || {
        (dns_response_code(&hub, "box.node.east.consul") == "NOERROR").then_some(())
    });
    assert!(get(&hub, "catalog/nodes?dc=east&stale").contains("\"box\""));
    assert_eq!(dns_response_code(&hub, "other.node.east.consul"), "SERVFAIL");
    hub.run_cli_ok(&["site", "remove", "east"]);
    assert_eq!(get(&hub, "catalog/nodes?dc=east&stale"), "No path to datacenter");
}

#[test]
fn force_leave_of_a_wan_server_takes_effect_in_all_datacenters() {
    let hosts = ["hub", "east", "west"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let east = hosts[1].join(&hub);
    let west = hosts[2].join(&hub);
    east.kill();
    assert_fails(&hub, &["force-leave", "-wan", "box"], "No node found");
    hub.run_cli_ok(&["force-leave", "-wan", "box.east"]);
    let has_left = || west.run_cli(&["members", "-wan", "-status=left"]).1.contains("box.east");
    poll_until(AGENT_TIMEOUT, "the status left", || has_left().then_some(()));
    hub.run_cli_ok(&["force-leave", "-wan", "-prune", "box.east"]);
    wait_until_datacenter_unlisted(&west, "east");
    assert_eq!(hub.run_cli_ok(&["catalog", "datacenters"]), "hub\nwest\n");
}

#[test]
fn an_invited_datacenter_finds_its_inviter_at_a_new_address() {
    let [mut hub_host, east_host] = ["hub", "east"].map(Host::new);
    let hub = hub_host.start(&["-advertise-wan", &unique_address().to_string()]);
    let invitation = hub.invite(&["-wan", "-address", &hub.address.to_string()]);
    let mut east = east_host.start(&[]);
    east.run_cli_ok(&["join", "-wan", &invitation]);
    east.wait_for_line("stored the CA certificate of the datacenter that issued the WAN invitation");
    drop((hub, east));
    hub_host.address = unique_address();
    let hub = hub_host.start(&[]);
    wait_until_reachable(&east_host.start(&["-retry-join-wan", &hub.address.to_string()]), "hub");
}

#[test]
fn cached_responses_survive_a_restart_without_the_uplink() {
    const TOKEN: &str = "0b1f6a52-7d0e-4a57-9d3c-5c1e8f2a4b66";
    let hosts = ["hub", "east", "west", "east"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let east = hosts[1].join(&hub);
    let west = hosts[2].join(&hub);
    wait_until_reachable(&east, "west");
    let query = format!(r#"{{"Name": "q", "Token": "{TOKEN}", "Service": {{"Service": "web"}}}}"#);
    request(west.address, "POST", "/v1/query", query.as_bytes());
    assert!(get(&east, "query?dc=west").contains(TOKEN));
    assert_eq!(dns_response_code(&east, "box.node.west.consul"), "NOERROR");
    west.run_cli_ok(&["kv", "put", "price", "twelve"]);
    let path = format!("kv/price?dc=west&raw&stale&token={TOKEN}");
    assert_eq!(get(&east, &path), "twelve");

    let file = hosts[1].directory.path().join("wan/cache");
    let stored = || String::from_utf8_lossy(&fs::read(&file).unwrap_or_default()).into_owned();
    poll_until(AGENT_TIMEOUT, "the cache file", || stored().contains("twelve").then_some(()));
    assert!(!stored().contains(TOKEN));
    assert_eq!(fs::metadata(&file).expect("the file exists").permissions().mode() & 0o777, 0o600);
    drop((east, hub, west));

    let east = hosts[1].start(&[]);
    assert_eq!(dns_response_code(&east, "other.node.west.consul"), "SERVFAIL");
    let response = request(east.address, "GET", &format!("/v1/{path}"), b"");
    assert!(response.text() == "twelve" && response.header("age").is_some(), "{}", response.text());
    assert!(get(&east, "kv/price?dc=west&raw&stale").starts_with("rpc error"), "the response belongs to its token");
    assert_eq!(east.run_cli_ok(&["catalog", "datacenters"]), "east\nhub\nwest\n");
    let mut client = hosts[3].spawn(&["-node=client", "-retry-join", &east.address.to_string()]);
    client.wait_for_line("Adding server");
    for agent in [&east, &client] {
        assert_eq!(dns_response_code(agent, "other.node.west.consul"), "SERVFAIL");
        for (name, code) in [("box.node.west.consul", "NOERROR"), ("box.node.nowhere.consul", "NXDOMAIN")] {
            poll_until(AGENT_TIMEOUT, name, || (dns_response_code(agent, name) == code).then_some(()));
        }
    }

    east.kill();
    let mut damaged = fs::read(&file).expect("the file exists");
    let value = damaged.windows(6).position(|bytes| bytes == b"twelve").expect("the value is stored");
    damaged[value] ^= 1;
    fs::write(&file, damaged).expect("the file is writable");
    assert!(get(&hosts[1].start(&[]), &path).ends_with("no route to datacenter west"));
}

#[test]
fn dns_returns_servfail_for_a_configured_datacenter_that_was_never_reached() {
    let hosts = ["hub", "east"].map(Host::new);
    let invitation = hosts[0].start(&[]).invite(&["-wan"]);
    let config = r#"-hcl=primary_datacenter = "main" replicate { datacenter = "source" source = "app/" }"#;
    let east = hosts[1].start(&["-retry-join-wan", &invitation, config]);
    poll_until(AGENT_TIMEOUT, "a usable catalog", || {
        (dns_response_code(&east, "web.service.nowhere.consul") == "NXDOMAIN").then_some(())
    });
    assert_eq!(
        ["hub", "main", "source"].map(|name| dns_response_code(&east, &format!("web.service.{name}.consul"))),
        ["SERVFAIL"; 3]
    );
}

#[test]
fn a_client_that_boots_in_1970_joins_at_once_and_a_new_datacenter_once_its_clock_is_set() {
    let hosts = ["hub", "east", "hub"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let [clock, staged] = ["clock", "staged"].map(|name| hosts[0].directory.path().join(name));
    fs::write(&clock, "@1970-01-02 00:00:00").expect("the directory is writable");
    let variables = [
        ("LD_PRELOAD", faketime_library()),
        ("FAKETIME_TIMESTAMP_FILE", clock.display().to_string()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ("FAKETIME_NO_CACHE", "1".to_owned()),
        ("NO_FAKE_STAT", "1".to_owned()),
    ];
    let boot = |host: &Host, words: &[&str]| {
        Agent::start_with_env(
            Binary::Lictor,
            &variables,
            &[&["-datacenter", host.datacenter, &host.data_dir()], words].concat(),
        )
    };
    let mut east = boot(&hosts[1], &["-server", "-bootstrap", "-node=box", "-retry-join-wan", &hub.invite(&["-wan"])]);
    east.wait_for_line("could not open a WAN connection");
    let mut client = boot(&hosts[2], &["-node=device", "-retry-join", &hub.invite(&[])]);
    client.wait_for_line("agent running!");
    poll_until(AGENT_TIMEOUT, "the client's read", || get(&client, "catalog/nodes").contains("device").then_some(()));

    fs::write(&staged, "+0").and_then(|()| fs::rename(staged, clock)).expect("the directory is writable");
    wait_until_reachable(&hub, "east");
}

#[test]
fn a_server_that_already_has_a_cluster_rejects_an_invitation_to_another_cluster() {
    let hosts = ["dc1"; 3].map(Host::new);
    let first = hosts[0].start(&[]);
    let invitation = first.invite(&["-server"]);
    assert_fails(&hosts[1].start(&["-node=second"]), &["join", &invitation], "cannot join another cluster");
    let words = ["-server", "-node=second", "-retry-join", &invitation];
    for agent in [hosts[1].spawn(&words), hosts[2].spawn(&[&words[..], &["-bootstrap"]].concat())] {
        let (code, output) = agent.wait();
        assert!(code == 1 && output.contains("this server has its own cluster"), "{output}");
    }
    // The rejected attempts did not use up the invitation, so this join succeeds.
    hosts[2].spawn(&words).wait_for_line("agent running!");
}

#[test]
fn an_invited_agent_refuses_to_start_if_its_datacenter_setting_changes() {
    let [server, mut client] = ["east"; 2].map(Host::new);
    let server = server.start(&[]);
    client.spawn(&["-node=client", "-retry-join", &server.invite(&[])]).wait_for_line("agent running!");
    client.datacenter = "dc1";
    let (code, output) = client.spawn(&["-node=client"]).wait();
    assert!(code == 1 && output.contains("this agent joined datacenter east"), "{output}");
}

#[test]
fn cached_dns_answers_are_not_served_after_the_dns_token_is_deleted() {
    const ROOT_TOKEN: &str = "7c2d8e10-3b4a-4c6f-8a21-9e5d0f7b1c01";
    const DNS_TOKEN: &str = "7c2d8e10-3b4a-4c6f-8a21-9e5d0f7b1c02";
    const ACCESSOR: &str = "7c2d8e10-3b4a-4c6f-8a21-9e5d0f7b1c03";
    let hosts = ["hub", "east"].map(Host::new);
    let acl = format!(
        r#"-hcl=acl {{ enabled = true tokens {{ initial_management = "{ROOT_TOKEN}" dns = "{DNS_TOKEN}" }} }}"#
    );
    let hub = hosts[0].start(&[&acl]);
    let token = format!(r#"{{"AccessorID": "{ACCESSOR}", "SecretID": "{DNS_TOKEN}"}}"#);
    let create = || request(hub.address, "PUT", &format!("/v1/acl/token?token={ROOT_TOKEN}"), token.as_bytes());
    poll_until(AGENT_TIMEOUT, "the DNS token", || (create().status == 200).then_some(()));
    let _east = hosts[1].start(&["-retry-join-wan", &hub.invite(&["-site", "-token", ROOT_TOKEN])]);
    poll_until(AGENT_TIMEOUT, "an answer", || {
        (dns_response_code(&hub, "box.node.east.consul") == "NOERROR").then_some(())
    });
    hub.run_cli_ok(&["acl", "token", "delete", "-token", ROOT_TOKEN, "-id", ACCESSOR]);
    assert_eq!(dns_response_code(&hub, "box.node.east.consul"), "SERVFAIL");
}
