//! An empty list replaces a file only if it is really empty, not if ACLs have emptied it.

use real::http::request;
use serde_json::{Value, json};

use super::*;

const ROOT: &str = "9d1c2b3a-4e5f-4a6b-8c7d-0e1f2a3b4c5d";

fn put_as_root(agent: &Agent, path: &str, body: &Value) -> Value {
    let path = format!("/v1/{path}?token={ROOT}");
    // Consul creates its first token a moment after the election.
    poll_until(AGENT_TIMEOUT, &path, || {
        let response = request(agent.address, "PUT", &path, body.to_string().as_bytes());
        (response.status == 200).then(|| serde_json::from_str(&response.text()).unwrap())
    })
}

fn assert_only_hidden_lists_are_denied(binary: Binary) {
    let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{ROOT}" }} }}"#);
    let mut agent = Agent::start(binary, &["-dev", "-hcl=ports { grpc = -1 }", &acl]);
    agent.wait_for_leadership();
    put_as_root(&agent, "kv/apple/a", &json!(1));
    put_as_root(
        &agent,
        "catalog/register",
        &json!({"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "web"}}),
    );
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let keys = r#"key_prefix "app/" { policy = "read" }"#;
    let nodes = r#"node_prefix "" { policy = "read" }"#;
    let services = r#"service_prefix "" { policy = "read" }"#;
    let one_node = format!(r#"{services} node "n" {{ policy = "read" }}"#);
    let except = r#"key_prefix "" { policy = "read" } key_prefix "users/secret/" { policy = "deny" }"#;
    let one_key = r#"key "apple/b" { policy = "read" } key "pear/b" { policy = "read" }"#;
    let cases = [
        (except, r#"ls "users""#, true),
        (one_key, r#"ls "apple""#, false),
        // Consul does not tell whether it has hidden any key.
        (one_key, r#"ls "pear""#, matches!(binary, Binary::Lictor)),
        (keys, r#"ls "app""#, true),
        (keys, r#"tree "apple""#, false),
        (keys, "services", false),
        (keys, "nodes", false),
        (nodes, r#"service "web""#, false),
        (services, r#"service "web""#, false),
        (&one_node, r#"service "none""#, true),
    ];
    for (number, (rules, query, is_really_empty)) in cases.into_iter().enumerate() {
        let name = format!("p{number}");
        put_as_root(&agent, "acl/policy", &json!({"Name": name, "Rules": rules}));
        let token = put_as_root(&agent, "acl/token", &json!({"Policies": [{"Name": name}]}));
        write_config_file(folder, "in", &format!("{{{{ len ({query}) }}}}"));
        write_config_file(folder, "out", "working");
        let mut command =
            template_command(folder, agent.address, &["-once", "-consul-retry=false", "-template=in:out"]);
        let output = command.env("CONSUL_HTTP_TOKEN", token["SecretID"].as_str().unwrap()).output().unwrap();

        let (code, printed) = exit_code_and_stderr(&output);
        let expected = if is_really_empty { (Some(0), "0") } else { (Some(14), "working") };
        assert_eq!(
            (code, &*fs::read_to_string(folder.join("out")).unwrap()),
            expected,
            "{query} with {rules}: {printed}"
        );
        assert_eq!(printed.contains("ACLs hide the whole list"), !is_really_empty, "{printed}");
    }
}

#[test]
fn a_token_with_too_few_permissions_empties_no_file() {
    assert_only_hidden_lists_are_denied(Binary::Lictor);
}

#[test]
fn a_token_with_too_few_permissions_in_consul_empties_no_file() {
    assert_only_hidden_lists_are_denied(Binary::Consul);
}
