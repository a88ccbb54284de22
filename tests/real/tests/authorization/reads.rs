//! ACL filtering is applied before any other filtering, and watchers are updated when their permissions change.

use std::{fs, thread};

use real::agent::Binary;
use real::http::Connection;
use serde_json::json;

use super::api::{eventually, start_default_deny_server};

const READ_ALL_RULES: &str = r#"key_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;

#[test]
fn filters_and_key_listings_reveal_nothing_about_records_hidden_by_acls() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    root.call_ok("PUT kv/open/secret 1");
    root.call_ok("PUT kv/closed/public 1");
    let node = json!({"Node": "n1", "Address": "10.0.0.1", "NodeMeta": {"rack": "7"}, "Service": {"Service": "db", "Tags": ["v1"]}});
    root.call_ok(&format!("PUT catalog/register {node}"));
    let rules =
        r#"key "open/" { policy = "read" } key "closed/public" { policy = "read" } service "db" { policy = "read" }"#;
    let caller = root.create_token_with_policy("some", rules);
    assert_eq!(caller.list("kv/?keys&separator=/"), ["closed/"]);
    for (path, matching) in [
        ("catalog/services?node-meta=rack:", "7"),
        ("catalog/nodes?node-meta=rack:", "7"),
        ("catalog/service/db?tag=", "v1"),
        ("health/service/db?tag=", "v1"),
    ] {
        let [hit, miss] = [matching, "other"].map(|value| {
            let response = caller.call(&format!("GET {path}{value}"));
            (response.text(), response.header("x-consul-results-filtered-by-acls").is_some())
        });
        assert_eq!(hit, miss, "{path}");
    }
}

#[test]
fn a_blocking_query_returns_when_a_policy_makes_records_readable() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let caller = root.create_token_with_policy("reader", "");
    root.call_ok("PUT kv/app/hidden 1");
    for (path, expected) in [("kv/app/?recurse", "app/hidden"), ("catalog/services?stale", "consul")] {
        root.set_rules("reader", "");
        let index = caller.call(&format!("GET {path}")).header("x-consul-index").unwrap().to_owned();
        let blocking = || caller.call(&format!("GET {path}&index={index}&wait=10m"));
        let during = thread::scope(|scope| {
            let query = scope.spawn(blocking);
            root.set_rules("reader", READ_ALL_RULES);
            query.join().unwrap()
        });
        for response in [during, blocking()] {
            assert!(response.text().contains(expected), "{path}");
            assert_ne!(response.header("x-consul-index"), Some(index.as_str()));
        }
    }
}

#[test]
fn a_blocking_query_reports_that_its_result_is_filtered_by_acls() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let caller = root.create_token_with_policy("reader", r#"key "app/open" { policy = "read" }"#);
    root.call_ok("PUT kv/app/open 1");
    root.call_ok("PUT kv/app/hidden 1");
    for path in ["kv/app/?recurse&index=1", "kv/app/?recurse&since=0", "catalog/services?index=1"] {
        let response = caller.call(&format!("GET {path}"));
        assert_eq!(response.header("x-consul-results-filtered-by-acls"), Some("true"), "{path}");
    }
}

#[test]
fn a_stream_delivers_keys_that_become_readable() {
    let (agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let caller = root.create_token_with_policy("reader", "");
    root.call_ok("PUT kv/app/hidden 1");
    let mut stream = Connection::open(agent.address).unwrap();
    let request = format!("GET /v1/kv/app/?recurse&stream&token={} HTTP/1.1\r\nHost: localhost\r\n\r\n", caller.secret);
    stream.send(request.as_bytes()).unwrap();
    assert_eq!(stream.read_response_head().unwrap().status, 200);
    let mut next = || String::from_utf8(stream.read_chunk().unwrap()).unwrap();
    assert!(!next().contains("app/hidden"));
    root.set_rules("reader", READ_ALL_RULES);
    assert!(next().contains("app/hidden"));
}

#[test]
fn templates_and_watches_update_when_the_default_token_or_its_policy_changes() {
    let directory = tempfile::tempdir().unwrap();
    let files = ["template", "watch"].map(|name| directory.path().join(name));
    let config = format!(
        r#"-hcl=template {{ contents = "keys: {{{{ range ls \"app\" }}}}{{{{ .Key }}}} {{{{ end }}}}" destination = {:?} }}
        watches = [{{ type = "keyprefix" prefix = "app/" args = ["tee", {:?}] }}]"#,
        files[0], files[1]
    );
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[&config]);
    let reader = root.create_token_with_policy("reader", r#"key "app/first" { policy = "read" }"#);
    root.call_ok("PUT kv/app/first 1");
    root.call_ok("PUT kv/app/second 1");
    let both_have = |key: &str| files.iter().all(|file| fs::read_to_string(file).is_ok_and(|text| text.contains(key)));
    eventually("first output of the watch", || files[1].exists());
    assert!(!files[0].exists(), "the template's list is denied");
    root.set_agent_token("default", &reader);
    eventually("key of the new token", || both_have("first"));
    root.set_rules("reader", READ_ALL_RULES);
    eventually("key of the new policy", || both_have("second"));
}
