//! The catalog stays in sync with a client agent when the agent's files and tokens change.

use std::path::Path;
use std::time::Duration;

use real::address::unique_address;
use real::agent::{Agent, Binary, write_config_file};
use real::pool::poll_until;
use serde_json::json;

use crate::authorization::api::{Api, ROOT_TOKEN, default_deny_acl_flag, eventually, start_default_deny_server};

/// The time limit for a sync. It is shorter than the interval of the periodic full sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

fn web_service_hcl_flag() -> String {
    format!(r#"-hcl=service {{ name = "web" token = "{ROOT_TOKEN}" }}"#)
}

fn wait_for_web_instances(root: &Api, count: usize) {
    poll_until(SYNC_TIMEOUT, "synced catalog", || (root.list("catalog/service/web").len() == count).then_some(()));
}

fn agent_token_setting(root: &Api) -> String {
    let token = root.client_with_new_token(&json!({"NodeIdentities": [{"NodeName": "c1", "Datacenter": "dc1"}]}));
    format!(r#"tokens {{ agent = "{}" }}"#, token.secret)
}

#[test]
fn a_service_is_deregistered_if_its_file_was_removed_while_the_agent_was_down() {
    let directory = tempfile::tempdir().unwrap();
    let address = unique_address();
    let (_server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let acl = default_deny_acl_flag(&agent_token_setting(&root));
    let client =
        Agent::start_member(directory.path(), "c1", address, &[root.address], &[&acl, &web_service_hcl_flag()]);
    wait_for_web_instances(&root, 1);
    client.kill();

    let mut client = Agent::start_member(directory.path(), "c1", address, &[root.address], &[&acl]);

    wait_for_web_instances(&root, 0);
    client.wait_for_line("Deregistered service");
    let rewrote_node = client.output_lines().iter().any(|line| line.contains("Synced node info"));
    assert!(!rewrote_node, "the first comparison did not see the node, so it was made without the token");
}

#[test]
fn a_reloaded_agent_token_takes_effect_immediately() {
    let directory = tempfile::tempdir().unwrap();
    let (_server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let file = format!("-config-file={}", write_config_file(directory.path(), "token.hcl", "acl {}"));
    let flags = [&default_deny_acl_flag("")[..], &file];
    let mut client = Agent::start_member(directory.path(), "c1", unique_address(), &[root.address], &flags);
    client.wait_for_line("Node info update blocked by ACLs");
    poll_until(SYNC_TIMEOUT, "registered node", || (root.list("health/node/c1").len() == 1).then_some(()));
    let stray = json!({"Node": "c1", "SkipNodeUpdate": true, "Service": {"Service": "web"}});
    root.call_ok(&format!("PUT catalog/register {stray}"));

    write_config_file(directory.path(), "token.hcl", &format!("acl {{ {} }}", agent_token_setting(&root)));
    root.for_agent(&client).call_ok("PUT agent/reload");

    wait_for_web_instances(&root, 0);
}

const WEB_RULES: &str = r#"service "web" { policy = "write" }"#;

/// Starts the client agent `c1`. Its agent token has only `node:write`, so the token cannot read the agent's services.
fn start_client_with_node_only_token(directory: &Path, root: &Api) -> Agent {
    let token = root.create_token_with_policy("agent", r#"node "c1" { policy = "write" }"#);
    let acl = default_deny_acl_flag(&format!(r#"tokens {{ agent = "{}" }}"#, token.secret));
    let mut client = Agent::start_member(directory, "c1", unique_address(), &[root.address], &[&acl]);
    client.wait_for_line("Synced node info");
    client
}

fn register_web(client: &Agent, token: &Api) {
    let service = json!({"Name": "web", "Check": {"CheckID": "beat", "TTL": "1h", "Status": "passing"}});
    token.for_agent(client).call_ok(&format!("PUT agent/service/register {service}"));
}

fn wait_for_status(root: &Api, check: &str, status: &str) {
    poll_until(SYNC_TIMEOUT, &format!("{status} check"), || {
        root.list(&format!("health/state/{status}")).iter().any(|listed| listed["CheckID"] == check).then_some(())
    });
}

#[test]
fn a_failing_service_is_absent_from_the_catalog_while_acls_deny_its_check_updates() {
    let directory = tempfile::tempdir().unwrap();
    let (_server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let client = start_client_with_node_only_token(directory.path(), &root);
    let web = root.create_token_with_policy("web", WEB_RULES);
    let operator = root.for_agent(&client);
    register_web(&client, &web);
    wait_for_status(&root, "beat", "passing");

    root.set_rules("web", r#"service "web" { policy = "read" }"#);
    operator.call_ok("PUT agent/check/fail/beat");
    wait_for_web_instances(&root, 0);
    root.set_rules("web", WEB_RULES);
    operator.call_ok("PUT agent/check/pass/beat");
    wait_for_status(&root, "beat", "passing");

    root.delete_token(&web);
    operator.call_ok("PUT agent/check/fail/beat");
    wait_for_web_instances(&root, 0);
    register_web(&client, &root);
    wait_for_web_instances(&root, 1);
    assert_eq!(root.list("health/checks/web")[0]["Status"], "critical");
}

#[test]
fn a_service_stops_passing_when_acls_deny_its_warning() {
    let directory = tempfile::tempdir().unwrap();
    let (_server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let client = start_client_with_node_only_token(directory.path(), &root);
    let web = root.create_token_with_policy("web", WEB_RULES);
    register_web(&client, &web);
    wait_for_status(&root, "beat", "passing");

    root.delete_token(&web);
    root.for_agent(&client).call_ok("PUT agent/check/warn/beat");

    poll_until(SYNC_TIMEOUT, "no passing instance", || {
        root.list("health/service/web?passing").is_empty().then_some(())
    });
}

#[test]
fn gateways_and_sidecars_stop_passing_while_their_token_is_deleted() {
    let agent_token = format!(r#"-hcl=acl {{ tokens {{ agent = "{ROOT_TOKEN}" }} }}"#);
    let flags = ["-hcl=connect { gateways = true sidecars = true }", &agent_token];
    let (_server, root) = start_default_deny_server(Binary::Lictor, &flags);
    let passing = || root.list("health/service/gw?passing").len();
    let proxy = json!({"DestinationServiceName": "web", "LocalServicePort": 9000});
    for (place, kind) in ["ingress-gateway", "terminating-gateway", "connect-proxy"].into_iter().enumerate() {
        let mut service = json!({"Kind": kind, "Name": "gw", "Address": root.address, "Port": 8080 + place});
        if kind == "connect-proxy" {
            service["Proxy"] = proxy.clone();
        }
        let register = format!("PUT agent/service/register {service}");
        let token = root.create_token_with_policy(kind, r#"service_prefix "" { policy = "write" }"#);
        token.call_ok(&register);
        eventually("a passing instance", || passing() == 1);

        root.delete_token(&token);

        poll_until(SYNC_TIMEOUT, &format!("no passing {kind}"), || (passing() == 0).then_some(()));
        root.call_ok(&register);
        poll_until(SYNC_TIMEOUT, &format!("the {kind} with a new token"), || (passing() == 1).then_some(()));
    }
}

#[test]
fn a_node_check_is_still_synced_after_its_token_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let (_server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let client = start_client_with_node_only_token(directory.path(), &root);
    let token = root.client_with_new_token(&json!({"Policies": [{"Name": "agent"}]}));
    token.for_agent(&client).call_ok(r#"PUT agent/check/register {"Name": "disk", "TTL": "1h", "Status": "passing"}"#);
    wait_for_status(&root, "disk", "passing");
    root.delete_token(&token);
    for (update, status) in [("fail", "critical"), ("pass", "passing")] {
        root.for_agent(&client).call_ok(&format!("PUT agent/check/{update}/disk"));
        wait_for_status(&root, "disk", status);
    }
}

/// Waits until the doctor's findings about ACLs contain `text`, and returns them. If `text` is empty, waits until there
/// are no such findings.
fn wait_for_acl_findings(api: &Api, text: &str) -> String {
    poll_until(SYNC_TIMEOUT, &format!("the finding {text:?}"), || {
        let report = api.call_ok("GET agent/doctor");
        let problems = report["Problems"].as_array()?.iter().filter(|problem| problem["Check"] == "acl");
        let found: String = problems.map(|problem| format!("{} {}", problem["Message"], problem["Remedy"])).collect();
        let found = found.replace('\\', "");
        (found.contains(text) && found.is_empty() == text.is_empty()).then_some(found)
    })
}

#[test]
fn doctor_reports_catalog_updates_that_are_denied_by_acls() {
    let directory = tempfile::tempdir().unwrap();
    let (_server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let client = start_client_with_node_only_token(directory.path(), &root);
    let web = root.create_token_with_policy("web", WEB_RULES);
    let operator = root.for_agent(&client);
    register_web(&client, &web);
    wait_for_status(&root, "beat", "passing");

    root.set_rules("web", r#"service "web" { policy = "read" }"#);
    operator.call_ok("PUT agent/check/fail/beat");
    let found = wait_for_acl_findings(&operator, r#"keeps service "web" out of the catalog"#);
    assert!(found.contains("Missing service:write on web") && found.contains("with a valid token"), "{found}");
    assert!(!found.contains(&web.secret), "{found}");
    let limited = root.create_token_with_policy("limited", r#"agent "c1" { policy = "read" }"#).for_agent(&client);
    let found = wait_for_acl_findings(&limited, "name hidden by ACLs");
    assert!(!found.contains("web") && !found.contains("beat"), "{found}");

    register_web(&client, &root);
    wait_for_acl_findings(&operator, "");

    operator.set_agent_token("agent", &web);
    assert!(wait_for_acl_findings(&operator, "the update of this node").contains("acl.tokens.agent"));
}

#[test]
fn a_service_that_was_registered_without_a_token_follows_the_default_token() {
    let (server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let [first, second] =
        ["first", "second"].map(|name| root.create_token_with_policy(name, r#"service "web" { policy = "write" }"#));
    let application = Api::of(&server, "");
    root.set_agent_token("default", &first);
    application.call_ok(r#"PUT agent/service/register {"Name": "web", "Check": {"TTL": "1h"}}"#);
    eventually("registration", || root.list("health/service/web").len() == 1);

    root.set_agent_token("default", &second);
    root.delete_token(&first);
    application.call_ok("PUT agent/check/pass/service:web");

    eventually("passing service", || root.list("health/service/web?passing").len() == 1);
}

#[test]
fn a_service_stays_in_the_catalog_after_a_restart_has_lost_the_default_token() {
    let (server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let web = root.create_token_with_policy("web", r#"service "web" { policy = "write" }"#);
    let directory = tempfile::tempdir().unwrap();
    let address = unique_address();
    let acl = default_deny_acl_flag(&format!("tokens {{ agent = {ROOT_TOKEN:?} }}"));
    let start = || {
        let mut agent = Agent::start_member(directory.path(), "c1", address, &[server.address], &[&acl]);
        agent.wait_for_line("Adding server");
        agent
    };
    let has_status = |status: &str| root.list("health/checks/web").iter().any(|check| check["Status"] == status);
    let client = start();
    root.for_agent(&client).set_agent_token("default", &web);
    Api::of(&client, "").call_ok(r#"PUT agent/service/register {"Name": "web", "Check": {"TTL": "1h"}}"#);
    Api::of(&client, "").call_ok("PUT agent/check/pass/service:web");
    eventually("passing service", || has_status("passing"));
    drop(client);

    let client = start();

    for (update, status) in [("fail", "critical"), ("pass", "passing")] {
        root.for_agent(&client).call_ok(&format!("PUT agent/check/{update}/service:web"));
        eventually(status, || has_status(status));
    }
}
