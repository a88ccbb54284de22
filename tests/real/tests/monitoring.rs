//! The metrics endpoint, the Grafana dashboard and the alert rules, checked with Prometheus.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{Connection, request};
use real::pool::poll_until;
use real::servers::Server;
use real::tools::{expect_success, installed_tool_command};
use regex::Regex;
use serde_json::Value;

const DASHBOARD: &str = "docs/monitoring/grafana-dashboard.json";
const ALERTS: &str = "docs/monitoring/alerts.yml";

fn project_file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn read(path: &str) -> String {
    fs::read_to_string(project_file(path)).expect("a file of the project")
}

/// Starts a Prometheus server with the shipped rules. The scrape config sets no `format` parameter, so only
/// Prometheus's `Accept` header selects the metrics format.
fn start_prometheus(agents: &[Agent]) -> Server {
    let targets: Vec<String> = agents.iter().map(|agent| format!("{}:8500", agent.address)).collect();
    Server::start(|directory, address| {
        let config = format!(
            "global: {{ scrape_interval: 1s }}\nrule_files: [{:?}]\nscrape_configs: [{{ job_name: lictor, \
            metrics_path: /v1/agent/metrics, static_configs: [{{ targets: {targets:?} }}] }}]",
            project_file(ALERTS)
        );
        fs::write(directory.join("prometheus.yml"), config).expect("the directory is writable");
        let mut command = installed_tool_command("prometheus");
        command.arg("--config.file").arg(directory.join("prometheus.yml"));
        command.arg("--storage.tsdb.path").arg(directory).arg(format!("--web.listen-address={address}"));
        command
    })
}

/// Returns the series that an expression yields, or `None` while Prometheus is starting.
fn query(prometheus: SocketAddr, expression: &str) -> Option<Vec<Value>> {
    let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let mut connection = Connection::from_stream(TcpStream::connect(prometheus).ok()?).ok()?;
    let response = connection.request("GET", &format!("/api/v1/query?query={encoded}"), b"").ok()?;
    assert!(matches!(response.status, 200 | 503), "{expression}: {}", response.text());
    serde_json::from_slice::<Value>(&response.body).ok()?["data"]["result"].as_array().cloned()
}

#[test]
fn promtool_accepts_the_alert_rules_and_their_tests() {
    for (command, file) in [("check", ALERTS), ("test", "tests/cases/monitoring/alerts.yml")] {
        expect_success(
            installed_tool_command("promtool").args([command, "rules"]).arg(project_file(file)).output().unwrap(),
        );
    }
}

#[test]
fn the_dashboard_and_the_rules_use_only_documented_metrics() {
    let documented = read("agent/lictor/src/cli/docs/metrics.txt").replace(['.', '-'], "_");
    for name in Regex::new(r"consul_(\w+)").unwrap().captures_iter(&(read(DASHBOARD) + &read(ALERTS))) {
        let name = name[1].trim_end_matches("_count");
        assert!(documented.contains(&format!("\n{name} |")), "{name}");
    }
}

#[test]
fn prometheus_answers_the_queries_of_the_dashboard() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [unique_address(), unique_address()];
    let config = "-hcl=telemetry { disable_hostname = true } acl { enabled = true default_policy = \"allow\" }";
    let servers = [0, 1].map(|place| {
        let flags = ["-server", "-bootstrap-expect=2", config];
        Agent::start_member(directory.path(), &format!("s{place}"), addresses[place], &addresses[..place], &flags)
    });
    let prometheus = start_prometheus(&servers);
    let wait_for = |expression: &str| {
        poll_until(AGENT_TIMEOUT, expression, || {
            request(addresses[0], "PUT", "/v1/kv/a", b"1");
            query(prometheus.address, expression).filter(|series| !series.is_empty())
        })
    };
    for counter in ["raft_state_candidate", "raft_leader_lastContact_count", "acl_ResolveToken_count"] {
        wait_for(&format!("consul_{counter} > 0"));
    }
    wait_for("consul_client_rpc_exceeded == 0");

    // These panels may stay empty, because they need features that this cluster does not use.
    let optional = ["Time until the first certificate expires", "Sites", "Age of the last backup", "Failing templates"];
    let dashboard: Value = serde_json::from_str(&read(DASHBOARD)).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        let expressions = panel["targets"].as_array().unwrap().iter().map(|target| target["expr"].as_str().unwrap());
        let expressions = expressions.map(|text| text.replace("$job", "lictor").replace("$__rate_interval", "1m"));
        let any = expressions.collect::<Vec<_>>().join(" or ");
        assert!(query(prometheus.address, &any).is_some(), "{any}");
        if !optional.iter().any(|title| panel["title"] == *title) {
            wait_for(&any);
        }
    }
}

#[test]
fn the_accept_header_selects_the_metrics_format_unless_the_url_specifies_a_format() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    for (accept, parameter, expected) in [
        ("text/plain; version=0.0.4", "", "text/plain"),
        ("application/openmetrics-text;version=1.0.0,*/*;q=0.1", "", "text/plain"),
        ("application/json, text/plain, */*", "", "application/json"),
        ("application/openmetrics-text", "?format=json", "application/json"),
        ("application/json", "?format=prometheus", "text/plain"),
    ] {
        let mut connection = Connection::open(agent.address).unwrap();
        let head = format!("GET /v1/agent/metrics{parameter} HTTP/1.1\r\nHost: localhost\r\nAccept: {accept}\r\n\r\n");
        connection.send(head.as_bytes()).unwrap();
        let response = connection.read_response().unwrap();
        assert!(response.header("content-type").unwrap().starts_with(expected), "{accept} {parameter}");
    }
}
