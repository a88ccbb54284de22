//! The history of values measured by plugin checks, as reported by each agent of a cluster.

use std::net::Ipv4Addr;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, write_config_file};
use real::http::{Connection, request};
use real::plugins::precompiled_component_path;
use real::pool::poll_until;
use real::servers::start_fixed_http_server;
use serde_json::{Value, json};

const NODES: [&str; 3] = ["s1", "s2", "c1"];

/// A token that may read all nodes but no services.
const NODE_READER_TOKEN: &str = "1f0c7b9e-52d4-4a3b-8c6f-0e9d2a7b5c41";

fn call(agent: Ipv4Addr, method: &str, path: &str, body: &Value) -> (u16, Value) {
    poll_until(AGENT_TIMEOUT, "HTTP listener", || Connection::open(agent).ok());
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let response = request(agent, method, path, body.as_bytes());
    (response.status, serde_json::from_str(&response.text()).unwrap_or_else(|_| response.text().into()))
}

/// Polls `path` until the returned measurements cover at least two check runs. Returns the latest value of the
/// measurement whose name is "value".
fn current_value(agent: Ipv4Addr, path: &str) -> Value {
    let history = poll_until(2 * AGENT_TIMEOUT, &format!("two runs at {agent}{path}"), || {
        Some(call(agent, "GET", path, &Value::Null).1).filter(|history| history["AgesSeconds"][1].is_number())
    });
    let series = history["Series"].as_array().into_iter().flatten().find(|series| series["Name"] == "value");
    let series = series.expect("the plugin reports a value");
    assert_eq!(series["Values"].as_array().map(Vec::len), history["AgesSeconds"].as_array().map(Vec::len));
    series["Current"].clone()
}

#[test]
fn the_measurements_of_a_check_on_a_server_can_be_read_through_any_agent() {
    let folder = tempfile::tempdir().unwrap();
    let device = start_fixed_http_server("200 OK", r#"{"s1": 1, "s2": 2, "c1": 3}"#);
    let addresses = NODES.map(|_| unique_address());
    let start = |(node, address): (&str, Ipv4Addr)| {
        let text = format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "root" agent = "root" }} }}
            plugin "json" {{ path = {:?} allow {{ urls = ["http://{device}/"] }} limits {{ cpu = "2s" }} }}
            service {{
              name = "pump" token = "root"
              check {{ id = "a b&c" plugin = "json" interval = "1s" config = {{ url = "http://{device}/" pointer = "/{node}" }} }}
            }}"#,
            precompiled_component_path("http-json")
        );
        let config = format!("-config-file={}", write_config_file(folder.path(), &format!("{node}.hcl"), &text));
        let role: &[&str] = if node == "c1" { &[] } else { &["-server", "-bootstrap-expect=2"] };
        Agent::start_member(folder.path(), node, address, &addresses[..2], &[role, &[&config]].concat())
    };
    let _agents: Vec<Agent> = NODES.into_iter().zip(addresses).map(start).collect();
    let [s1, _, c1] = addresses;
    let own = |token: &str| format!("/v1/agent/measurements?check=a+b%26c&token={token}");
    let of = |node: &str, token: &str| format!("/v1/internal/ui/measurements?node={node}&check=a+b%26c&token={token}");

    assert_eq!(current_value(c1, &own("root")), 3.0);
    for (parameters, status) in [("node=c1&dc=", 200), ("node=s1", 404), ("node=c1&dc=dc2", 404)] {
        assert_eq!(call(c1, "GET", &format!("{}&{parameters}", own("root")), &Value::Null).0, status, "{parameters}");
    }
    for agent in addresses {
        assert_eq!(current_value(agent, &of("s1", "root")), 1.0);
        assert_eq!(current_value(agent, &of("s2", "root")), 2.0);
    }
    let (status, reason) = call(s1, "GET", &of("c1", "root"), &Value::Null);
    assert!(status == 404 && reason.to_string().contains("/v1/agent/measurements"), "{status} {reason}");

    let policy = json!({"Name": "nodes", "Rules": r#"node_prefix "" { policy = "read" }"#});
    assert_eq!(call(s1, "PUT", "/v1/acl/policy?token=root", &policy).0, 200);
    let token = json!({"SecretID": NODE_READER_TOKEN, "Policies": [{"Name": "nodes"}]});
    assert_eq!(call(s1, "PUT", "/v1/acl/token?token=root", &token).0, 200);
    for (agent, path) in
        [(c1, own(NODE_READER_TOKEN)), (c1, of("s1", NODE_READER_TOKEN)), (s1, of("s2", NODE_READER_TOKEN))]
    {
        // A follower returns 403 until it has the new token.
        let response = poll_until(AGENT_TIMEOUT, "replicated token", || {
            Some(call(agent, "GET", &path, &Value::Null)).filter(|found| found.0 != 403)
        });
        assert_eq!(response, (404, json!(r#"Unknown check ID "a b&c""#)), "{path}");
    }
    assert_eq!(call(s1, "GET", &of("s2", ""), &Value::Null).0, 403);
}
