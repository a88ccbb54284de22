//! Fills a datacenter so that each kind of record makes a large list. The service `big` runs on the node `big`.

use real::agent::Agent;
use real::http::request;
use serde_json::{Value, json};

/// The number of keys below `big/`.
pub const KEYS: usize = 10;

pub fn send(agent: &Agent, method: &str, path: &str, body: impl ToString) -> Value {
    let response = request(agent.address, method, &format!("/v1/{path}"), body.to_string().as_bytes());
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    serde_json::from_slice(&response.body).unwrap_or_default()
}

pub fn put_keys(server: &Agent) {
    for key in 0..KEYS {
        send(server, "PUT", &format!("kv/big/{key}"), "v".repeat(400_000));
    }
}

/// Each record adds 30 kB to its lists.
pub fn fill(server: &Agent, records: usize) {
    put_keys(server);
    let text = "x".repeat(30_000);
    let meta = Value::from_iter((0..60).map(|key| (format!("key{key}"), &text[..500])));
    for n in 0..records {
        let name = format!("big{n}");
        let service =
            json!({"ID": name, "Service": "big", "Tags": [format!("{n}{text}")], "Connect": {"Native": true}});
        let check = json!({"Name": name, "ServiceID": name, "Status": "passing", "Notes": text});
        let source = json!({"Name": "big", "Action": "allow", "Description": text});
        for (path, body) in [
            ("catalog/register", json!({"Node": name, "Address": "127.0.0.1", "NodeMeta": meta})),
            ("catalog/register", json!({"Node": "big", "Address": "127.0.0.1", "Service": service, "Check": check})),
            ("session/create", json!({"Node": "big", "Name": text, "Checks": [], "NodeChecks": []})),
            ("config", json!({"Kind": "service-intentions", "Name": name, "Sources": [source]})),
            ("acl/policy", json!({"Name": name, "Description": text})),
            ("acl/role", json!({"Name": name, "Description": text})),
            ("acl/token", json!({"Description": text})),
        ] {
            send(server, "PUT", path, body);
        }
        send(
            server,
            "POST",
            "query",
            json!({"Name": name, "Service": {"Service": "big", "Tags": [format!("!{text}")]}}),
        );
    }
}
