//! Tests the delivery of values that checks measure, from the nodes of a site to a real Prometheus.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;

use real::address::unique_address;
use real::agent::Agent;
use real::http::{Connection, request};
use real::pool::poll_until;
use real::servers::{Server, start_mock_server};
use real::tools::installed_tool_command;
use serde_json::{Value, json};

use super::relay::Relay;
use super::{Lab, WAIT_TIMEOUT, get_json, site_config, wait_for_json};

const ALLOW_MEASURE_COMMAND_HCL: &str = r#"fleet { commands = { measure = ["cat", "$LAB/reading"] } }"#;
const FREEZER_CHECK_BLOCK: &str = r#"check { id = "freezer" args = ["measure"] interval = "1s" }"#;
const VALUES_BLOCK: &str = r#"values "cold" { checks = ["freez*"] metrics = ["*_celsius"] interval = "1s" }"#;

/// Starts the server `box` of the site `shop`. Assigns a check to all nodes, and selects one of the check's values to
/// be sent to the hub.
fn start_site_with_measurements(lab: &Lab, hub: &Agent, config: &str) -> Agent {
    lab.write("reading", "OK | air=-18.5C volts=230");
    let site = lab.start(
        "box",
        unique_address(),
        &[],
        &format!("{}{ALLOW_MEASURE_COMMAND_HCL}\n{config}", site_config(&[hub], 1)),
    );
    wait_for_json(hub, "/v1/site/shop", |site| site["Report"].is_object());
    hub.run_cli_ok(&["site", "label", "shop", r#"city-name=St. "Gallen""#]);
    lab.apply(hub, &format!("assignment \"all\" {{\n{FREEZER_CHECK_BLOCK}\n{VALUES_BLOCK}\n}}"));
    site
}
const TENANT_HEADER: &str = r#"headers { "X-Scope-OrgID" = "shops" }"#;

fn start_client(lab: &Lab, server: &Agent) -> Agent {
    lab.start(
        "till",
        unique_address(),
        &[server.address],
        &format!("datacenter = \"shop\"\n{ALLOW_MEASURE_COMMAND_HCL}"),
    )
}

fn start_prometheus(config: &str) -> Server {
    start_prometheus_with_lookback(config, 300)
}

fn start_prometheus_with_lookback(config: &str, lookback_s: u32) -> Server {
    Server::start(|directory, address| {
        fs::write(directory.join("prometheus.yml"), config).expect("the directory is writable");
        let mut command = installed_tool_command("prometheus");
        command.arg(format!("--query.lookback-delta={lookback_s}s"));
        command.arg("--config.file").arg(directory.join("prometheus.yml")).arg("--web.enable-remote-write-receiver");
        command.arg("--storage.tsdb.path").arg(directory).arg(format!("--web.listen-address={address}"));
        command
    })
}

fn query(prometheus: SocketAddr, expression: &str) -> Option<Vec<Value>> {
    let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let mut connection = Connection::from_stream(TcpStream::connect(prometheus).ok()?).ok()?;
    let response = connection.request("GET", &format!("/api/v1/query?query={encoded}"), b"").ok()?;
    serde_json::from_slice::<Value>(&response.body).ok()?["data"]["result"].as_array().cloned()
}

/// Waits until the check series in Prometheus match `expected`, a list of `(node, value)` pairs. Returns the labels of
/// each series.
fn wait_for_series(prometheus: SocketAddr, expected: &[(&str, &str)]) -> Vec<Value> {
    let expression = r#"{__name__=~"lictor_check_.*"}"#;

    poll_until(WAIT_TIMEOUT, &format!("{expected:?} in Prometheus"), || {
        let mut all = query(prometheus, expression)?;
        all.sort_by_key(|series| series["metric"]["node"].to_string());
        let found: Vec<Value> =
            all.iter().map(|series| json!([series["metric"]["node"], series["value"][1]])).collect();
        (json!(found) == json!(expected)).then(|| all.iter().map(|series| series["metric"].clone()).collect())
    })
}

fn scrape(hub: &Agent, query: &str) -> String {
    request(hub.address, "GET", &format!("/v1/sites/values{query}"), b"").text()
}

fn remote_write_gauge(hub: &Agent, name: &str) -> f64 {
    let metrics = get_json(hub, "/v1/agent/metrics");
    let mut gauges = metrics["Gauges"].as_array().into_iter().flatten();
    let has_name =
        |gauge: &&Value| gauge["Name"].as_str().is_some_and(|all| all.ends_with(&format!("remote_write.{name}")));
    gauges.find(has_name).and_then(|gauge| gauge["Value"].as_f64()).expect("the hub has the gauge")
}

#[test]
fn prometheus_scrapes_the_check_metrics_of_all_nodes_of_a_site_from_the_hub() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let prometheus = start_prometheus(&format!(
        "global: {{ scrape_interval: 1s }}\nscrape_configs: [{{ job_name: sites, metrics_path: /v1/sites/values, \
        static_configs: [{{ targets: [\"{}:8500\"] }}] }}]",
        hub.address
    ));
    let server = start_site_with_measurements(&lab, &hub, "");
    let _client = start_client(&lab, &server);
    let labels = wait_for_series(prometheus.address, &[("box", "-18.5"), ("till", "-18.5")]);
    let expected = json!({
        "__name__": "lictor_check_air_celsius", "site": "shop", "site_city_name": r#"St. "Gallen""#, "node": "box",
        "check": "freezer", "plugin": "nagios", "job": "sites", "instance": format!("{}:8500", hub.address),
    });
    assert_eq!(labels[0], expected);
    assert_eq!(["?label=name=shop", "?label=name=depot"].map(|query| scrape(&hub, query).is_empty()), [false, true]);

    lab.apply(&hub, &format!("assignment \"all\" {{\n{FREEZER_CHECK_BLOCK}\n}}"));
    wait_for_series(prometheus.address, &[]);
}

#[test]
fn only_one_hub_server_sends_a_sites_check_metrics_to_prometheus() {
    let lab = Lab::new();
    let prometheus = start_prometheus("{}");
    let config = format!("remote_write {{ url = \"http://{}/api/v1/write\" }}", prometheus.address);
    let hub = lab.start_hub("hub", &config);
    let _site = start_site_with_measurements(&lab, &hub, "");
    let labels = wait_for_series(prometheus.address, &[("box", "-18.5")]);
    assert_eq!([&labels[0]["site"], &labels[0]["site_city_name"]], ["shop", r#"St. "Gallen""#]);

    let invitation = hub.run_cli_ok(&["invite", "-server"]);
    let join = format!("retry_join = [{:?}]", invitation.lines().next().expect("an invitation"));
    let second =
        lab.start("second", unique_address(), &[], &format!("server = true datacenter = \"hub\" {join} {config}"));
    lab.write("reading", "OK | air=-4C");
    poll_until(WAIT_TIMEOUT, "the value at the second server", || scrape(&second, "").contains("} -4\n").then_some(()));
    wait_for_series(prometheus.address, &[("box", "-4")]);

    lab.write("reading", "OK");
    wait_for_series(prometheus.address, &[]);
    assert!(remote_write_gauge(&hub, "sent") >= 3.0);
    assert_eq!([remote_write_gauge(&hub, "dropped"), remote_write_gauge(&second, "sent")], [0.0, 0.0]);
}

#[test]
fn a_restarted_hub_does_not_send_the_same_check_metrics_to_prometheus_again() {
    let lab = Lab::new();
    let prometheus = start_prometheus("{}");
    let config = format!("remote_write {{ url = \"http://{}/api/v1/write\" }}", prometheus.address);
    let hub = lab.start_hub("hub", &config);
    lab.write("reading", "OK | air=-18.5C");
    let _site = lab.start("box", unique_address(), &[], &(site_config(&[&hub], 1) + ALLOW_MEASURE_COMMAND_HCL));
    lab.apply(&hub, &format!("assignment \"all\" {{\n{FREEZER_CHECK_BLOCK}\n{}\n}}", VALUES_BLOCK.replace("1s", "1h")));
    wait_for_series(prometheus.address, &[("box", "-18.5")]);

    let address = hub.address;
    hub.signal(rustix::process::Signal::TERM);
    hub.wait();
    let hub = lab.start("hub", address, &[], &format!("server = true bootstrap = true datacenter = \"hub\" {config}"));
    poll_until(WAIT_TIMEOUT, "the value after the restart", || scrape(&hub, "").contains("} -18.5\n").then_some(()));
    assert_eq!(["queued", "sent", "dropped"].map(|name| remote_write_gauge(&hub, name)), [0.0; 3]);
}

#[test]
fn no_sample_is_dropped_when_a_site_switches_servers_while_samples_are_queued() {
    let lab = Lab::new();
    let prometheus = start_prometheus("{}");
    let relay = Relay::new();
    let config = |token: &str| {
        let url = format!("http://{}/api/v1/write", prometheus.address);
        format!("{} remote_write {{ url = {url:?} credential_file = \"$LAB/{token}\" }}", relay.hub_config())
    };
    // The first server cannot send until its credential file has a token.
    lab.write("first-token", "");
    lab.write("second-token", "token");
    let first = lab.start_hub("hub", &config("first-token"));
    relay.forward_to(first.address);
    let site = start_site_with_measurements(&lab, &first, "");
    let invitation = first.run_cli_ok(&["invite", "-server"]);
    let join = format!("retry_join = [{:?}]", invitation.lines().next().expect("an invitation"));
    let second_config = format!("server = true datacenter = \"hub\" {join} {}", config("second-token"));
    let second = lab.start("second", unique_address(), &[], &second_config);
    poll_until(WAIT_TIMEOUT, "the shared value", || scrape(&second, "").contains("} -18.5\n").then_some(()));

    let address = site.address;
    let site_file = lab.path("box.hcl").display().to_string();
    site.signal(rustix::process::Signal::TERM);
    site.wait();
    relay.switch_to(second.address);
    lab.write("reading", "OK | air=-4C");
    let _site = Agent::start_member(lab.0.path(), "box", address, &[], &["-config-file", &site_file]);
    wait_for_series(prometheus.address, &[("box", "-4")]);
    let lowest = query(prometheus.address, "min_over_time(lictor_check_air_celsius[1h])").unwrap();
    assert_eq!((&lowest[0]["value"][1], remote_write_gauge(&first, "sent")), (&json!("-18.5"), 0.0));
    assert_eq!([&first, &second].map(|server| remote_write_gauge(server, "dropped")), [0.0, 0.0]);
}

/// Reads an HTTP request, and returns its `Authorization` header and its body.
fn read_request(stream: &TcpStream) -> Option<(String, Vec<u8>)> {
    let mut reader = BufReader::new(stream);
    let lines: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| lines.iter().find_map(|line| line.strip_prefix(name));
    let mut body = vec![0; header("content-length: ")?.parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    header("x-scope-orgid: shops")?;
    Some((header("authorization: ")?.to_owned(), body))
}

#[test]
fn remote_write_retries_only_temporary_failures_and_logs_no_credentials() {
    let lab = Lab::new();
    let (requests_tx, requests) = mpsc::channel();
    let (statuses, statuses_rx) = mpsc::channel();
    [422, 503, 302, 204, 401, 429, 204, 204].into_iter().for_each(|status| statuses.send(status).unwrap());
    let receiver = start_mock_server(move |mut stream| {
        let (Some(request), Ok(status)) = (read_request(&stream), statuses_rx.try_recv()) else { return };
        let body = format!("out of bounds for {} at /push/path-secret", request.0);
        let _ = write!(stream, "HTTP/1.1 {status} Status\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let _ = requests_tx.send(request);
    });
    let token = lab.write("token", "\u{feff}token-secret\r\n");
    let config = format!(
        "remote_write {{ url = \"http://{receiver}/push/path-secret\" credential_file = {token:?} {TENANT_HEADER} }}"
    );
    let mut hub = lab.start_hub("hub", &config);
    let _site = start_site_with_measurements(&lab, &hub, "");

    let received = [(); 8].map(|()| requests.recv_timeout(WAIT_TIMEOUT).unwrap());
    assert!(received.iter().all(|(authorization, _)| authorization == "Bearer token-secret"));
    let is_repeated: Vec<bool> = received.windows(2).map(|pair| pair[0] == pair[1]).collect();
    assert_eq!(is_repeated, [false, true, true, false, true, true, false]);
    assert!(remote_write_gauge(&hub, "dropped") > 0.0);
    hub.wait_for_line("503 Service Unavailable: \"out of bounds");
    let shown = hub.output_lines().join("\n") + &get_json(&hub, "/v1/agent/self").to_string();
    assert!(!shown.contains("-secret"), "{shown}");
}

#[test]
fn a_site_sends_check_metrics_only_for_nodes_that_the_hub_may_read() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let rules = r#"key_prefix "lictor-values/" { policy = "write" } node "till" { policy = "read" }"#;
    let own_check = r#"enable_local_script_checks = true
        check { id = "freezer" args = ["echo", "OK | air=1C"] interval = "1s" }"#;
    let config = site_config(&[&hub], 1).replace("wan {", &format!("wan {{ hub_policy = {rules:?}")) + own_check;
    let server = lab.start("box", unique_address(), &[], &config);
    let _client =
        lab.start("till", unique_address(), &[server.address], &format!("datacenter = \"shop\"\n{own_check}"));
    lab.apply(&hub, &format!("assignment \"all\" {{\n{VALUES_BLOCK}\n}}"));
    let has_three_values = |values: &Value| values["Series"][0]["Values"].get(2).is_some();
    let values = wait_for_json(&hub, "/v1/sites/values/shop", has_three_values);
    let nodes: Vec<_> = values["Series"].as_array().unwrap().iter().map(|series| &series["Labels"]["node"]).collect();
    assert_eq!(nodes, ["till"]);
}

#[test]
fn fleet_validate_reports_which_field_is_invalid_in_a_values_block() {
    let lab = Lab::new();
    for (field, message) in [
        (r#"interval = "2h""#, "interval must be"),
        (r#"interval = "1500ms""#, "interval must be"),
        ("megabytes_per_month = 0", "megabytes_per_month must be"),
        ("metrics = []", "metrics must be a list"),
        (r#"check = "freezer""#, "unknown field \"check\""),
    ] {
        lab.write("fleet/fleet.hcl", &format!("assignment \"all\" {{\n  values \"cold\" {{ {field} }}\n}}"));
        let done = real::plugins::lictor_command(&["fleet", "validate"]).arg(lab.path("fleet")).output().unwrap();
        let output = String::from_utf8_lossy(&done.stderr);
        assert!(
            !done.status.success() && output.contains(&format!("fleet.hcl:2: values \"cold\": {message}")),
            "{output}"
        );
    }
}

#[test]
fn a_redirect_is_followed_and_relabeling_or_removing_a_site_ends_its_series() {
    let lab = Lab::new();
    let prometheus = start_prometheus("{}");
    let redirect = format!(
        "HTTP/1.1 307 Moved\r\nlocation: http://{}/api/v1/write\r\ncontent-length: 0\r\n\r\n",
        prometheus.address
    );
    let front =
        start_mock_server(move |mut stream| _ = read_request(&stream).map(|_| stream.write_all(redirect.as_bytes())));
    let hub =
        lab.start_hub("hub", &format!("remote_write {{ url = \"http://{front}/\" username = \"u\" {TENANT_HEADER} }}"));
    let _site = start_site_with_measurements(&lab, &hub, "");
    wait_for_series(prometheus.address, &[("box", "-18.5")]);
    hub.run_cli_ok(&["site", "label", "shop", "ring=2"]);
    lab.write("reading", "OK | air=-4C");
    assert_eq!(wait_for_series(prometheus.address, &[("box", "-4")])[0]["site_ring"], "2");
    hub.run_cli_ok(&["site", "remove", "shop"]);
    wait_for_series(prometheus.address, &[]);
}

#[test]
fn a_series_with_the_default_interval_is_always_visible_to_a_rule() {
    // All times are a twentieth of the defaults.
    let lab = Lab::new();
    let interval_s = agent_fleet_records::values::ValueRule::default().interval_seconds / 20;
    let rule = "{ alert: Warm, expr: 'lictor_check_air_celsius > -15', for: 45s }";
    let rules = lab.write("rules.yml", &format!("groups: [{{ name: all, interval: 500ms, rules: [{rule}] }}]"));
    let prometheus = start_prometheus_with_lookback(&format!("rule_files: [{rules:?}]"), 15);
    let hub = lab.start_hub("hub", &format!("remote_write {{ url = \"http://{}/api/v1/write\" }}", prometheus.address));
    lab.write("reading", "OK | air=-4C");
    let server = lab.start("box", unique_address(), &[], &(site_config(&[&hub], 1) + ALLOW_MEASURE_COMMAND_HCL));
    lab.apply(
        &hub,
        &format!(
            "assignment \"all\" {{\n{FREEZER_CHECK_BLOCK}\n{}\n}}",
            VALUES_BLOCK.replace("1s", &format!("{interval_s}s"))
        ),
    );
    wait_for_series(prometheus.address, &[("box", "-4")]);
    let _client = start_client(&lab, &server);
    poll_until(3 * WAIT_TIMEOUT, "two alerts", || {
        query(prometheus.address, r#"ALERTS{alertstate="firing"}"#).filter(|all| all.len() == 2)
    });
}

#[test]
fn the_plan_and_the_hub_warn_of_a_budget_that_overrides_the_interval() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    // Series with ever new names use up a day's budget within seconds.
    let command = r#"fleet { commands = { measure = "echo OK \\| $(od -An -N1400 -tx8 /dev/urandom | tr -d ' ' | sed 's/.*/m&=1/')" } }"#;
    let _site = lab.start("box", unique_address(), &[], &(site_config(&[&hub], 1) + command));
    let apply = |megabytes| {
        let values = format!(r#"values "all" {{ interval = "1s" megabytes_per_month = {megabytes} }}"#);
        lab.apply(&hub, &format!("assignment \"all\" {{\n{FREEZER_CHECK_BLOCK}\n{values}\n}}"));
        let plan = real::plugins::lictor_command(&["fleet", "validate"]).arg(lab.path("fleet")).output().unwrap();
        String::from_utf8_lossy(&plan.stderr).contains("needs at least 736 MB")
    };
    assert!(apply(1));
    wait_for_json(&hub, "/v1/site/shop", |site| site["Warnings"][0]["Name"] == "lictor:values");
    poll_until(WAIT_TIMEOUT, "a scrape without old values", || {
        (!scrape(&hub, "").contains("lictor_check")).then_some(())
    });
    assert!(!apply(100_000));
    wait_for_json(&hub, "/v1/site/shop", |site| site["CurrentHealth"] == "passing");
}
