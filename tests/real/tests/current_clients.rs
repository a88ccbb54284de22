//! Responses that current clients rely on, such as Consul's Go client and Terraform, where Consul 1.8.7 is no guide.

use std::fs;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{Response, get, request};
use real::pool::poll_until;
use real::tls_files::TlsFiles;
use serde_json::{Value, json};

/// Entries with all their fields, in the JSON types of Consul's API reference.
const FULL_ENTRIES: &str = include_str!("../../cases/config-entries.json");

const MANAGEMENT_TOKEN: &str = "3f0b7c1e-52a4-4d8e-9b67-1c2d3e4f5a60";

/// Starts an agent with default deny, whose default token is the management token.
fn start() -> Agent {
    let tokens = format!(r#"initial_management = "{MANAGEMENT_TOKEN}" default = "{MANAGEMENT_TOKEN}""#);
    let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}"#);
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &acl]);
    agent.wait_for_leadership();
    poll_until(AGENT_TIMEOUT, "the token", || (read(&agent, "acl/token/self").status == 200).then_some(()));
    agent
}

fn read(agent: &Agent, path: &str) -> Response {
    request(agent.address, "GET", &format!("/v1/{path}"), b"")
}

fn write(agent: &Agent, method: &str, path: &str, body: &Value) -> Value {
    let response = request(agent.address, method, &format!("/v1/{path}"), body.to_string().as_bytes());
    assert_eq!(response.status, 200, "{path} {body}: {}", response.text());
    serde_json::from_slice(&response.body).unwrap_or_default()
}

fn create_token(agent: &Agent, name: &str, rules: &str) -> String {
    write(agent, "PUT", "acl/policy", &json!({"Name": name, "Rules": rules}));
    let token = write(agent, "PUT", "acl/token", &json!({"Policies": [{"Name": name}]}));
    token["SecretID"].as_str().expect("a secret").to_owned()
}

fn full_entries() -> Vec<Value> {
    let files = TlsFiles::generate();
    let [certificate, key] = ["ca.pem", "ca.key"].map(|file| fs::read_to_string(files.path(file)).expect("a PEM file"));
    let values = [("certificate_base64", STANDARD.encode(&certificate)), ("certificate", certificate), ("key", key)];
    let fill = |text: String, (name, value)| text.replace(&format!("\"${{{name}}}\""), &json!(value).to_string());
    serde_json::from_str(&values.into_iter().fold(FULL_ENTRIES.to_owned(), fill)).expect("a JSON list")
}

/// Rewrites fields as HCL can give them: lowercase names, blocks as lists, and every scalar as a string.
fn loosely_written(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            json!([Value::from_iter(fields.iter().map(|(name, field)| (name.to_lowercase(), loosely_written(field))))])
        }
        Value::Array(items) => {
            items.iter().map(loosely_written).map(|item| item.get(0).unwrap_or(&item).clone()).collect()
        }
        // Only the durations are this large.
        Value::Number(number) if number.as_u64() >= Some(1_000_000_000) => format!("{number}ns").into(),
        Value::Number(_) | Value::Bool(_) => value.to_string().into(),
        Value::Null | Value::String(_) => value.clone(),
    }
}

#[test]
fn every_kind_of_config_entry_is_read_back_with_the_types_of_the_go_client() {
    let agent = start();
    let entries = full_entries();
    for spell in [Value::clone, loosely_written] {
        for entry in &entries {
            write(&agent, "PUT", "config", &spell(entry));
            let [kind, name] = ["Kind", "Name"].map(|field| entry[field].as_str().unwrap());
            let mut found = get(agent.address, &format!("/v1/config/{kind}/{name}"));
            assert!(get(agent.address, &format!("/v1/config/{kind}")).as_array().unwrap().contains(&found), "{found}");
            found.as_object_mut().unwrap().retain(|name, _| !name.ends_with("Index"));
            assert_eq!(found, *entry);
        }
        let nodes = &get(agent.address, "/v1/discovery-chain/web")["Chain"]["Nodes"];
        let of_kind = |kind: &str| entries.iter().find(|entry| entry["Kind"] == kind).unwrap();
        assert_eq!(nodes["resolver:v1.web.default.dc1"]["LoadBalancer"], of_kind("service-resolver")["LoadBalancer"]);
        assert_eq!(nodes["router:web.default"]["Routes"][0]["Definition"], of_kind("service-router")["Routes"][0]);
    }
}

#[test]
fn intention_sources_keep_their_order_and_their_ids_stay_usable() {
    let agent = start();
    let source = |name: &str| json!({"Name": name, "Action": "allow"});
    let entry = json!({"Kind": "service-intentions", "Name": "db", "Sources": (["*", "web", "api"].map(source))});
    write(&agent, "PUT", "config", &entry);
    let sources = || get(agent.address, "/v1/config/service-intentions/db")["Sources"].as_array().unwrap().clone();
    let shown =
        |(name, precedence)| json!({"Name": name, "Action": "allow", "Precedence": precedence, "Type": "consul"});
    assert_eq!(sources(), [("web", 9), ("api", 9), ("*", 8)].map(shown));

    let id = get(agent.address, "/v1/connect/intentions/exact?source=web&destination=db")["ID"].clone();
    let path = format!("connect/intentions/{}", id.as_str().unwrap());
    write(&agent, "PUT", "config", &entry);
    write(&agent, "PUT", &path, &json!({"SourceName": "web", "DestinationName": "db", "Action": "deny"}));
    // As in Consul, a source that was written by its ID shows that ID.
    assert_eq!((&sources()[0]["LegacyID"], &sources()[0]["Action"]), (&id, &json!("deny")));
    write(&agent, "DELETE", &path, &Value::Null);
    assert_eq!(sources(), [("api", 9), ("*", 8)].map(shown));
}

#[test]
fn intentions_of_one_destination_can_be_written_in_parallel() {
    let agent = start();
    let in_parallel = |method: &str| {
        std::thread::scope(|scope| {
            for number in 0..16 {
                let path = format!("/v1/connect/intentions/exact?source=s{number}&destination=db");
                scope.spawn(move || {
                    let response = request(agent.address, method, &path, br#"{"Action": "allow"}"#);
                    assert_eq!(response.status, 200, "{}", response.text());
                });
            }
        });
        get(agent.address, "/v1/connect/intentions").as_array().unwrap().len()
    };
    assert_eq!(["PUT", "DELETE"].map(in_parallel), [16, 0]);
}

#[test]
fn ca_settings_are_read_back_without_defaults() {
    let agent = start();
    let settings = || get(agent.address, "/v1/connect/ca/configuration")["Config"].clone();
    assert_eq!(settings()["LeafCertTTL"], "72h");
    let config = json!({"RootCertTTL": "87600h"});
    write(&agent, "PUT", "connect/ca/configuration", &json!({"Provider": "consul", "Config": config}));
    assert_eq!(settings(), config);
}

#[test]
fn a_missing_policy_is_not_found_but_an_unknown_token_is_denied() {
    let agent = start();
    for path in ["acl/policy/name/none", "acl/policy/11111111-0000-4000-8000-000000000000"] {
        let missing = read(&agent, path);
        assert_eq!((missing.status, missing.text().contains("ACL not found")), (404, true), "{}", missing.text());
        assert_eq!(read(&agent, &format!("{path}?token=unknown")).status, 403);
    }
}

#[test]
fn the_token_list_has_secrets_only_for_acl_write() {
    let agent = start();
    let reader = create_token(&agent, "reader", r#"acl = "read""#);
    assert!(read(&agent, "acl/tokens").text().contains(&reader));
    let listed = get(agent.address, &format!("/v1/acl/tokens?token={reader}"));
    assert_eq!(Vec::from_iter(listed.as_array().unwrap().iter().map(|token| &token["SecretID"])), ["<hidden>"; 3]);
    for format in ["-format=pretty", "-format=json"] {
        let printed = agent.run_cli_ok(&["acl", "token", "list", format]);
        assert!(printed.contains("reader") && !printed.contains("SecretID"), "{printed}");
    }
}

#[test]
fn a_key_with_a_leading_slash_needs_only_the_permission_for_the_normalized_key() {
    let agent = start();
    let token = create_token(&agent, "app", r#"key_prefix "config/" { policy = "read" }"#);
    for (key, value) in [("config/app", 1), ("/config/app", 2), ("other", 3)] {
        write(&agent, "PUT", &format!("kv/{key}"), &json!(value));
    }
    let as_app = |path: &str| read(&agent, &format!("kv/{path}&token={token}"));
    assert_eq!(read(&agent, "kv//config/app?raw").text(), "2");
    assert_eq!(as_app("/config/app?raw").text(), "1");
    assert_eq!(as_app("/config/?keys").text().trim_end().replace([' ', '\n'], ""), r#"["config/app"]"#);
    let empty = as_app("/config/none/?recurse");
    assert_eq!((empty.status, empty.header("x-consul-results-filtered-by-acls")), (404, None));
    for denied in ["/other?raw", "config/../other?raw"] {
        assert_eq!(as_app(denied).status, 403, "{denied}");
    }
}
