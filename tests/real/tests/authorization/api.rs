//! Starts agents with ACLs and calls their API with a token.

use std::net::Ipv4Addr;

use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{Response, request};
use real::pool::poll_until;
use real::tools::installed_tool_command;
use serde_json::{Value, json};

/// The secret of the configured management token.
pub const ROOT_TOKEN: &str = "b5b5ee15-5c7b-4b0f-9f6a-3d7e4f6f1a01";

/// Returns an `-hcl` flag that enables ACLs with a default policy of `deny`. The flag's `acl` block also contains
/// `settings`.
pub fn default_deny_acl_flag(settings: &str) -> String {
    format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {settings} }}"#)
}

/// The flag that makes [`ROOT_TOKEN`] the management and agent token.
pub fn root_token_flag() -> String {
    format!(r#"-hcl=acl {{ tokens {{ master = "{ROOT_TOKEN}" agent = "{ROOT_TOKEN}" }} }}"#)
}

/// Starts a development server named `agent` with default deny. Returns the agent, and an `Api` that uses the
/// management token.
pub fn start_default_deny_server(binary: Binary, flags: &[&str]) -> (Agent, Api) {
    let base = ["-dev", "-node=agent", "-log-level=info", r#"-hcl=primary_datacenter = "dc1" ports { grpc = -1 }"#];
    let mut agent =
        Agent::start(binary, &[&base[..], &[&default_deny_acl_flag(""), &root_token_flag()], flags].concat());
    agent.wait_for_leadership();
    let root = Api::of(&agent, ROOT_TOKEN);
    eventually("management token", || root.call_for_status("PUT acl/token {}") == 200);
    eventually("registered node", || root.call("GET catalog/node/agent").text().contains("consul-network-segment"));
    (agent, root)
}

pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    poll_until(AGENT_TIMEOUT, what, || holds().then_some(()));
}

pub fn dig(agent: &Agent, name: &str) -> String {
    let output =
        installed_tool_command("dig").args([&format!("@{}", agent.address), "-p", "8600", "+short", name]).output();
    String::from_utf8_lossy(&output.expect("tests/setup installs dig").stdout).trim().to_owned()
}

pub fn json_str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A client that calls one agent's API with one token. A request is written as `METHOD path [body]`, without `/v1/`.
#[derive(Clone)]
pub struct Api {
    pub address: Ipv4Addr,
    pub secret: String,
}

impl Api {
    pub fn of(agent: &Agent, secret: &str) -> Api {
        Api { address: agent.address, secret: secret.to_owned() }
    }

    pub fn for_agent(&self, agent: &Agent) -> Api {
        Api::of(agent, &self.secret)
    }

    pub fn call(&self, line: &str) -> Response {
        let mut words = line.splitn(3, ' ');
        let (method, path) = words.next().zip(words.next()).expect("a method and a path");
        let path = format!("/v1/{path}{}token={}", if path.contains('?') { '&' } else { '?' }, self.secret);
        request(self.address, method, &path, words.next().unwrap_or_default().as_bytes())
    }

    pub fn call_for_status(&self, line: &str) -> u16 {
        self.call(line).status
    }

    /// Sends a request that must succeed, and returns the JSON body of the response.
    #[track_caller]
    pub fn call_ok(&self, line: &str) -> Value {
        let response = self.call(line);
        assert_eq!(response.status, 200, "{line}: {}", response.text());
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    /// Reads a path, and returns the items of a list or the values of an object. Returns no items for a 404.
    pub fn list(&self, path: &str) -> Vec<Value> {
        let response = self.call(&format!("GET {path}"));
        assert!(matches!(response.status, 200 | 404), "{path}: {}", response.text());
        match serde_json::from_slice(&response.body) {
            Ok(Value::Array(items)) => items,
            Ok(Value::Object(fields)) => fields.into_iter().map(|(_, value)| value).collect(),
            _ => Vec::new(),
        }
    }

    /// Creates a policy and a token that is linked to the policy.
    pub fn create_token_with_policy(&self, policy: &str, rules: &str) -> Api {
        self.call_ok(&format!("PUT acl/policy {}", json!({"Name": policy, "Rules": rules})));
        self.client_with_new_token(&json!({"Policies": [{"Name": policy}]}))
    }

    pub fn client_with_new_token(&self, body: &Value) -> Api {
        Api {
            secret: json_str_or_empty(&self.call_ok(&format!("PUT acl/token {body}"))["SecretID"]).to_owned(),
            ..*self
        }
    }

    pub fn set_rules(&self, policy: &str, rules: &str) {
        let found = self.call_ok(&format!("GET acl/policy/name/{policy}"));
        self.call_ok(&format!(
            "PUT acl/policy/{} {}",
            json_str_or_empty(&found["ID"]),
            json!({"Name": policy, "Rules": rules})
        ));
    }

    pub fn delete_token(&self, token: &Api) {
        self.call_ok(&format!(
            "DELETE acl/token/{}",
            json_str_or_empty(&token.call_ok("GET acl/token/self")["AccessorID"])
        ));
    }

    pub fn set_agent_token(&self, kind: &str, token: &Api) {
        self.call_ok(&format!("PUT agent/token/{kind} {}", json!({"Token": token.secret})));
    }
}
