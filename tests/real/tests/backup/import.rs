//! Tests `import-consul` with a cluster whose records were deleted, renamed or recreated. `import_consul.rs` covers the
//! import of ordinary records.

use real::agent::Binary;
use serde_json::json;

use super::named_hosts::Lab;
use crate::authorization::api::{Api, eventually, json_str_or_empty, start_default_deny_server};

const READ_KEYS_RULES: &str = r#"key_prefix "" { policy = "read" }"#;
const WRITE_KEYS_RULES: &str = r#"key_prefix "" { policy = "write" }"#;

#[test]
fn an_import_from_consul_preserves_token_permissions_and_stored_data() {
    let lab = Lab::new();
    let (_consul, old) = start_default_deny_server(Binary::Consul, &[]);
    let policy =
        |name| format!("acl/policy/{}", json_str_or_empty(&old.call_ok(&format!("GET acl/policy/name/{name}"))["ID"]));
    let [deleted, reused, renamed] =
        ["deleted", "reused", "renamed"].map(|name| old.create_token_with_policy(name, READ_KEYS_RULES));
    old.call_ok(&format!("DELETE {}", policy("deleted")));
    old.call_ok(&format!("DELETE {}", policy("reused")));
    old.call_ok(&format!("PUT {} {}", policy("renamed"), json!({"Name": "after", "Rules": READ_KEYS_RULES})));
    ["reused", "renamed"].iter().for_each(|name| _ = old.create_token_with_policy(name, WRITE_KEYS_RULES));
    old.call_ok(&format!("PUT kv/k?flags={} v", u64::MAX));
    old.call_ok("PUT kv/other v");
    old.call_ok(r#"PUT acl/role {"Name": "staff", "Policies": [{"Name": "after"}]}"#);
    ["a", "b"].iter().for_each(|name| {
        _ = old.call_ok(&format!("POST query {}", json!({"Name": name, "Service": {"Service": name}})))
    });
    old.call_ok(r#"POST connect/intentions {"SourceName": "web", "DestinationName": "db", "Action": "deny"}"#);
    eventually("mesh CA", || old.call("GET connect/ca/roots").text().contains("BEGIN"));
    let roots = old.call_ok("GET connect/ca/roots");
    let jwt = "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJ4In0.c2ln";
    let host = format!("https://{}:6443", old.address);
    let config = json!({"Host": host, "CACert": roots["Roots"][0]["RootCert"], "ServiceAccountJWT": jwt});
    old.call_ok(&format!("PUT acl/auth-method {}", json!({"Name": "k8s", "Type": "kubernetes", "Config": config})));
    old.call_ok(r#"PUT acl/binding-rule {"AuthMethod": "k8s", "BindType": "role", "BindName": "staff"}"#);
    let [lasting, ending] = ["1h", "1m"].map(|ttl| old.client_with_new_token(&json!({"ExpirationTTL": ttl})));
    lab.run(&old, "snapshot save consul.snap");
    let (lictor, new) = start_default_deny_server(Binary::Lictor, &[]);

    for flag in ["-dry-run", "-force=false", "-force"] {
        let (succeeded, said) =
            lictor.run_cli(&["import-consul", flag, "-token", &new.secret, &lab.path("consul.snap")]);
        assert!(succeeded && said.contains(r#"without policy "deleted""#), "{said}");
    }

    let seconds =
        |token: &Api| json_str_or_empty(&token.call_ok("GET acl/token/self")["ExpirationTime"])[17..19].to_owned();
    assert_eq!(seconds(&lasting.for_agent(&lictor)), seconds(&lasting));
    assert_eq!(ending.for_agent(&lictor).call_for_status("GET acl/token/self"), 403);
    let access = |token: &Api| ["GET kv/k", "PUT kv/k v"].map(|line| token.for_agent(&lictor).call_for_status(line));
    assert_eq!([&deleted, &reused, &renamed].map(access), [[403, 403], [403, 403], [200, 403]]);
    assert_eq!(new.call_ok("GET kv/k")[0]["Flags"], u64::MAX);
    assert_eq!(new.call_ok("GET acl/auth-method/k8s")["Config"], config);
    assert_eq!(new.list("acl/binding-rules?authmethod=k8s").len(), 1);
    for path in ["acl/policies", "acl/roles", "query", "connect/intentions"] {
        let ids = |api: &Api| {
            // Consul 1.8 does not have this policy.
            let records = api.list(path).into_iter().filter(|record| record["Name"] != "builtin/global-read-only");
            records.map(|record| record["ID"].clone()).collect::<Vec<_>>()
        };
        assert_eq!(ids(&new), ids(&old), "{path}");
    }
    let imported = new.call_ok("GET connect/ca/roots");
    assert_eq!(imported["TrustDomain"], roots["TrustDomain"]);
    assert_eq!(imported["Roots"][0]["RootCert"], roots["Roots"][0]["RootCert"]);
    assert!(
        json_str_or_empty(&new.call_ok("GET agent/connect/ca/leaf/web")["ServiceURI"])
            .contains(json_str_or_empty(&roots["TrustDomain"]))
    );

    let chosen = format!(
        r#"POST query?import-id={} {{"Name": "c", "Service": {{"Service": "c"}}}}"#,
        json_str_or_empty(&new.list("query")[0]["ID"])
    );
    let author = new.create_token_with_policy("author", r#"query_prefix "" { policy = "write" }"#);
    assert_eq!([author.call_for_status(&chosen), new.call_for_status(&chosen)], [403, 400]);
}

#[test]
fn a_rejected_record_is_reported_and_the_others_are_imported() {
    let lab = Lab::new();
    let (_consul, old) = start_default_deny_server(Binary::Consul, &[]);
    old.call_ok(&format!("PUT kv/large {}", "x".repeat(5_000)));
    old.call_ok("PUT kv/small v");
    lab.run(&old, "snapshot save consul.snap");
    let (_lictor, new) = start_default_deny_server(Binary::Lictor, &["-hcl=limits { kv_max_value_size = 1000 }"]);

    let error = lab.try_run(&new, "import-consul consul.snap").unwrap_err();

    assert!(error.contains(r#"Rejected key "large""#) && error.contains("but 1 record(s)"), "{error}");
    assert_eq!(new.list("kv/?keys"), ["small"]);
}

#[test]
fn every_kind_of_config_entry_is_imported_unchanged() {
    let entries = json!([
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http", "n": 5, "deep": {"a": ["b"]}},
            "MeshGateway": {"Mode": "local"}, "Expose": {"Checks": true}},
        {"Kind": "service-defaults", "Name": "db", "Protocol": "http", "ExternalSNI": ""},
        {"Kind": "service-resolver", "Name": "db", "DefaultSubset": "v1", "Subsets": {"v1": {"Filter":
            "Service.Meta.v==1", "OnlyPassing": true}}, "ConnectTimeout": "15s", "Failover": {"*": {"Datacenters":
            ["dc2"]}}},
        {"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "db", "ServiceSubset": "v1"}},
        {"Kind": "service-splitter", "Name": "db", "Splits": [{"Weight": 33.33, "ServiceSubset": "v1"}, {"Weight":
            66.67, "Service": "other"}]},
        {"Kind": "service-router", "Name": "web", "Routes": [{"Match": {"HTTP": {"PathPrefix": "/a", "Header":
            [{"Name": "x", "Exact": "1"}], "Methods": ["GET"]}}, "Destination": {"Service": "db", "RequestTimeout":
            "3s", "NumRetries": 2, "RetryOnStatusCodes": [503]}}]},
        {"Kind": "ingress-gateway", "Name": "in", "TLS": {"Enabled": true}, "Listeners": [{"Port": 8080, "Protocol":
            "http", "Services": [{"Name": "web", "Hosts": ["web.example"]}]}]},
        {"Kind": "terminating-gateway", "Name": "out", "Services": [{"Name": "legacy", "CAFile": "/ca.pem", "SNI":
            "legacy.example"}]},
    ]);
    let lab = Lab::new();
    let (_consul, old) = start_default_deny_server(Binary::Consul, &[]);
    for entry in entries.as_array().unwrap() {
        old.call_ok(&format!("PUT config {entry}"));
    }
    old.call_ok(r#"PUT acl/create {"Name": "legacy", "Type": "management", "ID": "not-a-uuid"}"#);
    lab.run(&old, "snapshot save consul.snap");
    let (lictor, new) = start_default_deny_server(Binary::Lictor, &[]);

    let (succeeded, output) = lictor.run_cli(&["import-consul", "-token", &new.secret, &lab.path("consul.snap")]);

    assert!(succeeded && output.contains("secret is not a UUID") && !output.contains("not-a-uuid"), "{output}");
    for entry in entries.as_array().unwrap() {
        let [imported, original] = [&new, &old].map(|api| {
            let mut stored = api.call_ok(&format!(
                "GET config/{}/{}",
                json_str_or_empty(&entry["Kind"]),
                json_str_or_empty(&entry["Name"])
            ));
            stored.as_object_mut().unwrap().retain(|field, _| !field.ends_with("Index"));
            stored
        });
        assert_eq!(imported, original);
    }
}
