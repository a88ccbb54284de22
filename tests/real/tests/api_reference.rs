//! Tests newer features against the Consul 1.22 API reference. Other tests use responses recorded from Consul 1.8.7,
//! which lacks these features. See `tests/cases/current`.

use std::net::Ipv4Addr;
use std::{fs, thread};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::cases;
use real::http::{Connection, Response, get, request};
use real::pool::poll_until;
use real::tools::installed_tool_command;
use serde_json::{Value, json};

const MANAGEMENT_TOKEN: &str = "7c0f6a52-3d1e-4b7a-9c55-0e8d2f41a6b3";

/// Starts an agent whose default token is the management token, and waits until it has registered its node.
fn start(more: &[&str]) -> Agent {
    let tokens = format!(r#"initial_management = "{MANAGEMENT_TOKEN}" default = "{MANAGEMENT_TOKEN}""#);
    let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}"#);
    let mut agent = Agent::start(Binary::Lictor, &[&["-dev", "-node=n1", &acl], more].concat());
    agent.wait_for_leadership();
    poll_until(AGENT_TIMEOUT, "the node's registration", || {
        let node = request(agent.address, "GET", "/v1/health/service/consul", b"").text();
        (node.contains("serfHealth") && node.contains("consul-network-segment")).then_some(())
    });
    agent
}

/// Sends a request written as `METHOD PATH [BODY]`, where the path is relative to `/v1/`.
fn send(address: Ipv4Addr, line: &str) -> Response {
    let mut words = line.splitn(3, ' ');
    let mut next = || words.next().unwrap_or_default();
    let method = next();
    let path = next();
    let body = next();
    request(address, method, &format!("/v1/{path}"), body.as_bytes())
}

fn send_expecting_ok(address: Ipv4Addr, line: &str) {
    let response = send(address, line);
    assert_eq!(response.status, 200, "{line}: {}", response.text());
}

#[test]
fn responses_match_the_consul_api_reference() {
    let mut differences = Vec::new();
    for file in cases::case_files("current", "json") {
        let agent = start(&[]);
        let send = async |step: cases::http::Request| request(agent.address, &step.method, &step.path, &step.body);
        differences.extend(cases::expect_ready(cases::http::replay(&file, send)));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn every_ignored_api_parameter_is_documented() {
    let agent = start(&[]);
    let file = &cases::case_files("current", "txt")[0];
    let manual = fs::read_to_string(file.with_file_name("../../../docs/consul/differences.md")).unwrap();
    let (_, ignored) = manual.split_once("## Ignored API parameters").unwrap();
    let ignored = ignored.split("\n## ").next().unwrap();
    let mut failures = Vec::new();
    for line in fs::read_to_string(file).unwrap().lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (class, rest) = line.split_once(' ').unwrap();
        if class == "+" {
            send_expecting_ok(agent.address, rest);
            continue;
        }
        let (name, template) = rest.split_once(' ').unwrap();
        let (before, rest) = template.split_once("<<").unwrap();
        let (part, after) = rest.split_once(">>").unwrap();
        let without = send(agent.address, &format!("{before}{after}"));
        let with = send(agent.address, &format!("{before}{part}{after}"));
        let headers = ["x-cache", "x-consul-effective-consistency"];
        let is_same = with.body == without.body && headers.iter().all(|name| with.header(name) == without.header(name));
        let holds = match class {
            "works" => !is_same,
            "rejected" => without.status == 200 && with.status >= 400 && with.text().contains(name),
            "ignored" => {
                let succeeds = without.status == 200 && with.status == 200;
                succeeds && (is_same || !template.starts_with("GET ")) && ignored.contains(&format!("`{name}`"))
            }
            other => panic!("unknown class {other:?}"),
        };
        if !holds {
            failures.push(format!("{line}\n  {} and {} {}", without.status, with.status, with.text()));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn neutral_criteria_are_accepted_where_they_do_not_apply() {
    let agent = start(&[]);
    for line in [
        "GET session/list?filter=&tag=&node-meta=&passing=false&sg=&ns=default&partition=&peer=&stale&max_stale=0s",
        "GET acl/tokens?authmethod-ns=default&dc=dc1&datacenter=dc1",
        "GET event/list?node=&service=&tag=",
        r#"PUT session/create {"Namespace": "default", "Partition": ""}"#,
        r#"PUT txn [{"KV": {"Verb": "set", "Key": "k", "Namespace": "default", "Partition": ""}}]"#,
        r#"PUT txn [{"Node": {"Verb": "set", "Node": {"Node": "x", "Address": "192.0.2.3", "Datacenter": "dc1"}}}]"#,
    ] {
        send_expecting_ok(agent.address, line);
    }
}

#[test]
fn a_narrowed_delete_keeps_the_other_keys() {
    let agent = start(&[]);
    send_expecting_ok(agent.address, "PUT kv/app/color blue");
    let delete = |header: &str| {
        let mut connection = Connection::open(agent.address).unwrap();
        let head = format!("DELETE /v1/kv/app/?recurse HTTP/1.1\r\nHost: localhost\r\n{header}\r\n\r\n");
        connection.send(head.as_bytes()).unwrap();
        connection.read_response().unwrap()
    };
    for name in ["X-Consul-Namespace", "X-Consul-Partition"] {
        let response = delete(&format!("{name}: staging"));
        assert!(response.status == 400 && response.text().contains(name), "{}", response.text());
    }
    send_expecting_ok(agent.address, "DELETE kv/app?recurse=false");
    assert_eq!(send(agent.address, "GET kv/app/color?raw").text(), "blue");

    assert_eq!(delete("X-Consul-Namespace: default\r\nX-Consul-Partition:").status, 200);
    assert_eq!(send(agent.address, "GET kv/app/color").status, 404);
}

#[test]
fn a_filter_selects_tokens_but_not_by_their_secret() {
    let agent = start(&[]);
    send_expecting_ok(
        agent.address,
        r#"PUT acl/token {"Description": "ci", "ServiceIdentities": [{"ServiceName": "a"}]}"#,
    );
    for filter in ["Description==ci", "ServiceIdentities.ServiceName==a"] {
        let found = get(agent.address, &format!("/v1/acl/tokens?filter={filter}"));
        assert!(found[0]["Description"] == "ci" && found[1].is_null(), "{found}");
    }
    assert!(send(agent.address, "GET acl/tokens?filter=SecretID==x").text().contains("is not valid"));
}

#[test]
fn a_blocking_catalog_query_for_passing_instances_returns_when_a_check_fails() {
    let agent = start(&[]);
    let register = |status: &str| {
        let check = json!({"Name": "c", "ServiceID": "web", "Status": status});
        let body = json!({"Node": "a", "Address": "192.0.2.1", "Service": {"Service": "web"}, "Check": check});
        send_expecting_ok(agent.address, &format!("PUT catalog/register {body}"));
    };
    register("passing");
    let first = send(agent.address, "GET catalog/service/web?passing");
    assert!(first.text().contains("192.0.2.1"));
    let index = first.header("x-consul-index").unwrap();
    let mut connection = Connection::open(agent.address).unwrap();
    let head =
        format!("GET /v1/catalog/service/web?passing&index={index}&wait=20s HTTP/1.1\r\nHost: localhost\r\n\r\n");
    connection.send(head.as_bytes()).unwrap();

    register("critical");

    let second = connection.read_response().unwrap();
    assert_eq!(second.text().trim(), "[]");
    assert_ne!(second.header("x-consul-index").unwrap(), index);
}

#[test]
fn a_stale_read_is_not_older_than_max_stale() {
    let folder = tempfile::tempdir().unwrap();
    let server = Agent::start_member(folder.path(), "s1", unique_address(), &[], &["-server", "-bootstrap"]);
    let hold = r#"-hcl=performance { rpc_hold_timeout = "100ms" }"#;
    let mut client = Agent::start_member(folder.path(), "c1", unique_address(), &[server.address], &[hold]);
    client.wait_for_line("agent running!");
    let status = |limit: &str| send(client.address, &format!("GET catalog/nodes?stale&{limit}")).status;
    for limit in ["max_stale=1h", "max_stale=1ms", "leader"] {
        poll_until(AGENT_TIMEOUT, limit, || (status(limit) == 200).then_some(()));
    }

    server.kill();

    poll_until(AGENT_TIMEOUT, "an outdated answer", || (status("max_stale=1ms") == 500).then_some(()));
    assert_eq!(["max_stale=1h", "leader"].map(status), [200, 500]);
}

#[test]
fn a_filtered_blocking_query_for_services_returns_after_a_metadata_only_change() {
    let agent = start(&[]);
    let address = agent.address;
    let register = |env: &str| {
        let body = json!({"Node": "a", "Address": "192.0.2.1", "Service": {"Service": "web", "Meta": {"env": env}}});
        send_expecting_ok(address, &format!("PUT catalog/register {body}"));
    };
    register("test");
    let query = "GET catalog/services?filter=ServiceMeta.env==prod";
    let first = send(address, query);
    assert_eq!(first.text().trim(), "{}");
    let blocking = format!("{query}&wait=10m&index={}", first.header("x-consul-index").unwrap());
    let is_positive =
        |line: &str| line.split_once("queries_blocking ").is_some_and(|(_, n)| n.parse().is_ok_and(|n: u32| n > 0));
    let second = thread::scope(|scope| {
        let second = scope.spawn(|| send(address, &blocking));
        poll_until(AGENT_TIMEOUT, "the blocking query", || {
            let metrics = send(address, "GET agent/metrics?format=prometheus").text();
            let is_blocking = metrics.lines().any(is_positive);
            (is_blocking || second.is_finished()).then_some(())
        });
        register("prod");
        second.join().unwrap()
    });
    assert_eq!(serde_json::from_slice::<Value>(&second.body).unwrap(), json!({"web": []}));
}

#[test]
fn ports_and_sockets_from_definition_files_reach_the_catalog_and_dns() {
    let folder = tempfile::tempdir().unwrap();
    let ports = r#"ports = [{ name = "http" port = 80 }, { name = "grpc" port = 9000 default = true }]"#;
    let web = write_config_file(folder.path(), "web.hcl", &format!(r#"service {{ name = "web" {ports} }}"#));
    let db = write_config_file(folder.path(), "db.hcl", r#"service { name = "db" socket_path = "/run/db.sock" }"#);
    let api = r#"service { name = "api" ports { name = "a" port = 1 } }"#;
    let api = write_config_file(folder.path(), "api.hcl", api);
    let agent = start(&[&format!("-config-file={web}")]);
    let (is_registered, output) = agent.run_cli(&["services", "register", &db, &api]);
    assert!(is_registered, "{output}");
    let instance = |name: &str| {
        poll_until(AGENT_TIMEOUT, name, || get(agent.address, &format!("/v1/catalog/service/{name}")).get(0).cloned())
    };
    assert_eq!(instance("web")["ServicePorts"][0], json!({"Name": "http", "Port": 80, "Default": false}));
    assert_eq!(instance("api")["ServicePorts"], json!([{"Name": "a", "Port": 1, "Default": true}]));
    assert_eq!(instance("db")["ServiceSocketPath"], "/run/db.sock");

    let srv_port = |name: &str| {
        let arguments = ["+short", "-p", "8600", &format!("@{}", agent.address), name, "SRV"];
        let output = installed_tool_command("dig").args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).split(' ').nth(2).map(str::to_owned)
    };
    assert_eq!(srv_port("web.service.consul").as_deref(), Some("9000"));
    assert_eq!(srv_port("web.service.http.port.consul").as_deref(), Some("80"));
    assert_eq!(srv_port("_web._tcp.service.grpc.port.dc1.dc.consul").as_deref(), Some("9000"));
    assert_eq!(srv_port("web.service.none.port.consul"), None);
}

#[test]
fn agent_self_includes_the_settings_that_nomad_reads() {
    let agent = start(&["-hcl=connect { enabled = false }"]);
    let address = agent.address;
    let own = get(agent.address, "/v1/agent/self");
    let config = &own["DebugConfig"];
    assert_eq!(config["DNSAddrs"], json!([format!("tcp://{address}:8600"), format!("udp://{address}:8600")]));
    assert_eq!(config["HTTPAddrs"], json!([format!("tcp://{address}:8500")]));
    assert_eq!((&config["ConnectEnabled"], &config["GRPCTLSPort"]), (&json!(false), &json!(-1)));
    assert_eq!(own["Member"]["Tags"]["segment"], "");
}

#[test]
fn local_service_health_is_plain_text_if_the_accept_header_starts_with_text_plain() {
    let agent = start(&[]);
    send_expecting_ok(agent.address, r#"PUT agent/service/register {"Name": "web"}"#);
    let mut connection = Connection::open(agent.address).unwrap();
    for (accept, start) in [("text/plain", "passing"), ("application/json, text/plain", "{")] {
        let head = format!("GET /v1/agent/health/service/id/web HTTP/1.1\r\nHost: agent\r\nAccept: {accept}\r\n\r\n");
        connection.send(head.as_bytes()).unwrap();
        assert!(connection.read_response().unwrap().text().starts_with(start), "{accept}");
    }
}
