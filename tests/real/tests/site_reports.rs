//! A hub's view of its sites, with real processes: reports, fleet queries, the pass-through to a site's agent API, and
//! permissions.

use std::path::Path;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent};
use real::http::{Connection, Response, request};
use real::pool::poll_until;
use serde_json::{Value, json};

const ROOT_TOKEN: &str = "5b0e6f0a-7c1d-4e55-9a77-0c2f1d8e3b41";

/// The timeout for each wait. It is long enough for a few status reports, which a site sends with delays between them.
const WAIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);

fn default_deny_acl_flag() -> String {
    format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT_TOKEN}" }} }}"#)
}

fn start_site(directory: &Path, hub: &Agent, name: &str, more: &[&str]) -> Agent {
    let invitation = invite(hub, &["-site", &format!("-label=ring={}", name.len())]);
    let mut site = Agent::start_datacenter(directory, name, &[&["-retry-join-wan", &invitation], more].concat());
    site.wait_for_line("site connection established");
    site
}

fn run(agent: &Agent, words: &[&str]) -> String {
    agent.run_cli_ok(&[words, &["-token", ROOT_TOKEN]].concat())
}

fn invite(agent: &Agent, more: &[&str]) -> String {
    run(agent, &[&["invite"], more].concat()).lines().next().expect("an invitation").to_owned()
}

fn get(agent: &Agent, path: &str) -> Response {
    request(agent.address, "GET", path, b"")
}

fn json_of(response: &Response) -> Value {
    serde_json::from_slice(&response.body).unwrap_or_default()
}

fn set_check_status(agent: &Agent, service: &str, status: &str, output: &str) {
    let check = json!({"CheckID": service, "Name": service, "ServiceID": service, "Status": status, "Output": output});
    let body = json!({"Node": "counter", "Address": "192.0.2.1", "Service": {"Service": service}, "Check": check});
    assert_eq!(
        request(agent.address, "PUT", &format!("/v1/catalog/register?token={ROOT_TOKEN}"), body.to_string().as_bytes())
            .status,
        200
    );
}

fn wait_for_report(hub: &Agent, site: &str, condition: impl Fn(&Value) -> bool) -> Value {
    poll_until(WAIT_TIMEOUT, "expected report", || {
        Some(json_of(&get(hub, &format!("/v1/site/{site}?token={ROOT_TOKEN}")))["Report"].take()).filter(&condition)
    })
}

fn site_names(response: &Response) -> Vec<String> {
    let sites = json_of(response);
    let sites = sites.as_array().unwrap_or_else(|| panic!("{}", response.text()));
    sites.iter().map(|site| site["Name"].as_str().expect("a name").to_owned()).collect()
}

fn send_get_without_waiting(agent: &Agent, path: &str) -> Connection {
    let mut connection =
        Connection::open(agent.address).and_then(|open| open.with_read_timeout(WAIT_TIMEOUT)).expect("a connection");
    connection.send(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes()).expect("a sent request");
    connection
}

#[test]
fn the_hub_answers_fleet_queries_using_the_status_reports_of_its_sites() {
    let directory = tempfile::tempdir().unwrap();
    let hub = Agent::start_datacenter(directory.path(), "hub", &[]);
    let [depot, shop] = ["depot", "shop"].map(|name| start_site(directory.path(), &hub, name, &[]));
    ["depot", "shop"].iter().for_each(|name| drop(wait_for_report(&hub, name, |report| report["Converged"] == true)));
    let index = get(&hub, "/v1/sites").header("X-Consul-Index").unwrap().to_owned();
    let mut blocked = send_get_without_waiting(&hub, &format!("/v1/sites?failing&service=till&index={index}"));
    let metrics = || get(&hub, "/v1/agent/metrics?format=prometheus").text();
    poll_until(AGENT_TIMEOUT, "blocking query", || metrics().contains("rpc_queries_blocking 1").then_some(()));

    set_check_status(&depot, "till", "passing", "");
    wait_for_report(&hub, "depot", |report| report["Services"][0]["Name"] == "till");
    set_check_status(&shop, "till", "critical", "<b>jam</b>\u{1b}[2J");

    assert_eq!(site_names(&blocked.read_response().unwrap()), ["shop"]);
    for (query, expected) in [
        ("service=till", &["depot", "shop"][..]),
        ("failing", &["shop"]),
        ("failing&service=scale", &[]),
        ("cause=service:till", &["shop"]),
        ("behind", &[]),
        ("label=ring=5", &["depot"]),
        ("search=O+ring%3D4", &["shop"]),
        ("limit=1", &["depot"]),
        ("limit=1&after=depot", &["shop"]),
        ("filter=Health==passing", &["depot"]),
        ("filter=Report.Problems.Detail+contains+jam+and+Labels.ring==4", &["shop"]),
    ] {
        assert_eq!(site_names(&get(&hub, &format!("/v1/sites?{query}"))), expected, "{query}");
    }
    assert_eq!(get(&hub, "/v1/sites?limit=1").header("X-Lictor-Total"), Some("2"));
    for query in ["limit=0", "failing=maybe", "cause=till", "filter=Color==red", "service="] {
        assert_eq!(get(&hub, &format!("/v1/sites?{query}")).status, 400, "{query}");
    }
    let listed = run(&hub, &["site", "list", "-failing", "-service=till"]);
    assert!(listed.contains("check till of service till on counter") && !listed.contains("depot"), "{listed}");
    assert!(run(&hub, &["site", "read", "shop"]).contains("<b>jam</b> [2J"));
    assert!(run(&hub, &["site", "summary"]).contains("till is failing at 1 site"));
    let watched = run(&hub, &["watch", "-type=sites", "-failing"]);
    assert!(watched.contains("shop") && !watched.contains("depot") && !watched.contains("AgeSeconds"), "{watched}");
    let metrics = metrics();
    for series in
        [r#"site_checks_critical{site="shop"} 1"#, r#"site_behind{site="shop"} 0"#, "site_bytes{", "site_report_age{"]
    {
        assert!(metrics.contains(series), "{series}: {metrics}");
    }
}

#[test]
fn template_failures_on_a_client_agent_reach_the_hub_despite_default_deny_acls() {
    let directory = tempfile::tempdir().unwrap();
    let hub = Agent::start_datacenter(directory.path(), "hub", &[]);
    let mutual_tls = "-hcl=verify_incoming = true verify_outgoing = true verify_server_hostname = true";
    let shop = start_site(directory.path(), &hub, "shop", &[&default_deny_acl_flag(), mutual_tls]);
    let file = directory.path().join("till.conf");
    let template = format!(r#"-hcl=template {{ contents = "a" destination = {file:?} command = "exit 3" }}"#);
    let arguments = ["-datacenter=shop", "-retry-join", &invite(&shop, &[]), &template];
    let client = Agent::start_member(directory.path(), "till-1", unique_address(), &[], &arguments);

    let report = wait_for_report(&hub, "shop", |report| report["Problems"][0]["Kind"] == "template");

    let problem = &report["Problems"][0];
    assert_eq!((&problem["Node"], &problem["Name"]), (&json!("till-1"), &json!(file)));
    assert!(problem["Detail"].as_str().unwrap().contains("exit 3"), "{problem}");
    // A restarted leader has no template status yet. It must not report the template problem as resolved.
    let address = shop.address;
    shop.kill();
    let arguments = ["-server", "-bootstrap", "-datacenter=shop", &default_deny_acl_flag(), mutual_tls];
    // The server may not have saved the address of a client that joined a moment ago.
    let mut shop = Agent::start_member(directory.path(), "shop", address, &[client.address], &arguments);
    shop.wait_for_leadership();
    set_check_status(&shop, "till", "passing", "");
    wait_for_report(&hub, "shop", |next| {
        assert_eq!(next["Problems"], report["Problems"]);
        next["ServiceCount"] == 1
    });
}

#[test]
fn the_hub_proxies_only_authorized_reads_to_the_agent_api_of_a_site() {
    let directory = tempfile::tempdir().unwrap();
    let hub = Agent::start_datacenter(directory.path(), "hub", &[&default_deny_acl_flag()]);
    let shop = start_site(
        directory.path(),
        &hub,
        "shop",
        &[r#"-hcl=http_config { block_endpoints = ["/v1/agent/plugins"] }"#],
    );
    let _strict = start_site(directory.path(), &hub, "strict", &[r#"-hcl=wan { hub_policy = "operator = \"read\"" }"#]);
    let token = |name: &str, rules: &str| {
        let secret = format!("0d5c2a1e-3f4b-4c6d-8e7f-{:012}", name.len());
        run(&hub, &["acl", "policy", "create", "-name", name, "-rules", rules]);
        run(&hub, &["acl", "token", "create", "-policy-name", name, "-secret", &secret]);
        secret
    };
    let agent = &token("agent", r#"agent "shop" { policy = "read" }"#);
    let operator = &token("operator", r#"operator = "read""#);
    for (path, token, status) in [
        ("shop/agent/metrics", agent.as_str(), 200),
        ("shop/agent/templates", agent, 200),
        ("shop", agent, 403),
        ("shop/agent/metrics", operator, 403),
        ("shop/agent/monitor", "", 403),
        ("shop/agent/metrics", "unknown", 403),
        ("shop/agent/plugins", ROOT_TOKEN, 403),
        ("shop/agent/self", ROOT_TOKEN, 404),
        ("strict/agent/metrics", ROOT_TOKEN, 403),
        ("nowhere/agent/metrics", ROOT_TOKEN, 404),
    ] {
        assert_eq!(get(&hub, &format!("/v1/site/{path}?token={token}")).status, status, "{path} {token}");
    }
    assert!(run(&hub, &["site", "metrics", "shop"]).contains(r#"hub_up{hub="hub"} 1"#));
    assert_eq!(run(&hub, &["site", "templates", "shop"]).trim(), "[]");
    assert_eq!(get(&shop, "/v1/site/strict/agent/metrics?dc=hub").status, 403);

    let mut log = send_get_without_waiting(&hub, &format!("/v1/site/shop/agent/monitor?loglevel=debug&token={agent}"));
    let head = log.read_response_head().unwrap();
    assert_eq!((head.status, head.header("X-Content-Type-Options")), (200, Some("nosniff")));
    assert_eq!(head.header("Content-Type"), Some("text/plain; charset=utf-8"));
    get(&shop, "/v1/catalog/service/a-line-in-the-log");
    let mut text = String::new();
    while !text.contains("a-line-in-the-log") {
        let chunk = log.read_chunk().unwrap();
        assert!(!chunk.is_empty(), "the log ended: {text}");
        text.push_str(&String::from_utf8_lossy(&chunk));
    }
}
