//! Client agents in a cluster with default deny: anti-entropy and cached responses.

use std::path::Path;

use real::address::unique_address;
use real::agent::{Agent, Binary};
use serde_json::json;

use super::api::{Api, default_deny_acl_flag, dig, eventually, start_default_deny_server};

/// Starts the client agent `c1`, whose agent token has only its node identity.
fn start_client(directory: &Path, root: &Api, flags: &[&str]) -> Agent {
    let own = root.client_with_new_token(&json!({"NodeIdentities": [{"NodeName": "c1", "Datacenter": "dc1"}]}));
    let acl = default_deny_acl_flag(&format!("tokens {{ agent = {:?} }}", own.secret));
    let mut agent =
        Agent::start_member(directory, "c1", unique_address(), &[root.address], &[&[acl.as_str()], flags].concat());
    agent.wait_for_line("Synced node info");
    agent
}

#[test]
fn the_agent_token_is_used_to_deregister_a_service_whose_token_was_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let (_server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let client = start_client(directory.path(), &root, &[]);
    let web = root.create_token_with_policy("web", r#"service "web" { policy = "write" }"#);
    web.for_agent(&client).call_ok(r#"PUT agent/service/register {"Name": "web"}"#);
    eventually("registration", || root.list("catalog/service/web").len() == 1);
    root.delete_token(&web);
    root.for_agent(&client).call_ok("PUT agent/service/deregister/web");
    eventually("deregistration", || root.list("catalog/service/web").is_empty());

    // Simulate a service whose definition file was deleted while the agent was stopped.
    root.call_ok(
        r#"PUT catalog/register {"Node": "c1", "Address": "x", "SkipNodeUpdate": true, "Service": {"Service": "old"}}"#,
    );
    eventually("removal of the unknown service", || root.list("catalog/service/old").is_empty());

    root.for_agent(&client).call_ok("PUT agent/maintenance?enable=true");
    eventually("node maintenance", || root.call("GET health/node/c1").text().contains("_node_maintenance"));
}

#[test]
fn a_client_agent_obeys_the_acl_down_policy_while_servers_are_down() {
    for (policy, serves_cached) in [("deny", false), ("extend-cache", true)] {
        let directory = tempfile::tempdir().unwrap();
        let (server, root) = start_default_deny_server(Binary::Lictor, &[]);
        let settings = format!(r#"-hcl=acl {{ down_policy = {policy:?} }} performance {{ rpc_hold_timeout = "1s" }}"#);
        let client = start_client(directory.path(), &root, &[&settings]);
        root.for_agent(&client).set_agent_token("dns", &root);
        root.call_ok("PUT kv/a 1");
        let [valid, deleted] = ["valid", "deleted"]
            .map(|name| root.create_token_with_policy(name, r#"key "a" { policy = "read" }"#).for_agent(&client));
        valid.call_ok("GET kv/a?stale");
        deleted.call_ok("GET kv/a?stale");
        assert_ne!(dig(&client, "agent.node.consul"), "");
        root.delete_token(&deleted);
        assert_eq!(deleted.call_for_status("GET catalog/nodes"), 403);

        server.kill();

        assert_ne!(deleted.call_for_status("GET kv/a?stale"), 200, "{policy}");
        assert_eq!(valid.call_for_status("GET kv/a?stale") == 200, serves_cached, "{policy}");
        assert_eq!(!dig(&client, "agent.node.consul").is_empty(), serves_cached, "{policy}");
    }
}
