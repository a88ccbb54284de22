//! ACLs across datacenters: token resolution at the primary, DNS tokens and key replication.

use real::address::unique_address;
use real::agent::{Agent, Binary};
use real::tools::installed_tool_command;
use serde_json::json;

use super::api::{Api, ROOT_TOKEN, default_deny_acl_flag, dig, eventually, start_default_deny_server};

const READ_KEYS_RULES: &str = r#"key_prefix "" { policy = "read" }"#;

/// Starts the server `s2` of `dc2`, connected to the primary. The server does not replicate tokens, and caches tokens
/// for 1 ms.
fn start_secondary(primary: &Agent, flags: &[&str]) -> Agent {
    let (invited, output) = primary.run_cli(&["invite", "-wan", &format!("-token={ROOT_TOKEN}")]);
    assert!(invited, "{output}");
    let invitation = output.lines().next().expect("the invitation");
    let acl = default_deny_acl_flag(r#"token_ttl = "1ms""#);
    let base = [
        "-dev",
        "-node=s2",
        "-datacenter=dc2",
        r#"-hcl=primary_datacenter = "dc1""#,
        &acl,
        "-retry-join-wan",
        invitation,
    ];
    let mut agent = Agent::start(Binary::Lictor, &[&base, flags].concat());
    agent.wait_for_leadership();
    assert_eq!(Api::of(&agent, "").call_for_status("PUT acl/bootstrap"), 403);
    eventually("WAN connection", || Api::of(primary, ROOT_TOKEN).call_for_status("PUT kv/a?dc=dc2 1") == 200);
    agent
}

#[test]
fn a_secondary_resolves_tokens_at_the_primary() {
    let (primary, root) = start_default_deny_server(Binary::Lictor, &[]);
    let dc2 = start_secondary(&primary, &[]);
    let reader = root.for_agent(&dc2).create_token_with_policy("reader", READ_KEYS_RULES);
    root.call_ok("GET acl/policy/name/reader");
    assert_eq!(
        ["GET kv/a", "PUT kv/a", "GET acl/token/self"].map(|line| reader.call_for_status(line)),
        [200, 403, 200]
    );
    assert_eq!(Api::of(&dc2, "").call_for_status("GET kv/a"), 403);

    let local = root.client_with_new_token(&json!({"Local": true, "Policies": [{"Name": "reader"}]}));
    assert_eq!(local.for_agent(&dc2).call_for_status("GET kv/a"), 403);
    assert_eq!(root.for_agent(&dc2).call_for_status(r#"PUT acl/token {"Local": true}"#), 400);
    for (datacenter, expected) in [("dc1", 403), ("dc2", 200)] {
        root.call_ok(&format!(
            "PUT acl/policy {}",
            json!({"Name": datacenter, "Rules": READ_KEYS_RULES, "Datacenters": [datacenter]})
        ));
        assert_eq!(
            root.client_with_new_token(&json!({"Policies": [{"Name": datacenter}]}))
                .for_agent(&dc2)
                .call_for_status("GET kv/a"),
            expected
        );
    }

    let index = || reader.call("GET kv/?recurse").header("x-consul-index").unwrap().parse::<u64>().unwrap();
    let before = index();
    root.set_rules("reader", "");
    eventually("new index for watchers", || index() > before);
    root.delete_token(&reader);
    eventually("rejection", || reader.call("GET kv/a").text() == "ACL not found");
}

#[test]
fn a_secondary_applies_the_down_policy_while_the_primary_is_down() {
    const SECONDARY_TOKEN: &str = "b5b5ee15-5c7b-4b0f-9f6a-3d7e4f6f1a02";
    for (policy, expected) in [("extend-cache", [200, 403, 200]), ("deny", [403, 403, 200])] {
        let (primary, root) = start_default_deny_server(Binary::Lictor, &[]);
        let dc2 = start_secondary(
            &primary,
            &[&format!("-hcl=acl {{ down_policy = {policy:?} tokens {{ master = {SECONDARY_TOKEN:?} }} }}")],
        );
        let [cached, unused] =
            ["cached", "unused"].map(|name| root.create_token_with_policy(name, READ_KEYS_RULES).for_agent(&dc2));
        cached.call_ok("GET kv/a");
        let own = Api::of(&dc2, SECONDARY_TOKEN).create_token_with_policy("own", READ_KEYS_RULES);
        primary.kill();
        assert_eq!([cached, unused, own].map(|token| token.call_for_status("GET kv/a")), expected, "{policy}");
    }
}

#[test]
fn dns_uses_the_default_token_in_every_datacenter() {
    let (primary, root) = start_default_deny_server(Binary::Lictor, &[]);
    let dc2 = start_secondary(&primary, &[]);
    let directory = tempfile::tempdir().unwrap();
    let mut client = Agent::start_member(
        directory.path(),
        "c2",
        unique_address(),
        &[dc2.address],
        &["-datacenter=dc2", &default_deny_acl_flag("")],
    );
    client.wait_for_line("Adding server");
    for agent in [&primary, &dc2, &client] {
        let answers = || ["agent.node.dc1.consul", "s2.node.dc2.consul"].map(|name| dig(agent, name));
        assert_eq!(answers(), ["", ""]);
        let token = root.client_with_new_token(&json!({"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}));
        root.for_agent(agent).set_agent_token("default", &token);
        assert_eq!(answers(), [primary.address.to_string(), dc2.address.to_string()]);
    }
}

#[test]
fn more_keys_are_replicated_when_the_replication_token_gains_read_permission() {
    let (primary, root) = start_default_deny_server(Binary::Lictor, &[]);
    let narrow = r#"key "app/1" { policy = "read" }"#;
    let replicator = root.create_token_with_policy("replicator", narrow);
    (1..=3).for_each(|number| drop(root.call_ok(&format!("PUT kv/app/{number}"))));
    let config = format!(
        r#"-hcl=replicate {{ datacenter = "dc1" source = "app/" }} acl {{ tokens {{ replication = {:?} }} }}"#,
        replicator.secret
    );
    let dc2 = start_secondary(&primary, &[&config]);
    let there = root.for_agent(&dc2);
    let has = |keys: usize, is_filtered: bool| {
        let status = there.list("operator/replication").pop().unwrap();
        there.list("kv/app/?keys").len() == keys && status["FilteredByACLs"] == is_filtered
    };
    eventually("first key", || has(1, true));
    root.set_rules("replicator", &format!(r#"{narrow} key "app/2" {{ policy = "read" }}"#));
    eventually("key of the new policy", || has(2, true));
    there.set_agent_token("replication", &root);
    eventually("key of the new token", || has(3, false));
}

#[test]
fn dns_fails_while_its_token_cannot_be_resolved() {
    let flags =
        ["-dev", "-node=s2", "-datacenter=dc2", r#"-hcl=primary_datacenter = "dc1""#, &default_deny_acl_flag("")];
    let mut agent = Agent::start(Binary::Lictor, &flags);
    agent.wait_for_leadership();
    let arguments = [&format!("@{}", agent.address), "-p", "8600", "s2.node.consul"];
    let output = real::tools::expect_success(installed_tool_command("dig").args(arguments).output().unwrap());
    assert!(output.contains("SERVFAIL"), "{output}");
}

#[test]
fn intentions_are_replicated_without_token_replication() {
    const DC2_MANAGEMENT_TOKEN: &str = "b5b5ee15-5c7b-4b0f-9f6a-3d7e4f6f1a02";
    let exact = |service: &str| format!("connect/intentions/exact?source=web&destination={service}");
    let deny = |api: &Api, service| api.call_for_status(&format!(r#"PUT {} {{"Action": "deny"}}"#, exact(service)));
    let has = |api: &Api, service| api.call_for_status(&format!("GET {}", exact(service))) == 200;
    let (primary, root) = start_default_deny_server(Binary::Lictor, &[]);
    let dc2 = start_secondary(&primary, &[&format!("-hcl=acl {{ tokens {{ master = {DC2_MANAGEMENT_TOKEN:?} }} }}")]);
    let there = root.for_agent(&dc2);
    let own = Api::of(&dc2, DC2_MANAGEMENT_TOKEN);

    assert_eq!([deny(&root, "db"), deny(&there, "early")], [200, 200]);
    assert!(has(&there, "early") && !has(&root, "early"), "without a replication token, a new intention is local");

    let rules = r#"operator = "read" service_prefix "" { policy = "read" }"#;
    there.set_agent_token("replication", &root.create_token_with_policy("replicator", rules));
    eventually("intention of the primary", || has(&there, "db"));

    assert_eq!([deny(&there, "shared"), deny(&own, "local"), deny(&own, "db")], [200, 200, 403]);
    assert_eq!([has(&root, "shared"), has(&root, "local")], [true, false]);
    eventually("forwarded intention", || has(&there, "shared"));
    assert!(has(&there, "early") && has(&there, "local"));
}
