//! Catalog checks of type `session`, and catalog checks with an unknown type or field.

use real::agent::Binary;
use serde_json::{Value, json};

use crate::authorization::api::{eventually, json_str_or_empty, start_default_deny_server};

/// Returns two requests that each register `check`: one uses `catalog/register`, and the other uses a transaction.
fn requests_to_register_check(mut check: Value) -> [String; 2] {
    (check["Node"], check["CheckID"]) = (json!("monitor"), json!("alive"));
    [
        format!("PUT catalog/register {}", json!({"Node": "monitor", "Address": "192.0.2.1", "Check": check})),
        format!("PUT txn {}", json!([{"Check": {"Verb": "set", "Check": check}}])),
    ]
}

#[test]
fn a_session_check_passes_only_while_its_session_is_valid() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[r#"-hcl=session_ttl_min = "1s""#]);
    let definition = json!({"SessionName": "beat"});
    let stored = || root.list("health/node/monitor").remove(0);
    let create_session = |ttl: &str| {
        let session = json!({"Name": "beat", "Node": "monitor", "NodeChecks": ["alive"], "TTL": ttl});
        json_str_or_empty(&root.call_ok(&format!("PUT session/create {session}"))["ID"]).to_owned()
    };
    for write in requests_to_register_check(json!({"Type": "session", "Status": "passing", "Definition": definition})) {
        root.call_ok(&write);
        let check = stored();
        assert_eq!(
            [&check["Status"], &check["Type"], &check["Definition"]],
            [&json!("critical"), &json!("session"), &definition]
        );
        let session = create_session("1h");
        assert_eq!(stored()["Status"], "passing");
        root.call_ok(&format!("PUT session/destroy/{session}"));
        assert_eq!(stored()["Status"], "critical");
    }

    let expiring = create_session("1s");
    eventually("expired session", || stored()["Output"] == format!("Session '{expiring}' is invalid"));
    assert_eq!(stored()["Status"], "critical");
}

#[test]
fn a_misconfigured_session_check_cannot_be_registered_as_passing() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    for mut check in [
        json!({"Type": "session"}),
        json!({"Type": "session", "Definition": {"SesionName": "beat"}}),
        json!({"Definition": {"SessionName": "beat"}}),
        json!({"Type": "Session", "Definition": {"SessionName": "beat"}}),
        json!({"Type": "sesion", "Definition": {"SesionName": "beat"}}),
    ] {
        requests_to_register_check(check.clone()).iter().for_each(|write| drop(root.call_ok(write)));
        check["Status"] = json!("passing");
        for write in requests_to_register_check(check) {
            let response = root.call(&write);
            let names_remedy = response.text().contains(r#"Type "session" and Definition.SessionName"#);
            assert!(response.status == 400 && names_remedy, "{write}: {}", response.text());
        }
    }
}

#[test]
fn a_catalog_check_with_an_unknown_type_or_field_is_accepted_with_one_warning() {
    let (mut agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let mut expected = Vec::new();
    for (mut check, named) in [
        (json!({"Type": "kubernetes-readiness", "Definition": {"grpc": "a:1", "Later": ""}}), None),
        (json!({"Type": "custom"}), Some(r#"Type "custom""#)),
        (json!({"Type": "version"}), Some(r#"Type "version""#)),
        (json!({"Definition": {"LeaseName": "beat"}}), Some(r#"field "LeaseName""#)),
    ] {
        for route in 0..2 {
            for status in ["passing", "warning", "passing"] {
                check["Status"] = json!(status);
                root.call_ok(&requests_to_register_check(check.clone())[route]);
                assert_eq!(root.list("health/node/monitor")[0]["Status"], status);
            }
            root.call_ok(r#"PUT catalog/deregister {"Node": "monitor", "CheckID": "alive"}"#);
            expected.extend(named);
        }
    }
    root.call_ok(&requests_to_register_check(json!({"Type": "last"}))[0]);
    assert_eq!(root.list("health/node/monitor")[0]["Type"], "last");
    expected.push(r#"Type "last""#);

    agent.wait_for_line(r#"Type "last""#);
    let warnings: Vec<_> = agent.output_lines().iter().filter(|line| line.contains("Catalog check")).collect();
    let are_named = warnings.iter().zip(&expected).all(|(line, named)| line.contains(named));
    assert!(are_named && warnings.len() == expected.len(), "{warnings:#?}");
}
