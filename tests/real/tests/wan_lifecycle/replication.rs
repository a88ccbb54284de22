//! Replication of ACLs and config entries, and its status.

use serde_json::Value;

use super::*;

const ROOT_TOKEN: &str = "7c2d8e10-3b4a-4c6f-8a21-9e5d0f7b1c01";
const APP_TOKEN: &str = "7c2d8e10-3b4a-4c6f-8a21-9e5d0f7b1c02";

/// Starts a server whose default token is the management token.
fn start_with_primary(host: &Host, primary: &str) -> Agent {
    host.start(&[&format!(
        r#"-hcl=primary_datacenter = "{primary}" acl {{ enabled = true default_policy = "deny"
           enable_token_replication = true tokens {{ initial_management = "{ROOT_TOKEN}" default = "{ROOT_TOKEN}" }} }}"#
    )])
}

fn start_federation(hosts: &[Host; 2]) -> [Agent; 2] {
    let [hub, east] = hosts.each_ref().map(|host| start_with_primary(host, "hub"));
    east.run_cli_ok(&["join", "-wan", &hub.invite(&["-wan"])]);
    [hub, east]
}

fn acl_status(agent: &Agent) -> Value {
    serde_json::from_str::<Value>(&get(agent, "operator/replication")).unwrap_or_default()[0].take()
}

#[test]
fn a_former_primary_drops_what_its_successor_has_deleted() {
    let hosts = ["hub", "east"].map(Host::new);
    let [hub, east] = start_federation(&hosts);
    let token: Value =
        serde_json::from_str(&put(&hub, "acl/token", &format!(r#"{{"SecretID": "{APP_TOKEN}"}}"#))).unwrap();
    // A write that names the secondary belongs to the primary too.
    put(&hub, "config?dc=east", r#"{"Kind": "service-defaults", "Name": "web", "Protocol": "tcp"}"#);
    assert!(get(&hub, "config/service-defaults/web").contains("tcp"));
    let own_token = format!("acl/token/self?token={APP_TOKEN}");
    wait_for_text(&east, &own_token, APP_TOKEN);
    wait_for_text(&east, "config/service-defaults/web", "tcp");
    drop((hub, east));

    let east = start_with_primary(&hosts[1], "east");
    east.run_cli_ok(&["acl", "token", "delete", "-id", token["AccessorID"].as_str().unwrap()]);
    put(&east, "config", r#"{"Kind": "service-defaults", "Name": "web", "Protocol": "http"}"#);
    let hub = start_with_primary(&hosts[0], "east");

    wait_for_text(&hub, &own_token, "ACL not found");
    wait_for_text(&hub, "config/service-defaults/web", "http");
}

#[test]
fn a_name_conflict_is_an_error_until_the_local_policy_is_renamed() {
    let hosts = ["hub", "east"].map(Host::new);
    let own: Value =
        serde_json::from_str(&put(&start_with_primary(&hosts[1], "east"), "acl/policy", r#"{"Name": "app"}"#)).unwrap();
    let [hub, east] = start_federation(&hosts);

    put(&hub, "acl/policy", r#"{"Name": "app", "Description": "from the primary"}"#);
    wait_for_text(&east, "operator/replication", "cannot replicate policy app");
    put(&east, &format!("acl/policy/{}", own["ID"].as_str().unwrap()), r#"{"Name": "own"}"#);

    wait_for_text(&east, "acl/policy/name/app", "from the primary");
    poll_until(AGENT_TIMEOUT, "a clean status", || (acl_status(&east)["Error"] == "").then_some(()));
}

#[test]
fn the_lag_of_a_replica_survives_a_restart() {
    let hosts = ["hub", "east"].map(Host::new);
    let [hub, mut east] = start_federation(&hosts);
    poll_until(AGENT_TIMEOUT, "a current replica", || (acl_status(&east)["BehindMs"] == 0).then_some(()));
    stop(hub);
    east.wait_for_line("stored the start of a replication outage: task=\"hub /v1/internal/acl");
    let lag = |agent: &Agent| acl_status(agent)["BehindMs"].as_u64().filter(|lag| *lag > 0);
    let before = lag(&east).unwrap();
    east.kill();

    let east = start_with_primary(&hosts[1], "hub");

    assert!(poll_until(AGENT_TIMEOUT, "the status", || lag(&east)) >= before);
}

#[test]
fn a_replica_whose_source_has_gone_silent_is_not_shown_as_current() {
    let hosts = ["hub", "east"].map(Host::new);
    let [hub, east] = start_federation(&hosts);
    let is_failing = || east.run_cli(&["doctor"]).1.contains("Replication of acl from hub is failing");
    poll_until(AGENT_TIMEOUT, "a current replica", || (acl_status(&east)["BehindMs"] == 0).then_some(()));

    hub.signal(Signal::STOP);
    // The blocking query and the keepalives would take minutes to notice.
    poll_until(AGENT_TIMEOUT, "a lag", || acl_status(&east)["BehindMs"].as_u64().filter(|lag| *lag > 0));
    assert!(is_failing());

    hub.signal(Signal::CONT);
    poll_until(AGENT_TIMEOUT, "the end of the problem", || (!is_failing()).then_some(()));
}

#[test]
fn a_local_token_is_anonymous_in_another_datacenter() {
    let hosts = ["hub", "east"].map(Host::new);
    let [hub, east] = start_federation(&hosts);
    put(&east, "acl/token", &format!(r#"{{"SecretID": "{APP_TOKEN}", "Local": true}}"#));

    assert_eq!(get(&east, &format!("catalog/nodes?dc=hub&token={APP_TOKEN}")).trim(), "[]");
    assert_eq!(get(&hub, &format!("catalog/nodes?token={APP_TOKEN}")), "ACL not found");
}

#[test]
fn a_secondary_has_its_own_exports() {
    let hosts = ["hub", "east"].map(Host::new);
    let [hub, east] = start_federation(&hosts);
    let export = |name: &str| {
        format!(
            r#"{{"Kind": "exported-services", "Services": [{{"Name": "{name}", "Consumers": [{{"Peer": "p"}}]}}]}}"#
        )
    };
    put(&hub, "config", &export("of-hub"));
    put(&hub, "config", r#"{"Kind": "service-defaults", "Name": "web"}"#);
    wait_for_text(&east, "config/service-defaults", "web");
    assert_eq!(get(&east, "config/exported-services").trim(), "[]");

    put(&east, "config", &export("of-east"));

    assert!(get(&hub, "config/exported-services").contains("of-hub"));
    assert!(get(&east, "config/exported-services").contains("of-east"));
}
