//! Repeats and resumes an import after the data has changed.

use real::agent::Binary;
use serde_json::{Value, json};

use crate::authorization::api::{Api, start_default_deny_server};
use crate::backup::named_hosts::Lab;

const SMALL_VALUES: &str = "limits { kv_max_value_size = 1000 }";

/// Saves `consul.snap` and `later.snap`, and `pruned.snap` after some deletions. Returns the secret of a deleted token.
fn save_snapshots(lab: &Lab) -> String {
    let (_consul, old) = start_default_deny_server(Binary::Consul, &[]);
    for entry in ["changed old", "deleted old", &format!("large {}", "x".repeat(5_000))] {
        old.call_ok(&format!("PUT kv/{entry}"));
    }
    let token = old.create_token_with_policy("leaver", r#"key_prefix "" { policy = "write" }"#);
    old.call_ok(&format!("PUT catalog/register {}", external_node("192.0.2.1")));
    lab.run(&old, "snapshot save consul.snap");
    old.call_ok("PUT kv/later v");
    lab.run(&old, "snapshot save later.snap");
    change_data(&old, &token);
    old.call_ok(r#"PUT catalog/deregister {"Node": "ext", "ServiceID": "db"}"#);
    lab.run(&old, "snapshot save pruned.snap");
    token.secret
}

fn external_node(address: &str) -> Value {
    json!({"Node": "ext", "Address": address, "Service": {"Service": "db", "Address": address}})
}

fn change_data(api: &Api, token: &Api) {
    api.call_ok("PUT kv/changed new");
    api.call_ok("DELETE kv/deleted");
    api.delete_token(token);
}

fn observe(api: &Api, token: &Api) -> Value {
    json!([
        api.call("GET kv/changed?raw").text(),
        api.call_for_status("GET kv/deleted"),
        token.call_for_status("GET kv/changed")
    ])
}

#[test]
fn only_a_forced_import_undoes_later_changes() {
    let lab = Lab::new();
    let secret = save_snapshots(&lab);
    let (lictor, api) = start_default_deny_server(Binary::Lictor, &[]);
    let token = Api::of(&lictor, &secret);
    lab.run(&api, "import-consul consul.snap");
    change_data(&api, &token);

    assert!(lab.run(&api, "import-consul consul.snap").contains("Nothing was written"));
    assert!(lab.try_run(&api, "import-consul later.snap").unwrap_err().contains("-force"));
    assert_eq!(observe(&api, &token), json!(["new", 404, 403]));

    lab.run(&api, "import-consul -force consul.snap");
    assert_eq!(observe(&api, &token), json!(["old", 200, 200]));
    // Nothing has changed since, so a newer snapshot is harmless.
    lab.run(&api, "import-consul later.snap");
    api.call_ok("GET kv/later");
}

#[test]
fn a_dry_run_predicts_a_rejection_and_the_retry_revives_nothing() {
    let lab = Lab::new();
    let secret = save_snapshots(&lab);
    let (lictor, api) = start_default_deny_server(Binary::Lictor, &[&format!("-hcl={SMALL_VALUES}")]);
    std::fs::write(lab.path("server.hcl"), SMALL_VALUES).unwrap();

    for flags in ["-dry-run -config-dir=server.hcl ", "", ""] {
        let error = lab.try_run(&api, &format!("import-consul {flags}consul.snap")).unwrap_err();
        assert!(error.contains(r#"Rejected key "large""#) && error.contains(" 1 record(s)"), "{error}");
    }
    let token = Api::of(&lictor, &secret);
    change_data(&api, &token);

    assert!(lab.try_run(&api, "import-consul consul.snap").unwrap_err().contains("-force"));
    assert_eq!(observe(&api, &token), json!(["new", 404, 403]));
}

#[test]
fn a_second_snapshot_must_not_be_older_or_lack_imported_records() {
    let lab = Lab::new();
    let (_, (_lictor, api)) = (save_snapshots(&lab), start_default_deny_server(Binary::Lictor, &[]));
    lab.run(&api, "import-consul later.snap");

    assert!(lab.try_run(&api, "import-consul consul.snap").unwrap_err().contains("A newer snapshot"));
    for _ in 0..2 {
        let error = lab.try_run(&api, "import-consul pruned.snap").unwrap_err();
        let expected = ["lacks 3 record(s)", "token [", r#"key "deleted""#, r#"service "db" on node "ext""#];
        assert!(expected.iter().all(|text| error.contains(text)), "{error}");
    }
    assert_eq!(api.call("GET kv/changed?raw").text(), "old");
}

#[test]
fn a_resumed_import_keeps_a_newer_registration() {
    let lab = Lab::new();
    let (_, (_lictor, api)) = (save_snapshots(&lab), start_default_deny_server(Binary::Lictor, &[]));
    let without_nodes = api.create_token_with_policy("importer", r#"acl = "write" operator = "write""#);
    assert!(lab.try_run(&without_nodes, "import-consul consul.snap").unwrap_err().contains("registration"));
    api.call_ok(&format!("PUT catalog/register {}", external_node("192.0.2.77")));

    lab.run(&api, "import-consul consul.snap");

    let instance = api.call_ok("GET catalog/service/db")[0].take();
    assert_eq!([&instance["Address"], &instance["ServiceAddress"]], ["192.0.2.77"; 2]);
}

#[test]
fn a_resumed_import_does_not_revive_a_deleted_key() {
    let lab = Lab::new();
    let (_, (_lictor, api)) = (save_snapshots(&lab), start_default_deny_server(Binary::Lictor, &[]));
    let rules = r#"acl = "write" operator = "write" node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }
        key_prefix "" { policy = "write" } key "large" { policy = "read" }"#;
    lab.try_run(&api.create_token_with_policy("importer", rules), "import-consul consul.snap").unwrap_err();
    api.call_ok("PUT kv/deleted old");
    api.call_ok("DELETE kv/deleted");

    lab.run(&api, "import-consul consul.snap");

    assert_eq!(["deleted", "large"].map(|key| api.call_for_status(&format!("GET kv/{key}"))), [404, 200]);
}

#[test]
fn an_interrupted_import_resumes_without_overwriting_newer_values() {
    let lab = Lab::new();
    let secret = save_snapshots(&lab);
    let (lictor, api) = start_default_deny_server(Binary::Lictor, &[]);
    let without_keys = api.create_token_with_policy(
        "importer",
        r#"acl = "write" operator = "write" node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }"#,
    );
    assert!(lab.try_run(&without_keys, "import-consul consul.snap").unwrap_err().contains("Error importing key"));
    let token = Api::of(&lictor, &secret);
    api.call_ok("PUT kv/changed new");
    api.delete_token(&token);

    lab.run(&api, "import-consul consul.snap");

    assert_eq!(observe(&api, &token), json!(["new", 200, 403]));
}
