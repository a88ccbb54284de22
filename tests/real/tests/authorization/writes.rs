//! A write requires permission for everything that it changes. The request's token is checked before the request body
//! is read.

use real::agent::Binary;
use real::http::Connection;
use serde_json::json;

use super::api::{Api, start_default_deny_server};

const WRITE_WEB_RULES: &str = r#"service "web" { policy = "write" }"#;
const NODE_ID: &str = "11111111-2222-3333-4444-555555555555";

/// Registers node `n1` with the services `db` and `web`, a node check, and a check for each service.
fn register_node_with_services(root: &Api) {
    for name in ["db", "web"] {
        let checks = json!([{"Name": "disk"}, {"Name": format!("{name}-alive"), "ServiceID": name}]);
        let body =
            json!({"Node": "n1", "ID": NODE_ID, "Address": "10.0.0.1", "Service": {"Service": name}, "Checks": checks});
        root.call_ok(&format!("PUT catalog/register {body}"));
    }
}

#[test]
fn creating_or_renaming_a_node_requires_permission_for_every_affected_node_name() {
    let (agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    register_node_with_services(&root);
    let anonymous = Api::of(&agent, "");
    let n2 = root.create_token_with_policy("n2", r#"node "n2" { policy = "write" }"#);
    let register = |node: &str, id: &str| {
        format!(
            "PUT catalog/register {}",
            json!({"Node": node, "ID": id, "Address": "10.0.0.1", "SkipNodeUpdate": true})
        )
    };
    for (node, id) in [("n2", ""), ("n2", NODE_ID), ("n1", NODE_ID), (NODE_ID, NODE_ID)] {
        assert_eq!(anonymous.call_for_status(&register(node, id)), 403, "{node} {id}");
    }
    assert_eq!(n2.call_for_status(&register("n2", NODE_ID)), 403);
    let rename = json!([{"Node": {"Verb": "set", "Node": {"Node": "n2", "ID": NODE_ID, "Address": "10.0.0.2"}}}]);
    assert_eq!(n2.call_for_status(&format!("PUT txn {rename}")), 409);
    assert_eq!(root.list("catalog/service/db").len(), 1);
    n2.call_ok(&register("n2", ""));
}

#[test]
fn a_catalog_write_cannot_replace_a_check_or_service_without_permission_on_it() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    register_node_with_services(&root);
    let web = root.create_token_with_policy("web", WRITE_WEB_RULES);
    let proxy =
        json!({"Service": "web", "Port": 1, "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "db"}});
    for (field, record) in [
        ("Service", json!({"ID": "db", "Service": "web"})),
        ("Service", proxy),
        ("Check", json!({"Node": "n1", "Name": "db-alive", "ServiceID": "web"})),
        ("Check", json!({"Node": "n1", "CheckID": "disk", "Name": "x", "ServiceID": "web"})),
        ("Check", json!({"Node": "n1", "CheckID": "web-alive", "Name": "x"})),
        ("Check", json!({"Node": "n1", "CheckID": "serfHealth", "Name": "x", "ServiceID": "web"})),
    ] {
        let body = json!({"Node": "n1", "Address": "10.0.0.1", "SkipNodeUpdate": true, field: record});
        assert_eq!(web.call_for_status(&format!("PUT catalog/register {body}")), 403, "{record}");
        for verb in ["set", "delete"] {
            let mut op = json!({"Verb": verb, field: record});
            if field == "Service" {
                op["Node"] = "n1".into();
            }
            let response = web.call(&format!("PUT txn {}", json!([{field: op}]))).text();
            assert!(response.contains("Permission denied"), "{op}: {response}");
        }
    }
    let service = json!({"Service": {"Verb": "set", "Node": "n1", "Service": {"ID": "new", "Service": "web"}}});
    let check = json!({"Check": {"Verb": "set", "Check": {"Node": "n1", "CheckID": "new", "ServiceID": "new"}}});
    web.call_ok(&format!("PUT txn [{service}, {check}]"));
}

#[test]
fn an_agent_registration_cannot_replace_a_check_or_service_without_permission_on_it() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    root.call_ok(r#"PUT agent/service/register {"Name": "db", "Check": {"CheckID": "db-alive", "TTL": "1h"}}"#);
    let web = root.create_token_with_policy("web", WRITE_WEB_RULES);
    web.call_ok(r#"PUT agent/service/register {"Name": "web"}"#);
    let before = (root.list("agent/services"), root.list("agent/checks"));
    for service in [
        json!({"ID": "db", "Name": "web"}),
        json!({"ID": "consul", "Name": "web"}),
        json!({"Name": "web", "Check": {"CheckID": "db-alive", "TTL": "1h"}}),
        json!({"Name": "web", "Check": {"AliasService": "db"}}),
        json!({"Name": "web", "Check": {"AliasNode": "n1"}}),
        json!({"Name": "web", "Port": 1, "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "db"}}),
        json!({"Name": "web", "Port": 1, "Connect": {"SidecarService": {}}}),
    ] {
        assert_eq!(web.call_for_status(&format!("PUT agent/service/register {service}")), 403, "{service}");
    }
    for id in ["db-alive", "serfHealth", "_node_maintenance", "_service_maintenance:db"] {
        let check = json!({"ID": id, "Name": "x", "ServiceID": "web", "TTL": "1h"});
        assert_eq!(web.call_for_status(&format!("PUT agent/check/register {check}")), 403, "{id}");
    }
    assert_eq!((root.list("agent/services"), root.list("agent/checks")), before);
}

#[test]
fn a_deny_rule_cannot_be_bypassed_by_changing_the_letter_case_of_a_name() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let rules = r#"service_prefix "" { policy = "write" intentions = "write" } service "db" { policy = "deny" }"#;
    let caller = root.create_token_with_policy("not-db", rules);
    for request in [
        r#"PUT agent/service/register {"Name": "NAME"}"#,
        "GET agent/connect/ca/leaf/NAME",
        r#"POST connect/intentions {"SourceName": "x", "DestinationName": "NAME", "Action": "allow"}"#,
    ] {
        assert_eq!(
            ["DB", "Web"].map(|name| caller.call_for_status(&request.replace("NAME", name))),
            [403, 200],
            "{request}"
        );
    }
}

/// Sends only the HTTP request head of an upload. The agent responds with `100 Continue` when it starts to read the
/// body.
fn send_upload_head(api: &Api, path: &str, bytes: usize) -> (u16, Connection) {
    let mut connection = Connection::open(api.address).expect("the agent listens");
    let headers =
        format!("Host: localhost\r\nX-Consul-Token: {}\r\nExpect: 100-continue\r\nContent-Length: {bytes}", api.secret);
    connection.send(format!("PUT /v1/{path} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).expect("the agent reads");
    (connection.read_response_head().expect("the agent responds").status, connection)
}

#[test]
fn a_large_body_is_read_only_after_its_token_is_checked() {
    let (agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let anonymous = Api::of(&agent, "");
    for (path, bytes) in [("snapshot", 60 << 20), ("kv/a", 500 << 10), ("acl/policy", 1 << 20)] {
        assert_eq!([&anonymous, &root].map(|api| send_upload_head(api, path, bytes).0), [403, 100], "{path}");
    }
    assert_eq!(
        send_upload_head(&anonymous, "snapshot?dc=other", 60 << 20).0,
        500,
        "that datacenter must authorize it first"
    );

    // The agent must read the body of a catalog registration before it can authorize the request. It therefore limits
    // the total memory that all anonymous uploads may use.
    let uploads: Vec<_> = (0..9).map(|_| send_upload_head(&anonymous, "catalog/register", 1 << 20)).collect();
    assert_eq!((uploads[7].0, uploads[8].0), (100, 429));
    assert_eq!(send_upload_head(&root, "catalog/register", 1 << 20).0, 100);
}
