//! The Nagios performance data of script checks, as metrics and as plotted values.

use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{get, request};
use real::pool::poll_until;
use real::servers::start_fixed_http_server;
use real::tools::installed_tool_path;
use serde_json::{Value, json};

fn start_with_script(args: &Value) -> Agent {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-enable-script-checks"]);
    agent.wait_for_leadership();
    let check = json!({"Name": "script", "Args": args, "Interval": "1s"}).to_string();
    assert_eq!(request(agent.address, "PUT", "/v1/agent/check/register", check.as_bytes()).status, 200);
    agent
}

fn gauge(agent: &Agent, name: &str) -> Option<Value> {
    let suffix = format!("plugin.check.{name}");
    let is_wanted = |gauge: &&Value| gauge["Name"].as_str().is_some_and(|found| found.ends_with(&suffix));
    get(agent.address, "/v1/agent/metrics")["Gauges"].as_array()?.iter().find(is_wanted).cloned()
}

#[test]
fn the_performance_data_of_a_nagios_plugin_becomes_metrics_and_plots() {
    let port = start_fixed_http_server("200 OK", "hello").port().to_string();
    let agent = start_with_script(&json!([installed_tool_path("check_http"), "-I", "127.0.0.1", "-p", port]));

    let time = poll_until(AGENT_TIMEOUT, "gauge", || gauge(&agent, "time_seconds"));
    assert_eq!(time["Labels"], json!({"plugin": "nagios", "check": "script"}));
    let plots = get(agent.address, "/v1/agent/measurements?check=script");
    assert_eq!([&plots["Series"][0]["Name"], &plots["Series"][1]["Name"]], ["time_seconds", "size_bytes"]);
}

#[test]
fn perfdata_of_a_failing_script_is_recorded_even_if_truncation_removes_it_from_the_check_output() {
    let agent = start_with_script(&json!(["sh", "-c", "echo 'TOO WARM | air=-4.5C;-15;-10'; seq 10000; exit 2"]));

    assert_eq!(poll_until(AGENT_TIMEOUT, "gauge", || gauge(&agent, "air_celsius"))["Value"], -4.5);

    assert_eq!(request(agent.address, "PUT", "/v1/agent/check/deregister/script", b"").status, 200);
    poll_until(AGENT_TIMEOUT, "removal of the gauge", || gauge(&agent, "air_celsius").is_none().then_some(()));
}
