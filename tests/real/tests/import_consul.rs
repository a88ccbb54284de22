//! Imports a snapshot from the real Consul, and checks that the API responses are the same.

use std::process::Command;

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{Connection, Response};
use real::pool::poll_until;
use serde_json::{Value, json};

const ROOT_TOKEN: &str = "11111111-2222-3333-4444-555555555555";
const READER_TOKEN: &str = "66666666-7777-8888-9999-aaaaaaaaaaaa";
const KEYS: usize = 10_000;

fn request_with_token(agent: &Agent, token: &str, method: &str, path: &str, body: &str) -> Response {
    let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
    let length = body.len();
    let head =
        format!("{method} {path} HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {token}\r\nContent-Length: {length}\r\n\r\n");
    connection.send(format!("{head}{body}").as_bytes()).expect("the agent reads");
    connection.read_response().expect("the agent answers")
}

/// Populates Consul with the data to migrate.
fn populate_consul(agent: &Agent) {
    // The leader creates the bootstrap token shortly after its election.
    poll_until(AGENT_TIMEOUT, "the first token", || {
        (request_with_token(agent, ROOT_TOKEN, "GET", "/v1/acl/token/self", "").status == 200).then_some(())
    });
    let put = |path: &str, body: &Value| {
        let answer = request_with_token(agent, ROOT_TOKEN, "PUT", path, &body.to_string());
        assert_eq!(answer.status, 200, "{path}: {}", answer.text());
    };
    let keys: Vec<usize> = (0..KEYS).collect();
    for some in keys.chunks(64) {
        let set =
            |key: &usize| json!({"KV": {"Verb": "set", "Key": format!("app/{key:05}"), "Value": "aGk=", "Flags": key}});
        put("/v1/txn", &some.iter().map(set).collect());
    }
    put("/v1/kv/app/large", &Value::from("x".repeat(400_000)));
    put("/v1/acl/policy", &json!({"Name": "readers", "Rules": "key_prefix \"app/0\" { policy = \"read\" }"}));
    put("/v1/acl/role", &json!({"Name": "staff", "Policies": [{"Name": "readers"}]}));
    put(
        "/v1/acl/token",
        &json!({"SecretID": READER_TOKEN, "Roles": [{"Name": "staff"}], "ServiceIdentities": [{"ServiceName": "web"}]}),
    );
    put(
        "/v1/catalog/register",
        &json!({
            "Node": "db-host", "Address": "10.0.0.9", "NodeMeta": {"rack": "", "floor": "2"},
            "Service": {"Service": "db", "ID": "db1", "Port": 5432, "Tags": ["primary"], "Meta": {"m": ""}, "Weights": {"Passing": 7, "Warning": 2},
                "TaggedAddresses": {"wan": {"Address": "1.2.3.4", "Port": 1}}},
            "Checks": [{"CheckID": "c1", "Name": "alive", "Status": "warning", "ServiceID": "db1", "Output": "slow"}],
        }),
    );
    put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}));
    let subsets = json!({"v1": {"Filter": "Service.Meta.v == 1"}, "v2": {"OnlyPassing": true}});
    let splits = json!([{"Weight": 33.33, "ServiceSubset": "v1"}, {"Weight": 66.67, "ServiceSubset": "v2"}]);
    for entry in [
        json!({"Kind": "service-defaults", "Name": "db", "Protocol": "http"}),
        json!({"Kind": "service-resolver", "Name": "db", "Subsets": subsets, "ConnectTimeout": "15s"}),
        json!({"Kind": "service-splitter", "Name": "db", "Splits": splits}),
    ] {
        put("/v1/config", &entry);
    }
    for (source, action) in [("web", "allow"), ("*", "deny")] {
        let intention = json!({"SourceName": source, "DestinationName": "db", "Action": action, "Meta": {"by": "us"}});
        assert_eq!(
            request_with_token(agent, ROOT_TOKEN, "POST", "/v1/connect/intentions", &intention.to_string()).status,
            200
        );
    }
    let query = json!({"Name": "database", "Service": {"Service": "db", "Tags": ["primary"]}, "DNS": {"TTL": "7s"}});
    assert_eq!(request_with_token(agent, ROOT_TOKEN, "POST", "/v1/query", &query.to_string()).status, 200);
}

/// Removes the fields of a response that differ between clusters.
fn without_varying_fields(mut answer: Value) -> Value {
    fn strip(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                for name in [
                    "CreateIndex",
                    "ModifyIndex",
                    "LockIndex",
                    "Hash",
                    "CreateTime",
                    "CreatedAt",
                    "UpdatedAt",
                    "ID",
                    "Definition",
                ] {
                    fields.remove(name);
                }
                fields.values_mut().for_each(strip);
            }
            Value::Array(items) => items.iter_mut().for_each(strip),
            _ => {}
        }
    }
    strip(&mut answer);
    if let Value::Array(records) = &mut answer {
        // Consul 1.8 does not have this policy.
        records.retain(|record| record["Name"] != "builtin/global-read-only");
    }
    answer
}

#[test]
fn imported_data_yields_the_same_responses_as_consul() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let text = format!("acl {{ enabled = true\n default_policy = \"deny\"\n tokens {{ master = \"{ROOT_TOKEN}\" }} }}");
    let file = write_config_file(folder.path(), "acl.hcl", &text);
    let arguments = ["-dev", &format!("-config-file={file}")];
    let mut consul = Agent::start(Binary::Consul, &[arguments[0], arguments[1], "-node=old"]);
    consul.wait_for_leadership();
    populate_consul(&consul);
    let snapshot = request_with_token(&consul, ROOT_TOKEN, "GET", "/v1/snapshot", "");
    let saved = folder.path().join("backup.snap");
    std::fs::write(&saved, &snapshot.body).expect("a temporary folder is writable");

    let mut lictor = Agent::start(Binary::Lictor, &[arguments[0], arguments[1], "-node=new"]);
    lictor.wait_for_leadership();
    let import = |more: &[&str]| {
        let address = format!("http://{}:8500", lictor.address);
        let mut command = Command::new(Binary::Lictor.path());
        command.arg("import-consul").args(more).arg(&saved);
        let ran =
            command.env("CONSUL_HTTP_ADDR", address).env("CONSUL_HTTP_TOKEN", ROOT_TOKEN).output().expect("it starts");
        let said = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
        assert!(ran.status.success(), "{said}");
        said
    };
    let dry = import(&["-dry-run"]);
    assert!(dry.contains("Nothing was written.") && dry.contains(&format!("{}", KEYS + 1)), "{dry}");
    assert_eq!(request_with_token(&lictor, ROOT_TOKEN, "GET", "/v1/kv/app/large", "").status, 404);
    // The import is idempotent.
    for _ in 0..2 {
        import(&[]);
    }

    let same = [
        (ROOT_TOKEN, "/v1/kv/?recurse"),
        (READER_TOKEN, "/v1/kv/?recurse"),
        (READER_TOKEN, "/v1/catalog/service/web"),
        (READER_TOKEN, "/v1/acl/token/self"),
        (ROOT_TOKEN, "/v1/catalog/service/db"),
        (ROOT_TOKEN, "/v1/health/service/db"),
        (ROOT_TOKEN, "/v1/acl/policies"),
        (ROOT_TOKEN, "/v1/acl/roles"),
        (ROOT_TOKEN, "/v1/query"),
        (ROOT_TOKEN, "/v1/query/database/execute"),
        (ROOT_TOKEN, "/v1/config/service-resolver/db"),
        (ROOT_TOKEN, "/v1/config/service-splitter/db"),
        (ROOT_TOKEN, "/v1/connect/intentions"),
    ];
    for (token, path) in same {
        let [was, is] = [&consul, &lictor].map(|agent| {
            let answer = request_with_token(agent, token, "GET", path, "");
            assert_eq!(answer.status, 200, "{path}: {}", answer.text());
            without_varying_fields(serde_json::from_str(&answer.text()).expect("JSON"))
        });
        assert!(was == is, "{path}: Consul has\n{was:.2000}\nand lictor\n{is:.2000}");
    }
}
