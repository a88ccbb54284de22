//! Tests for the web UI's summaries of small datacenters.

use agent_core::acl::Resource;
use agent_core::state::catalog::SERF_HEALTH;
use agent_core::state::tables::{Check, Status};
use agent_core::state::test_harness::{StateHarness, health_check, node, registration, service};
use serde_json::{Value, json};

use super::{Overview, ServiceDetail};
use Status::{Critical, Passing, Warning};

/// Registers a node with the given services, each with one check.
fn register_node(trial: &mut StateHarness, name: &str, services: &[(&str, Status, &str)]) {
    trial.register_successfully(registration(node(name), None, vec![health_check(SERF_HEALTH, "", Passing)]));
    for (service_name, status, output) in services {
        let check = Check {
            output: (*output).to_owned(),
            ..health_check(&format!("of {service_name}"), service_name, *status)
        };
        trial.register_successfully(registration(node(name), Some(service(service_name, service_name)), vec![check]));
    }
}

fn overview(trial: &StateHarness) -> Value {
    serde_json::to_value(Overview::build(&trial.state, &trial.history, &|_| true)).expect("it is plain data")
}

/// Extracts the given fields from each row.
fn select_row_fields(list: &Value, members: &[&str]) -> Value {
    let row = |row: &Value| Value::from_iter(members.iter().map(|member| row[*member].clone()));
    list.as_array().expect("a list").iter().map(row).collect()
}

#[test]
fn failures_on_an_unreachable_node_are_grouped_under_one_cause() {
    let mut trial = StateHarness::new();
    register_node(&mut trial, "till-1", &[("printer", Passing, ""), ("till", Passing, "")]);
    register_node(&mut trial, "till-2", &[("till", Passing, "")]);
    trial.now_ms += 5_000;
    trial.register_successfully(registration(node("till-1"), None, vec![health_check(SERF_HEALTH, "", Critical)]));

    let seen = overview(&trial);
    let causes = select_row_fields(&seen["Causes"], &["Nodes", "Service", "Services", "IsAway", "Since"]);
    assert_eq!(causes, json!([[["till-1"], "", ["printer", "till"], true, 1_005_000]]));
    let services = select_row_fields(&seen["Services"], &["Name", "Condition", "Story"]);
    let till = json!([[1_000_000, {"passing": 2}], [1_005_000, {"failing": 1, "passing": 1}]]);
    assert_eq!(services[1], json!(["till", "failing", till]));
    let nodes = select_row_fields(&seen["Nodes"], &["Name", "Condition", "Services"]);
    assert_eq!(nodes, json!([["till-1", "failing", [0, 1]], ["till-2", "passing", [1]]]));
}

#[test]
fn similar_failures_on_many_nodes_are_grouped_under_one_cause() {
    let mut trial = StateHarness::new();
    for number in 1..=7 {
        let output = format!("dial tcp 10.0.0.{number}:9100: connection refused");
        register_node(
            &mut trial,
            &format!("till-{number}"),
            &[("printer", Critical, &output), ("till", Warning, "slow")],
        );
    }
    register_node(&mut trial, "till-8", &[("printer", Critical, "no paper")]);
    let causes = select_row_fields(&overview(&trial)["Causes"], &["Condition", "Service", "NodeCount", "Nodes"]);
    let first = json!(["till-1", "till-2", "till-3"]);
    let expected =
        json!([["failing", "printer", 7, first], ["failing", "printer", 1, ["till-8"]], ["warning", "till", 7, first]]);
    assert_eq!(causes, expected);
}

#[test]
fn maintenance_mode_is_not_shown_as_a_failure_in_the_overview() {
    let mut trial = StateHarness::new();
    register_node(&mut trial, "n1", &[("web", Critical, "stopped")]);
    let sign = health_check("_service_maintenance:web", "web", Critical);
    trial.register_successfully(registration(node("n1"), None, vec![sign]));
    let seen = overview(&trial);
    assert_eq!(seen["CauseCount"], 0);
    assert_eq!(select_row_fields(&seen["Services"], &["Condition"]), json!([["maintenance"]]));
    assert_eq!(select_row_fields(&seen["Nodes"], &["Condition"]), json!([["maintenance"]]));
}

#[test]
fn nodes_and_services_are_hidden_if_the_caller_lacks_read_permission() {
    let mut trial = StateHarness::new();
    register_node(&mut trial, "n1", &[("secret", Critical, "down"), ("web", Passing, "")]);
    register_node(&mut trial, "n2", &[("web", Critical, "")]);
    let sees = |resource: Resource<'_>| !matches!(resource, Resource::Service("secret") | Resource::Node("n2"));
    let seen = serde_json::to_string(&Overview::build(&trial.state, &trial.history, &sees)).expect("it is plain data");
    assert!(!seen.contains("secret") && !seen.contains("n2") && !seen.contains("down"), "{seen}");
    assert!(ServiceDetail::of(&trial.state, &trial.history, "secret", &sees).instances.is_empty());
    assert_eq!(ServiceDetail::of(&trial.state, &trial.history, "web", &sees).instances.len(), 1);
}

#[test]
fn the_service_detail_view_counts_the_instances_available_to_clients() {
    let mut trial = StateHarness::new();
    register_node(&mut trial, "n1", &[("web", Passing, "")]);
    register_node(&mut trial, "n2", &[("web", Passing, "")]);
    trial.now_ms += 1_000;
    let failed = Check { output: "refused".to_owned(), ..health_check("of web", "web", Critical) };
    trial.register_successfully(registration(node("n2"), None, vec![failed]));

    let detail = ServiceDetail::of(&trial.state, &trial.history, "WEB", &|_| true);
    let detail = serde_json::to_value(detail).expect("it is plain data");
    assert_eq!((&detail["Given"], &detail["Condition"]), (&json!(1), &json!("failing")));
    let failing = &detail["Instances"][1];
    let checks = select_row_fields(&failing["Checks"], &["ID", "Condition", "Since", "Output", "IsOfNode"]);
    let expected =
        json!([["serfHealth", "passing", 1_000_000, "", true], ["of web", "failing", 1_001_000, "refused", false]]);
    assert_eq!(checks, expected);
    assert_eq!(failing["Story"], json!([[1_000_000, {"passing": 1}], [1_001_000, {"failing": 1}]]));
}
