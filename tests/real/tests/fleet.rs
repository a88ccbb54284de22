//! A hub and its sites as real processes: admission, permissions, removal and recovery.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent};
use real::http::{Connection, Response, request};
use real::pool::poll_until;
use real::tools::installed_tool_command;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

const ROOT_TOKEN: &str = "5b0e6f0a-7c1d-4e55-9a77-0c2f1d8e3b41";

/// The data directories of one test.
struct DataDirectories(TempDir);

impl DataDirectories {
    fn new() -> DataDirectories {
        DataDirectories(tempfile::tempdir().expect("a temporary directory"))
    }

    /// Starts the only server of a datacenter. `node` also names its data directory.
    fn start_server_at(&self, address: Ipv4Addr, node: &str, datacenter: &str, more: &[&str]) -> Agent {
        let common = ["-server", "-bootstrap", "-datacenter", datacenter, r#"-hcl=wan { keep_alive = "5s" }"#];
        let mut agent = Agent::start_member(self.0.path(), node, address, &[], &[&common, more].concat());
        agent.wait_for_leadership();
        agent
    }

    fn start_server(&self, node: &str, datacenter: &str, more: &[&str]) -> Agent {
        self.start_server_at(unique_address(), node, datacenter, more)
    }

    fn start_site(&self, hub: &Agent, name: &str, more: &[&str]) -> Agent {
        let mut site = self.start_server(name, name, &[&["-retry-join-wan", &invite(hub, &[])], more].concat());
        site.wait_for_line("site connection established");
        site
    }

    fn start_three_servers(&self, datacenter: &str, more: &[&str]) -> Vec<Agent> {
        let addresses = [(); 3].map(|()| unique_address());
        let common = ["-server", "-bootstrap-expect=3", "-datacenter", datacenter, r#"-hcl=wan { keep_alive = "5s" }"#];
        let start = |(index, address): (usize, &Ipv4Addr)| {
            let node = format!("{datacenter}{index}");
            Agent::start_member(self.0.path(), &node, *address, &addresses, &[&common, more].concat())
        };
        let servers: Vec<Agent> = addresses.iter().enumerate().map(start).collect();
        poll_until(AGENT_TIMEOUT, "three voters", || {
            let (_, peers) = servers[0].run_cli(&["operator", "raft", "list-peers"]);
            (peers.matches("true").count() == 3).then_some(())
        });
        servers
    }
}

/// Runs a command with the management token, and returns its output.
fn run(agent: &Agent, words: &[&str]) -> String {
    agent.run_cli_ok(&[words, &["-token", ROOT_TOKEN]].concat())
}

fn invite(hub: &Agent, more: &[&str]) -> String {
    run(hub, &[&["invite", "-site"], more].concat()).lines().next().expect("an invitation").to_owned()
}

fn get(agent: &Agent, path: &str) -> Response {
    request(agent.address, "GET", path, b"")
}

fn put(agent: &Agent, path: &str, body: impl ToString) -> u16 {
    request(agent.address, "PUT", path, body.to_string().as_bytes()).status
}

fn wait_for_site(hub: &Agent, name: &str, condition: impl Fn(&Value) -> bool) -> Value {
    poll_until(AGENT_TIMEOUT, "expected state of the site", || {
        serde_json::from_str(&get(hub, &format!("/v1/site/{name}")).text()).ok().filter(&condition)
    })
}

fn wait_until_datacenter_is_reachable(from: &Agent, datacenter: &str) {
    poll_until(AGENT_TIMEOUT, datacenter, || {
        (get(from, &format!("/v1/catalog/nodes?dc={datacenter}")).status == 200).then_some(())
    });
}

fn dig(agent: &Agent, name: &str) -> String {
    let output = installed_tool_command("dig")
        .args([&format!("@{}", agent.address), "-p", "8600", name])
        .output()
        .expect("dig is installed");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn register(agent: &Agent, service: &str) {
    let body = json!({"Node": "external", "Address": "192.0.2.7", "Service": {"Service": service}});
    assert_eq!(put(agent, &format!("/v1/catalog/register?token={ROOT_TOKEN}"), body), 200);
}

fn default_deny_acl_flag(token: &str) -> String {
    format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{token}" }} }}"#)
}

fn any_file_contains(path: &Path, text: &str) -> bool {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| any_file_contains(&entry.path(), text)),
        Err(_) => std::fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text)),
    }
}

#[test]
fn a_hub_and_a_site_stop_without_waiting_for_a_timeout() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &["-log-level=debug"]);
    for agent in [disks.start_site(&hub, "shop", &["-log-level=debug"]), hub] {
        agent.signal(Signal::TERM);
        let (_, log) = agent.wait();
        assert!(log.contains("shutdown complete") && !log.contains("did not stop"), "{log}");
    }
}

#[test]
fn a_site_can_access_other_datacenters_only_if_a_site_policy_allows_it() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &[]);
    let [shop, depot] = ["shop", "depot"].map(|name| disks.start_site(&hub, name, &[]));
    register(&hub, "orders");
    register(&depot, "stock");
    assert_eq!(put(&hub, "/v1/kv/price?dc=depot", 1), 200);
    assert!(dig(&hub, "stock.service.depot.consul").contains("192.0.2.7"));
    assert_eq!(run(&hub, &["catalog", "datacenters"]), "hub\ndepot\nshop\n");
    assert_eq!(run(&shop, &["catalog", "datacenters"]), "shop\nhub\n");
    assert_eq!(put(&shop, "/v1/kv/sites/shop/a?dc=hub", 1), 403);
    for name in ["orders.service.hub.consul", "stock.service.depot.consul"] {
        assert!(!dig(&shop, name).contains("192.0.2.7"));
    }
    for name in ["depot", "nowhere"] {
        assert_eq!(get(&shop, &format!("/v1/kv/price?dc={name}")).text(), "No path to datacenter");
    }

    let rules = r#"-rules=key_prefix "sites/${site}/" { policy = "write" }"#;
    run(&hub, &["site", "policy", "write", "at-hub", "-service=orders", rules]);
    run(&hub, &["site", "policy", "write", "at-depots", "-service=stock", "-to=role=depot"]);
    run(&hub, &["site", "label", "depot", "role=depot"]);

    for name in ["orders.service.hub.consul", "stock.service.depot.consul"] {
        assert!(dig(&shop, name).contains("192.0.2.7"), "{name}");
    }
    assert_eq!([&shop, &depot].map(|site| put(site, "/v1/kv/sites/shop/a?dc=hub", 1)), [200, 403]);
    assert_eq!(put(&shop, "/v1/kv/sites/shop/large?dc=hub", "x".repeat(500_000)), 200);
    assert_eq!(get(&shop, "/v1/kv/sites/shop/large?dc=hub&raw").body.len(), 500_000);
    assert_eq!(get(&shop, "/v1/kv/price?dc=depot").status, 403);
    assert_eq!(get(&hub, "/v1/snapshot?dc=depot").status, 200);

    let mut blocked = Connection::open(shop.address).unwrap();
    let index = real::http::get(hub.address, "/v1/kv/sites/shop/a")[0]["ModifyIndex"].clone();
    blocked
        .send(format!("GET /v1/kv/sites/shop/a?dc=hub&index={index} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes())
        .unwrap();
    poll_until(AGENT_TIMEOUT, "blocking query", || {
        get(&hub, "/v1/agent/metrics?format=prometheus").text().contains("rpc_queries_blocking 1").then_some(())
    });
    run(&hub, &["site", "policy", "delete", "at-hub"]);
    assert_eq!(blocked.read_response().unwrap().status, 403);
}

#[test]
fn the_hub_forwards_token_permissions_to_a_site_without_sending_the_token() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &[&default_deny_acl_flag(ROOT_TOKEN)]);
    let mut open = disks.start_site(&hub, "open", &["-log-level=debug"]);
    let narrow = r#"-hcl=wan { hub_policy = "key_prefix \"app/\" { policy = \"write\" }" }"#;
    let strict = disks.start_site(&hub, "strict", &[&default_deny_acl_flag("own-root"), narrow]);
    let rules = r#"-rules=key_prefix "app/" { policy = "write" }"#;
    run(&hub, &["acl", "policy", "create", "-name=app", "-valid-datacenter=open", rules]);
    let app = "0d5c2a1e-3f4b-4c6d-8e7f-9a0b1c2d3e4f";
    run(&hub, &["acl", "token", "create", "-policy-name=app", "-secret", app]);
    for (site, key, token, status) in [
        ("open", "other", ROOT_TOKEN, 200),
        ("open", "app/stored-key", app, 200),
        ("open", "other", app, 403),
        ("open", "app/a", "", 403),
        ("open", "app/a", "unknown", 403),
        ("strict", "app/a", app, 403),
        ("strict", "app/a", ROOT_TOKEN, 200),
        ("strict", "other", ROOT_TOKEN, 403),
    ] {
        assert_eq!(put(&hub, &format!("/v1/kv/{key}?dc={site}&token={token}"), 1), status, "{site} {key} {token}");
    }
    assert_eq!(get(&hub, &format!("/v1/snapshot?dc=open&token={app}")).status, 403);
    assert_eq!(get(&hub, &format!("/v1/acl/tokens?dc=strict&token={ROOT_TOKEN}")).status, 403);
    let query = format!("\u{feff}{{\"Service\": {{\"Service\": \"till\"}}, \"Token\": \"{app}\"}}");
    for body in [query.as_bytes().to_vec(), query.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        let response = request(hub.address, "POST", &format!("/v1/query?dc=open&token={ROOT_TOKEN}"), &body);
        assert!(response.text().contains("contains the secret of a local ACL token"), "{}", response.text());
    }
    let disk = disks.0.path().join("open");
    assert!(any_file_contains(&disk, "stored-key"));
    for secret in [ROOT_TOKEN, app] {
        assert!(!any_file_contains(&disk, secret) && !open.output_lines().concat().contains(secret));
    }

    run(&hub, &["site", "policy", "write", "app", rules]);
    assert_eq!(put(&open, &format!("/v1/kv/other?dc=hub&token={ROOT_TOKEN}"), 1), 403);
    assert_eq!(
        ["own-root", ""].map(|token| put(&strict, &format!("/v1/kv/app/a?dc=hub&token={token}"), 1)),
        [200, 403]
    );
}

#[test]
fn a_site_with_acls_treats_requests_from_a_hub_without_acls_as_anonymous() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &[]);
    let _shop = disks.start_site(&hub, "shop", &[r#"-hcl=acl { enabled = true default_policy = "deny" }"#]);
    assert_eq!(put(&hub, "/v1/acl/bootstrap?dc=shop", ""), 403);
    assert_eq!(put(&hub, "/v1/kv/a?dc=shop", 1), 403);
}

#[test]
fn the_hub_remembers_removed_and_offline_sites_across_a_restart() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &[]);
    let image = ["-retry-join-wan", &invite(&hub, &["-uses=3"])];
    let [mut stolen, closed] = ["stolen", "closed"].map(|name| disks.start_server(name, name, &image));
    ["stolen", "closed"].iter().for_each(|name| wait_until_datacenter_is_reachable(&hub, name));

    assert!(run(&hub, &["site", "remove", "stolen"]).contains("lictor invite cancel"));

    assert_eq!(get(&stolen, "/v1/catalog/nodes?dc=hub").status, 500);
    stolen.wait_for_line("the device was removed or replaced");
    let address = hub.address;
    [hub, stolen, closed].into_iter().for_each(Agent::kill);
    let hub = disks.start_server_at(address, "hub", "hub", &[]);
    disks.start_server("stolen", "stolen", &image).wait_for_line("the device was removed or replaced");
    assert_eq!(run(&hub, &["catalog", "datacenters"]), "hub\nclosed\n");
    assert!(run(&hub, &["site", "list", "-status=offline"]).contains("closed"));
    assert!(get(&hub, "/v1/agent/metrics?format=prometheus").text().contains(r#"site_up{site="closed"} 0"#));
    assert!(hub.run_cli(&["doctor"]).1.contains("These sites are offline: closed"));
    assert!(dig(&hub, "till.service.closed.consul").contains("SERVFAIL"));

    assert!(run(&hub, &["invite", "list"]).contains("2/3"));
    run(&hub, &["invite", "cancel", image[1]]);
    disks.start_server("late", "late", &image).wait_for_line("unknown or was canceled");
    let _closed = disks.start_server("closed", "closed", &[]);
    wait_until_datacenter_is_reachable(&hub, "closed");
}

#[test]
fn a_search_for_the_site_field_finds_the_removal_and_the_rejection_of_a_site() {
    let disks = DataDirectories::new();
    let mut hub = disks.start_server("hub", "hub", &[]);
    let mut shop = disks.start_site(&hub, "shop", &[]);
    let established = shop.output_lines().iter().find(|line| line.contains("connection established")).cloned().unwrap();
    assert!(established.contains("transport=quic"), "{established}");

    run(&hub, &["site", "remove", "shop"]);

    let [removed, disconnected, rejected] =
        ["removed the named site", "site disconnected", "rejected a WAN"].map(|text| {
            poll_until(AGENT_TIMEOUT, text, || hub.output_lines().iter().find(|line| line.contains(text)).cloned())
        });
    for line in [&removed, &disconnected, &rejected] {
        assert!(line.contains(" site=shop"), "{line}");
    }
    assert!(disconnected.contains(r#"reason="the device"#), "{disconnected}");
}

#[test]
fn an_invalid_request_body_is_rejected_with_the_field_and_its_json_type() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &[]);
    for (path, body, error) in [
        ("fleet/rollout", r#"{"Stages": [1]}"#, "Stages[0]: invalid type: integer `1`, expected a string"),
        ("fleet/revision", r#"{"Manifest": true}"#, "Manifest: invalid type: boolean `true`, expected an object"),
        ("operator/invitation", r#"{"Uses": "1"}"#, r#"Uses: invalid type: string "1", expected an integer from 0"#),
        ("operator/invitation", r#"{"Clients": -1}"#, "Clients: invalid value: integer `-1`, expected an integer"),
        ("plugin/name/p", r#"{"Digest": []}"#, "Digest: invalid type: list, expected a string"),
        ("sites/policy/p", r#""x""#, r#"invalid type: string "x", expected an object"#),
        ("sites/window/w", "\u{feff}{\"Days\": 1}", "Days: invalid type: integer `1`, expected a list"),
    ] {
        let response = request(hub.address, "PUT", &format!("/v1/{path}"), body.as_bytes());
        assert!(response.status == 400 && response.text().contains(error), "{path}: {}", response.text());
    }
}

#[test]
fn a_new_device_must_be_approved_before_it_can_reach_the_hub() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &[]);
    let image = ["-retry-join-wan", &invite(&hub, &["-approve", "-label=ring=2"])];
    let mut old = disks.start_server("old", "shop", &image);
    let logged = old.wait_for_line("waiting for approval");
    let pending = wait_for_site(&hub, "shop", |site| site["Status"] == "pending");
    assert!(logged.contains(pending["Pending"][0]["Fingerprint"].as_str().unwrap()));
    assert_eq!(get(&old, "/v1/catalog/nodes?dc=hub").status, 500);
    run(&hub, &["site", "approve", "shop"]);
    wait_until_datacenter_is_reachable(&hub, "shop");

    let copy = DataDirectories::new();
    assert!(
        Command::new("cp").arg("-r").arg(disks.0.path().join("old")).arg(copy.0.path()).status().unwrap().success()
    );
    let mut clone = copy.start_server("old", "shop", &image);
    clone.wait_for_line("data directory was probably copied from the other");
    assert!(run(&hub, &["site", "list"]).contains("duplicate device at"));

    let mut new = disks.start_server("new", "shop", &image);
    new.wait_for_line("waiting for approval");
    assert!(hub.run_cli(&["site", "approve", "shop"]).1.contains("lictor site replace shop"));
    run(&hub, &["site", "replace", "shop"]);
    let site = wait_for_site(&hub, "shop", |site| site["Status"] == "online" && site["Device"]["Node"] == "new");
    assert_eq!(site["Labels"], json!({"ring": "2"}));
    old.wait_for_line("the device was removed or replaced");
}

#[test]
fn sites_reconnect_to_a_hub_that_was_restored_on_a_new_machine() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &[]);
    let [_early, moved] = ["early", "moved"].map(|name| disks.start_site(&hub, name, &[]));
    let backup = get(&hub, "/v1/snapshot").body;
    let _late = disks.start_site(&hub, "late", &[]);
    let address = hub.address;
    hub.signal(Signal::TERM);
    hub.wait();

    let hub = disks.start_server_at(address, "replacement", "hub", &[]);
    assert_eq!(request(address, "PUT", "/v1/snapshot", &backup).status, 200);

    wait_until_datacenter_is_reachable(&hub, "early");
    wait_for_site(&hub, "late", |site| site["Status"] == "pending");
    run(&hub, &["site", "approve", "late"]);
    wait_until_datacenter_is_reachable(&hub, "late");

    [hub, moved].into_iter().for_each(Agent::kill);
    let hub = disks.start_server("replacement", "hub", &[]);
    let _moved = disks.start_server("moved", "moved", &["-retry-join-wan", &hub.address.to_string()]);
    wait_until_datacenter_is_reachable(&hub, "moved");
}

#[test]
fn a_site_connection_fails_over_when_the_server_at_either_end_dies() {
    let disks = DataDirectories::new();
    let mut hubs = disks.start_three_servers("hub", &[]);
    let mut shops = disks.start_three_servers("shop", &["-retry-join-wan", &invite(&hubs[0], &[])]);
    let all_connected = |hubs: &[Agent], shops: &[Agent]| {
        hubs.iter().for_each(|hub| wait_until_datacenter_is_reachable(hub, "shop"));
        shops.iter().for_each(|shop| wait_until_datacenter_is_reachable(shop, "hub"));
        wait_for_site(&hubs[0], "shop", |site| site["Status"] == "online")
    };
    let index = |node: &Value| node.as_str().unwrap().trim_start_matches(char::is_alphabetic).parse().unwrap();
    let site = all_connected(&hubs, &shops);
    shops.remove(index(&site["Device"]["Node"])).kill();
    let site = all_connected(&hubs, &shops);
    hubs.remove(index(&site["HubServer"])).kill();
    poll_until(AGENT_TIMEOUT * 3, "failover", || {
        (get(&hubs[0], "/v1/catalog/nodes?dc=shop").status == 200).then_some(())
    });
    all_connected(&hubs, &shops);
}

#[test]
fn a_federated_datacenter_can_no_longer_write_to_the_hub_once_converted_to_a_site() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &[]);
    let invitation = run(&hub, &["invite", "-wan"]);
    let joining = ["-retry-join-wan", invitation.lines().next().unwrap()];
    let mut shop = disks.start_server("shop", "shop", &joining);
    wait_until_datacenter_is_reachable(&hub, "shop");
    assert_eq!(put(&shop, "/v1/kv/a?dc=hub", 1), 200);

    run(&hub, &["site", "convert", "shop"]);

    assert!(run(&hub, &["fleet", "history", "-site=shop"]).contains("datacenter converted to a site"));
    shop.wait_for_line("site connection established");
    assert_eq!(put(&shop, "/v1/kv/a?dc=hub", 1), 403);
    shop.kill();
    let shop = disks.start_server("shop", "shop", &joining);
    wait_until_datacenter_is_reachable(&hub, "shop");
    assert_eq!(put(&shop, "/v1/kv/a?dc=hub", 1), 403);
    run(&shop, &["site", "remove", "hub"]);
    wait_for_site(&hub, "shop", |site| site["Status"] == "offline");
}

#[test]
fn a_site_with_two_hubs_replicates_keys_but_does_not_relay_requests_between_the_hubs() {
    let disks = DataDirectories::new();
    let [first, second] = ["first", "second"].map(|name| disks.start_server(name, name, &[]));
    run(&first, &["site", "policy", "write", "config", r#"-rules=key_prefix "config/" { policy = "list" }"#]);
    let shop = disks.start_site(&first, "shop", &[r#"-hcl=replicate { datacenter = "first" source = "config/" }"#]);
    assert!(shop.run_cli(&["join", "-wan", &invite(&second, &[])]).0);
    put(&first, "/v1/kv/config/a", "value");
    poll_until(AGENT_TIMEOUT, "replication", || {
        (get(&second, "/v1/kv/config/a?dc=shop&raw").text() == "value").then_some(())
    });
    assert_eq!(get(&second, "/v1/kv/config/a?dc=first").text(), "No path to datacenter");
}

#[test]
fn invalid_site_settings_and_invitations_are_rejected() {
    let disks = DataDirectories::new();
    let hub = disks.start_server("hub", "hub", &[]);
    for (flag, error) in [
        ("-names=", "-names is empty"),
        ("-label=a=1,b=2", "commas"),
        ("-uses=0", "Uses must"),
        ("-address=0.0.0.0", "reachable"),
        ("-wan", "combined"),
    ] {
        assert!(hub.run_cli(&["invite", "-site", flag]).1.contains(error), "{flag}");
    }
    let file = disks.0.path().join("site.hcl");
    let invitation = invite(&hub, &[]);
    for (setting, error) in [
        (&*format!("wan {{ next_ca_file = {file:?} }}"), "exactly one CA certificate"),
        (r#"wan { keep_alive = "1s" }"#, "from 5s to 5m"),
        (r#"wan { hub_policy = "key {" }"#, "wan.hub_policy"),
        (r#"primary_datacenter = "hub""#, "cannot use its hub as the primary datacenter"),
        (r#"datacenter = "hub""#, "both named hub"),
        ("ports { serf_wan = -1 }", "requires the WAN port"),
    ] {
        let common =
            format!(r#"server = true bind_addr = "127.0.0.1" data_dir = "data" retry_join_wan = ["{invitation}"]"#);
        std::fs::write(&file, format!("{common} {setting}")).unwrap();
        let (succeeded, output) = hub.run_cli(&["validate", file.to_str().unwrap()]);
        assert!(!succeeded && output.contains(error), "{setting}: {output}");
    }
}

#[test]
fn a_site_trusts_a_new_hub_ca_that_was_announced_in_advance() {
    let disks = DataDirectories::new();
    let [old, new] = ["old", "new"].map(|name| {
        let directory = disks.0.path().join(name);
        std::fs::create_dir(&directory).unwrap();
        for words in [&["tls", "ca", "create"][..], &["tls", "cert", "create", "-server", "-dc=hub"]] {
            let created = Command::new(real::agent::Binary::Lictor.path()).args(words).current_dir(&directory).output();
            assert!(created.unwrap().status.success());
        }
        directory.display().to_string()
    });
    let files = |at: &str| {
        let server = format!("{at}/hub-server-consul-0");
        format!(r#"-hcl=ca_file = "{at}/consul-agent-ca.pem" cert_file = "{server}.pem" key_file = "{server}-key.pem""#)
    };
    let announce = format!(r#"-hcl=wan {{ next_ca_file = "{new}/consul-agent-ca.pem" }}"#);
    let hub = disks.start_server("hub", "hub", &[&files(&old), &announce]);
    let mut shop = disks.start_site(&hub, "shop", &[]);
    let address = hub.address;
    hub.kill();
    wait_until_datacenter_is_reachable(&disks.start_server_at(address, "hub", "hub", &[&files(&new)]), "shop");
    let _retired = disks.start_server_at(address, "hub", "hub", &[&files(&old)]);
    shop.wait_for_line("could not verify the server's certificate");
}
