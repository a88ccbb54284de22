//! WAN federation: a hub, and datacenters that are configured with only an invitation from the hub.

use std::process::Command;
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{Connection, request};
use real::nat_datacenters::{NatDatacenters, request_on_host};
use real::pool::poll_until;
use real::tools::installed_tool_command;
use serde_json::Value;

/// Starts a single-server datacenter. Its KV key `where` contains the datacenter's name, and it has a service named
/// `in-DATACENTER`.
fn start_datacenter(datacenter: &str, more: &[&str]) -> Agent {
    let node = format!("-node=n-{datacenter}");
    let dc = format!("-datacenter={datacenter}");
    let mut agent = Agent::start(Binary::Lictor, &[&["-dev", &node, &dc], more].concat());
    agent.wait_for_leadership();
    let service = format!(r#"{{"Name":"in-{datacenter}","Address":"10.0.0.7","Port":80}}"#);
    request(agent.address, "PUT", "/v1/agent/service/register", service.as_bytes());
    request(agent.address, "PUT", "/v1/kv/where", datacenter.as_bytes());
    agent
}

/// Creates a WAN invitation.
fn invite(agent: &Agent) -> String {
    agent.invite(&["-wan"])
}

fn datacenters(agent: &Agent) -> Vec<String> {
    let said = request(agent.address, "GET", "/v1/catalog/datacenters", b"").text();
    serde_json::from_str(said.trim()).expect("a list of names")
}

fn wait_for_datacenters(agent: &Agent, names: &[&str]) {
    poll_until(AGENT_TIMEOUT, "all datacenters", || {
        let mut known = datacenters(agent);
        assert_eq!(known.first().map(String::as_str), names.first().copied(), "its own comes first");
        known.sort();
        let mut wanted = names.to_vec();
        wanted.sort_unstable();
        (known == wanted).then_some(())
    });
}

fn dig(agent: &Agent, name: &str) -> String {
    let server = format!("@{}", agent.address);
    let answered = installed_tool_command("dig").args([&server, "-p", "8600", "+short", name]).output();
    String::from_utf8_lossy(&answered.expect("tests/setup has installed it").stdout).into_owned()
}

#[test]
fn federated_datacenters_query_each_other_by_name() {
    let hub = start_datacenter("hub", &[]);
    assert_eq!(datacenters(&hub), ["hub"]);
    let spokes = ["east", "west"].map(|name| start_datacenter(name, &["-retry-join-wan", &invite(&hub)]));
    let all = [("hub", &hub), ("east", &spokes[0]), ("west", &spokes[1])];
    for (name, agent) in all {
        let others = all.iter().map(|(other, _)| *other).filter(|other| *other != name);
        wait_for_datacenters(agent, &[name].into_iter().chain(others).collect::<Vec<_>>());
    }
    for (from, agent) in all {
        for (to, _) in all {
            let asked = format!("{from} asks {to}");
            let said = agent.run_cli(&["kv", "get", &format!("-datacenter={to}"), "where"]);
            assert_eq!(said, (true, format!("{to}\n")), "{asked}");
            assert_eq!(dig(agent, &format!("in-{to}.service.{to}.consul")), "10.0.0.7\n", "{asked}");
        }
        let unknown = request(agent.address, "GET", "/v1/kv/where?dc=nowhere", b"");
        assert_eq!((unknown.status, unknown.text().as_str()), (500, "No path to datacenter"));
        let invitation = request(agent.address, "PUT", "/v1/operator/invitation?dc=hub", b"{}");
        assert_eq!(invitation.status == 200, from == "hub", "nobody invites into another datacenter");
    }
    let (succeeded, said) = spokes[0].run_cli(&["rtt", "-wan", "n-west.west"]);
    assert!(succeeded && said.contains("n-west.west <-> n-east.east rtt:"), "{said}");
    let usage = real::http::get(hub.address, "/v1/operator/usage?global");
    assert!(all.iter().all(|(name, _)| usage["Usage"][name]["Services"].as_u64() >= Some(1)), "{usage}");
    let (_, members) = spokes[0].run_cli(&["members", "-wan"]);
    assert!(["n-hub.hub", "n-east.east", "n-west.west"].iter().all(|name| members.contains(name)), "{members}");
}

#[test]
fn a_datacenter_that_uses_certificate_files_can_invite_another_datacenter() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for words in [&["tls", "ca", "create"][..], &["tls", "cert", "create", "-server", "-dc=hub"]] {
        let made = Command::new(Binary::Lictor.path()).args(words).current_dir(folder.path()).output();
        assert!(made.expect("the binary can be started").status.success(), "{words:?}");
    }
    let at = folder.path().display();
    let files = format!(
        r#"ca_file = "{at}/consul-agent-ca.pem"
        cert_file = "{at}/hub-server-consul-0.pem"
        key_file = "{at}/hub-server-consul-0-key.pem""#
    );
    let config = format!("-config-file={}", write_config_file(folder.path(), "hub.hcl", &files));
    let hub = start_datacenter("hub", &[&config]);
    let spoke = start_datacenter("spoke", &["-retry-join-wan", &invite(&hub)]);
    wait_for_datacenters(&spoke, &["spoke", "hub"]);
    assert_eq!(request(spoke.address, "GET", "/v1/kv/where?dc=hub&raw", b"").text(), "hub");
    assert_eq!(request(hub.address, "GET", "/v1/kv/where?dc=spoke&raw", b"").text(), "spoke");
}

#[test]
fn a_blocking_query_is_forwarded_to_a_remote_datacenter() {
    let hub = start_datacenter("hub", &[]);
    let spoke = start_datacenter("spoke", &["-retry-join-wan", &invite(&hub)]);
    wait_for_datacenters(&hub, &["hub", "spoke"]);
    let mut far = Connection::open(hub.address).expect("the agent accepts connections");
    let before = far.request("GET", "/v1/kv/later?dc=spoke", b"").expect("the other datacenter answers");
    let index = before.header("x-consul-index").expect("every read has one").to_owned();
    let path = format!("/v1/kv/later?dc=spoke&raw&wait=25s&index={index}");
    let waiting = thread::spawn(move || far.request("GET", &path, b""));
    request(spoke.address, "PUT", "/v1/kv/later", b"now");
    assert_eq!(waiting.join().expect("it does not panic").expect("it is woken").text(), "now");
}

#[test]
fn a_prepared_query_fails_over_to_the_next_datacenter() {
    let hub = start_datacenter("hub", &[]);
    let spoke = start_datacenter("spoke", &["-retry-join-wan", &invite(&hub)]);
    wait_for_datacenters(&hub, &["hub", "spoke"]);
    for name in ["hub", "spoke"] {
        let failover = r#"{"NearestN": 3, "Datacenters": ["nowhere", "spoke"]}"#;
        let query = format!(r#"{{"Name": "{name}", "Service": {{"Service": "in-{name}", "Failover": {failover}}}}}"#);
        assert_eq!(request(hub.address, "POST", "/v1/query", query.as_bytes()).status, 200);
        let found = request(hub.address, "GET", &format!("/v1/query/{name}/execute"), b"").text();
        let found: Value = serde_json::from_str(&found).expect("an object");
        assert_eq!(
            (&found["Datacenter"], &found["Nodes"][0]["Service"]["Port"]),
            (&name.into(), &80.into()),
            "{found}"
        );
        assert_eq!(found["Failovers"], usize::from(name == "spoke"));
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    let words = [format!("-data-dir={}", folder.path().display()), format!("-retry-join={}", hub.address)];
    let mut client = Agent::start(Binary::Lictor, &["-datacenter=hub", "-node=client", &words[0], &words[1]]);
    client.wait_for_line("Adding server");
    for asked in [&hub, &client] {
        poll_until(AGENT_TIMEOUT, "answer here", || (dig(asked, "hub.query.consul") == "10.0.0.7\n").then_some(()));
        assert_eq!(dig(asked, "spoke.query.consul"), "10.0.0.7\n", "the next site answers");
    }
    let failing = br#"{"Name":"in-hub","Address":"10.0.0.7","Port":80,"Check":{"TTL":"1m"}}"#;
    request(hub.address, "PUT", "/v1/agent/service/register", failing);
    poll_until(Duration::from_secs(1), "no answer without an instance", || {
        dig(&hub, "hub.query.consul").is_empty().then_some(())
    });
    request(spoke.address, "PUT", "/v1/agent/service/register", br#"{"Name":"in-hub","Address":"10.0.0.8","Port":80}"#);
    poll_until(Duration::from_secs(1), "answer of the next site", || {
        (dig(&hub, "hub.query.consul") == "10.0.0.8\n").then_some(())
    });
}

#[test]
fn stale_queries_for_an_unreachable_datacenter_are_served_from_the_cache() {
    let hub = start_datacenter("hub", &[]);
    let spoke = start_datacenter("spoke", &["-retry-join-wan", &invite(&hub)]);
    wait_for_datacenters(&hub, &["hub", "spoke"]);
    let name = "in-spoke.service.spoke.consul";
    let ask = |path: &str| request(hub.address, "GET", path, b"");
    assert_eq!(ask("/v1/kv/where?dc=spoke&raw&stale").text(), "spoke");
    assert_eq!(dig(&hub, name), "10.0.0.7\n");

    spoke.kill();

    let seen = ask("/v1/kv/where?dc=spoke&raw&stale");
    assert_eq!(seen.text(), "spoke");
    assert!(seen.header("age").is_some(), "it says how old it is: {:?}", seen.headers);
    assert_eq!(dig(&hub, name), "10.0.0.7\n");
    let refused = ask("/v1/kv/where?dc=spoke&raw");
    assert_eq!(refused.status, 500);
    assert!(refused.text().starts_with("rpc error getting client"), "{}", refused.text());
}

#[test]
fn servers_reach_remote_datacenters_through_the_server_with_a_wan_connection() {
    let hub = start_datacenter("hub", &[]);
    let line = invite(&hub);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let addresses = [unique_address(), unique_address(), unique_address()];
    let mut servers: Vec<Agent> = ["s1", "s2", "s3"]
        .iter()
        .zip(addresses)
        .map(|(name, address)| {
            let mut more = vec!["-server", "-bootstrap-expect=3", "-datacenter=trio"];
            if *name == "s1" {
                more.extend(["-retry-join-wan", &line]);
            }
            Agent::start_member(folder.path(), name, address, &addresses, &more)
        })
        .collect();
    for server in &mut servers {
        server.wait_for_line("New leader elected");
    }
    poll_until(AGENT_TIMEOUT, "a key by way of a sibling", || {
        let found = request(servers[2].address, "GET", "/v1/kv/where?dc=hub&raw", b"");
        (found.text() == "hub").then_some(())
    });
    assert_eq!(request(servers[1].address, "PUT", "/v1/kv/where", b"trio").text().trim(), "true");
    assert_eq!(request(hub.address, "GET", "/v1/kv/where?dc=trio&raw", b"").text(), "trio");
}

#[test]
fn datacenters_behind_nat_reach_each_other() {
    let sites = NatDatacenters::start();

    sites.network.cut_off(&[1]);
    let own = request_on_host(&sites.network, 1, "GET", "/v1/kv/where?raw", b"");
    assert_eq!(own, "east", "a site without its uplink goes on");
    sites.network.heal();
    sites.wait_until_all_reachable();
}

#[test]
fn a_wan_connection_survives_a_change_of_the_nat_address() {
    let sites = NatDatacenters::start();
    // The uptime of the hub's WAN connection to `east`.
    let up_seconds = || {
        let links: Value =
            serde_json::from_str(&request_on_host(&sites.network, 0, "GET", "/v1/operator/links", b"")).ok()?;
        links.as_array()?.iter().find(|link| link["Datacenter"] == "east")?["UpSeconds"].as_u64()
    };
    poll_until(AGENT_TIMEOUT, "link that has spoken up", || up_seconds().filter(|seconds| *seconds > 2));

    sites.network.set_nat_address(1, 211);

    // Allow only 5 seconds, so that recovery cannot depend on a keepalive. An idle WAN connection sends a keepalive
    // every 25 seconds.
    poll_until(Duration::from_secs(5), "answer from behind the new address", || {
        (sites.can_reach(0, 1) && sites.can_reach(2, 1)).then_some(())
    });
    assert!(up_seconds() > Some(2), "the link is the one from before: {:?}", up_seconds());
}

#[test]
fn a_federated_datacenter_reconnects_quickly_after_the_hub_restarts() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let data = format!("-data-dir={}", folder.path().display());
    let address = unique_address();
    let start = || {
        let words = ["-server", "-bootstrap", &data, "-datacenter=hub", "-node=n-hub"];
        let mut hub = Agent::start_at(address, Binary::Lictor, &words);
        hub.wait_for_leadership();
        hub
    };
    let hub = start();
    let spoke = start_datacenter("spoke", &["-retry-join-wan", &invite(&hub)]);
    wait_for_datacenters(&hub, &["hub", "spoke"]);
    hub.kill();

    let hub = start();
    // Allow only 20 seconds, so that reconnecting cannot depend on the old connection timing out. A silent connection
    // times out after 45 seconds.
    poll_until(Duration::from_secs(20), "link after the restart", || {
        (request(hub.address, "GET", "/v1/kv/where?dc=spoke&raw", b"").text() == "spoke").then_some(())
    });
    drop(spoke);
}

#[test]
fn the_join_wan_command_reports_success_or_failure() {
    let one = start_datacenter("one", &[]);
    let other = start_datacenter("other", &[]);
    let nobody = format!("{}:9", unique_address());
    let (succeeded, said) = one.run_cli(&["join", "-wan", &nobody]);
    assert!(!succeeded && said.contains("Failed to join any nodes"), "{said}");
    let line = invite(&other);
    assert_eq!(
        one.run_cli(&["join", "-wan", &line]),
        (true, "Successfully joined cluster by contacting 1 nodes.\n".to_owned())
    );
    assert_eq!(request(one.address, "GET", "/v1/kv/where?dc=other&raw", b"").text(), "other");
    assert_eq!(request(one.address, "GET", "/v1/kv/where?dc=OTHER&raw", b"").text(), "No path to datacenter");
}

#[test]
fn an_invitation_contains_the_advertised_wan_address() {
    let hub = start_datacenter("hub", &["-advertise-wan=203.0.113.7"]);
    let line = invite(&hub);
    let digits = line.strip_prefix("lictor-invitation:").expect("every invitation begins so");
    let bytes = URL_SAFE_NO_PAD.decode(digits).expect("it is whole");
    let names = |address: [u8; 4]| bytes.windows(4).any(|part| part == address);
    assert!(names([203, 0, 113, 7]) && !names(hub.address.octets()), "{bytes:?}");
}

#[test]
fn an_event_fires_only_in_the_target_datacenter() {
    let hub = start_datacenter("hub", &[]);
    let spoke = start_datacenter("spoke", &["-retry-join-wan", &invite(&hub)]);
    wait_for_datacenters(&hub, &["hub", "spoke"]);
    let (succeeded, said) = hub.run_cli(&["event", "-name=deploy", "-datacenter=spoke", "now"]);
    assert!(succeeded, "{said}");
    let heard = |agent: &Agent| request(agent.address, "GET", "/v1/event/list?name=deploy", b"").text();
    poll_until(AGENT_TIMEOUT, "event", || heard(&spoke).contains("\"Name\": \"deploy\"").then_some(()));
    assert_eq!(heard(&hub).trim(), "[]");
}

#[test]
fn translate_wan_addrs_returns_wan_addresses_for_remote_datacenters() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let config = write_config_file(folder.path(), "hub.hcl", "translate_wan_addrs = true");
    let hub = start_datacenter("hub", &[&format!("-config-file={config}")]);
    let spoke = start_datacenter("spoke", &["-retry-join-wan", &invite(&hub), "-advertise-wan=198.51.100.7"]);
    let service =
        br#"{"Name": "web", "Port": 80, "TaggedAddresses": {"wan": {"Address": "198.51.100.8", "Port": 8080}}}"#;
    request(spoke.address, "PUT", "/v1/agent/service/register", service);
    wait_for_datacenters(&hub, &["hub", "spoke"]);

    let found = poll_until(AGENT_TIMEOUT, "service", || {
        let found = request(hub.address, "GET", "/v1/health/service/web?dc=spoke", b"").text();
        let found: Value = serde_json::from_str(&found).ok()?;
        found.get(0).cloned()
    });
    let node = &found["Node"]["Address"];
    let service = &found["Service"];
    assert_eq!((node, &service["Address"]), (&"198.51.100.7".into(), &"198.51.100.8".into()));
    assert_eq!(service["Port"], 8080);
    assert_eq!(dig(&hub, "web.service.spoke.consul"), "198.51.100.8\n");
    assert_eq!(dig(&hub, "n-spoke.node.spoke.consul"), "198.51.100.7\n");
    assert_eq!(dig(&spoke, "n-spoke.node.consul"), format!("{}\n", spoke.address), "at home it has its own");
}

#[test]
fn keys_are_replicated_from_a_remote_datacenter() {
    let hub = start_datacenter("hub", &[]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let rule = r#"replicate { datacenter = "hub" source = "app/" destination = "hub/app/" exclude = ["app/own/"] }"#;
    let config = format!("-config-file={}", write_config_file(folder.path(), "copy.hcl", rule));
    let put = |key: &str, value: &str| request(hub.address, "PUT", &format!("/v1/kv/{key}"), value.as_bytes());
    for key in ["app/a", "app/b", "app/own/c", "apple"] {
        put(key, "1");
    }
    let spoke = start_datacenter("spoke", &["-retry-join-wan", &invite(&hub), &config]);
    let copies = || request(spoke.address, "GET", "/v1/kv/?keys", b"").text().replace(char::is_whitespace, "");
    poll_until(AGENT_TIMEOUT, "first copy", || (copies() == r#"["hub/app/a","hub/app/b","where"]"#).then_some(()));

    put("app/a?flags=3", "2");
    request(hub.address, "DELETE", "/v1/kv/app/b", b"");

    poll_until(AGENT_TIMEOUT, "change", || (copies() == r#"["hub/app/a","where"]"#).then_some(()));
    let copy: Value =
        serde_json::from_str(&request(spoke.address, "GET", "/v1/kv/hub/app/a", b"").text()).expect("JSON");
    assert_eq!((&copy[0]["Value"], &copy[0]["Flags"]), (&"Mg==".into(), &3.into()));
    let progress = poll_until(AGENT_TIMEOUT, "copy that is not behind", || {
        let progress = request(spoke.address, "GET", "/v1/operator/replication", b"").text();
        let progress: Value = serde_json::from_str(&progress).expect("JSON");
        (progress[0]["BehindMs"] == 0).then(|| progress[0].clone())
    });
    assert_eq!((&progress["Datacenter"], &progress["Error"]), (&"hub".into(), &"".into()), "{progress}");

    let is = |value: &str| request(spoke.address, "GET", "/v1/kv/hub/app/a?raw", b"").text() == value;
    let saved = request(spoke.address, "GET", "/v1/snapshot", b"").body;
    put("app/a", "since then");
    poll_until(AGENT_TIMEOUT, "another change", || is("since then").then_some(()));
    assert_eq!(request(spoke.address, "PUT", "/v1/snapshot", &saved).status, 200);
    poll_until(AGENT_TIMEOUT, "copy of what the restored snapshot had not", || is("since then").then_some(()));
}

#[test]
fn tokens_of_the_primary_datacenter_are_valid_in_secondaries() {
    const MANAGEMENT_TOKEN: &str = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d11";
    const READER_TOKEN: &str = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d12";
    let folder = tempfile::tempdir().expect("a temporary folder");
    let acl = |name: &str, more: &str, token: &str| {
        let text = format!(
            r#"{more} acl {{ enabled = true default_policy = "deny" enable_token_replication = true tokens {{ {token} = "{MANAGEMENT_TOKEN}" }} }}"#
        );
        format!("-config-file={}", write_config_file(folder.path(), name, &text))
    };
    let ask = |agent: &Agent, method: &str, path: &str, token: &str, body: &str| {
        let answer = request(agent.address, method, &format!("/v1/{path}?token={token}"), body.as_bytes());
        (answer.status, answer.text())
    };
    let hub = start_datacenter("hub", &[&acl("hub.hcl", "", "initial_management")]);
    let policy = r#"{"Name": "read", "Rules": "key_prefix \"\" { policy = \"read\" }"}"#;
    poll_until(AGENT_TIMEOUT, "first token", || {
        (ask(&hub, "PUT", "acl/policy", MANAGEMENT_TOKEN, policy).0 == 200).then_some(())
    });
    let reader = format!(r#"{{"SecretID": "{READER_TOKEN}", "Policies": [{{"Name": "read"}}]}}"#);
    let (_, reader) = ask(&hub, "PUT", "acl/token", MANAGEMENT_TOKEN, &reader);
    let reader: Value = serde_json::from_str(&reader).expect("the new token");
    let (succeeded, line) = hub.run_cli(&["invite", "-wan", &format!("-token={MANAGEMENT_TOKEN}")]);
    assert!(succeeded, "{line}");
    let line = line.lines().next().expect("it prints the invitation");
    let spoke = acl("spoke.hcl", r#"primary_datacenter = "hub""#, "replication");
    let spoke = start_datacenter("spoke", &["-retry-join-wan", line, &spoke]);

    let reads = |agent: &Agent| ask(agent, "GET", "kv/none", READER_TOKEN, "").0 == 404;
    poll_until(AGENT_TIMEOUT, "copy of the token", || reads(&spoke).then_some(()));
    assert_eq!(ask(&spoke, "PUT", "kv/none", READER_TOKEN, "x").0, 403);
    assert_eq!(ask(&spoke, "PUT", "acl/bootstrap", "", "").0, 403, "there is a first token");
    let (_, progress) = ask(&spoke, "GET", "acl/replication", "", "");
    let progress: Value = serde_json::from_str(&progress).expect("JSON");
    assert_eq!((&progress["Running"], &progress["SourceDatacenter"]), (&true.into(), &"hub".into()), "{progress}");

    let (status, said) = ask(&spoke, "PUT", "acl/role", MANAGEMENT_TOKEN, r#"{"Name": "made-there"}"#);
    assert_eq!(status, 200, "{said}");
    assert_eq!(
        ask(&hub, "GET", "acl/role/name/made-there", MANAGEMENT_TOKEN, "").0,
        200,
        "it belongs to the primary one"
    );
    poll_until(AGENT_TIMEOUT, "its copy", || {
        (ask(&spoke, "GET", "acl/role/name/made-there", MANAGEMENT_TOKEN, "").0 == 200).then_some(())
    });
    let (_, local) = ask(&spoke, "PUT", "acl/token", MANAGEMENT_TOKEN, r#"{"Local": true}"#);
    let local: Value = serde_json::from_str(&local).expect("the new token");
    let path = format!("acl/token/{}", local["AccessorID"].as_str().expect("its id"));
    assert_eq!(
        (ask(&spoke, "GET", &path, MANAGEMENT_TOKEN, "").0, ask(&hub, "GET", &path, MANAGEMENT_TOKEN, "").0),
        (200, 403)
    );

    let path = format!("acl/token/{}", reader["AccessorID"].as_str().expect("its id"));
    assert_eq!(ask(&spoke, "DELETE", &path, MANAGEMENT_TOKEN, "").0, 200);
    assert!(!reads(&hub));
    poll_until(AGENT_TIMEOUT, "end of the copy", || (!reads(&spoke)).then_some(()));
}

#[test]
fn intentions_and_config_entries_replicate_from_the_primary_datacenter() {
    let hub = start_datacenter("hub", &["-hcl=connect { enabled = true }"]);
    let intention = |agent: &Agent, method: &str, action: &str| {
        let path = "/v1/connect/intentions/exact?source=web&destination=db";
        let answer = request(agent.address, method, path, format!(r#"{{"Action": "{action}"}}"#).as_bytes());
        assert_eq!(answer.status, 200, "{}", answer.text());
    };
    let allowed = |agent: &Agent| {
        let path = "/v1/connect/intentions/check?source=web&destination=db";
        request(agent.address, "GET", path, b"").text().contains("true")
    };
    intention(&hub, "PUT", "deny");
    let config = r#"-hcl=primary_datacenter = "hub" connect { enabled = true }"#;
    let spoke = start_datacenter("spoke", &["-retry-join-wan", &invite(&hub), config]);
    poll_until(AGENT_TIMEOUT, "copy of the intention", || (!allowed(&spoke)).then_some(()));

    // Writes in the secondary datacenter are forwarded to the primary.
    intention(&spoke, "PUT", "allow");
    assert!(allowed(&hub));
    poll_until(AGENT_TIMEOUT, "copy of the change", || allowed(&spoke).then_some(()));
    let defaults = br#"{"Kind": "service-defaults", "Name": "db", "Protocol": "http"}"#;
    assert_eq!(request(spoke.address, "PUT", "/v1/config", defaults).text().trim(), "true");
    let show = |agent: &Agent| request(agent.address, "GET", "/v1/config/service-defaults/db", b"");
    assert!(show(&hub).text().contains(r#""Protocol": "http""#));
    poll_until(AGENT_TIMEOUT, "copy of the entry", || (show(&spoke).status == 200).then_some(()));
    assert!(!show(&spoke).text().contains("SourceDatacenter"), "clients of Consul know no such member");
    assert_eq!(request(spoke.address, "DELETE", "/v1/config/service-defaults/db", b"").status, 200);
    poll_until(AGENT_TIMEOUT, "end of the copy", || (show(&spoke).status == 404).then_some(()));
}
