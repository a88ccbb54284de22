//! Tests restrictions on the HTTP API. Covers the mesh's defaults and permissions, rate limits, and web UI sessions.
//! Also tests that secrets stay out of the log.

use std::io::ErrorKind;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{Connection, Response, get};
use real::pool::poll_until;
use serde_json::{Value, json};
use tempfile::TempDir;

const ROOT_TOKEN: &str = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d11";
const INTENTION_CHECK_PATH: &str = "/v1/connect/intentions/check?source=web&destination=db";
const NO_BODY: &Value = &Value::Null;

#[test]
fn the_default_intention_policy_overrides_the_acl_default() {
    let denying = start_server(r#"default_intention_policy = "deny""#);
    assert_eq!(get(denying.address, INTENTION_CHECK_PATH)["Allowed"], false);
    let allowing = start_secured_server(r#"default_intention_policy = "allow""#);
    assert_eq!(
        expect_json_body(&send(&allowing, &token_header(ROOT_TOKEN), "GET", INTENTION_CHECK_PATH, NO_BODY))["Allowed"],
        true
    );
}

#[test]
fn a_client_agent_applies_its_own_default_intention_policy() {
    let server = start_server("");
    let (client, _data) = start_client(&server, r#"default_intention_policy = "deny""#);
    let connection = json!({"Target": "db", "ClientCertURI": "spiffe://x.consul/ns/default/dc/dc1/svc/web"});
    for (agent, expected) in [(&server, true), (&client, false)] {
        assert_eq!(
            expect_json_body(&send(agent, "", "POST", "/v1/agent/connect/authorize", &connection))["Authorized"],
            expected
        );
    }
}

#[test]
fn an_existing_ca_stops_issuing_certificates_when_connect_is_disabled() {
    let data = tempfile::tempdir().expect("a temporary directory");
    let address = unique_address();
    for (enabled, expected) in [(true, 200), (false, 500)] {
        let arguments = ["-server", "-bootstrap", &format!("-hcl=connect {{ enabled = {enabled} }}")];
        let mut agent = Agent::start_member(data.path(), "s1", address, &[], &arguments);
        agent.wait_for_leadership();
        assert_eq!(send(&agent, "", "GET", "/v1/agent/connect/ca/leaf/web", NO_BODY).status, expected);
    }
}

#[test]
fn acl_rules_for_mesh_and_peering_take_precedence_over_the_operator_rule() {
    let agent = start_secured_server("");
    for (name, rules, expected) in [
        ("own", r#"mesh = "write" peering = "read""#, 200),
        ("inherited", r#"operator = "write""#, 200),
        ("denied", r#"operator = "write" mesh = "deny" peering = "deny""#, 403),
    ] {
        let token = header_with_new_token(&agent, name, rules);
        assert_eq!(send(&agent, &token, "PUT", "/v1/config", &json!({"Kind": "mesh"})).status, expected, "{name}");
        assert_eq!(send(&agent, &token, "GET", "/v1/peerings", NO_BODY).status, expected, "{name}");
    }
}

#[test]
fn a_token_learns_nothing_about_a_service_that_it_cannot_read() {
    let agent = start_secured_server("");
    let exact = |source: &str| format!("/v1/connect/intentions/exact?source={source}&destination=db");
    expect_json_body(&send(&agent, &token_header(ROOT_TOKEN), "PUT", &exact("api"), &json!({"Action": "deny"})));
    let web = header_with_new_token(&agent, "web", r#"operator = "read" service "web" { policy = "write" }"#);

    for path in [exact("api"), exact("absent"), "/v1/internal/config/records".to_owned()] {
        assert_eq!(send(&agent, &web, "GET", &path, NO_BODY).status, 403, "{path}");
    }
    for source in ["api", "absent"] {
        let listed =
            send(&agent, &web, "GET", &format!("/v1/connect/intentions?filter=SourceName%3D%3D{source}"), NO_BODY);
        assert_eq!(listed.header("x-consul-results-filtered-by-acls"), Some("true"), "{source}");
    }
    let redirect = json!({"Kind": "service-resolver", "Name": "web", "Redirect": {"Service": "db"}});
    assert_eq!(send(&agent, &web, "PUT", "/v1/config", &redirect).status, 403);
}

#[test]
fn the_service_list_of_a_peer_is_filtered_by_acls() {
    let west = start_server("");
    let east = start_secured_server("");
    for name in ["web", "db"] {
        let instance = json!({"Node": "n", "Address": "127.0.0.1", "Service": {"Service": name}});
        expect_json_body(&send(&west, "", "PUT", "/v1/catalog/register", &instance));
    }
    let exports = json!({"Kind": "exported-services", "Services": [{"Name": "*", "Consumers": [{"Peer": "east"}]}]});
    expect_json_body(&send(&west, "", "PUT", "/v1/config", &exports));
    let mut peering = expect_json_body(&send(&west, "", "POST", "/v1/peering/token", &json!({"PeerName": "east"})));
    peering["PeerName"] = "west".into();
    let operator = header_with_new_token(&east, "operator", r#"peering = "write" service "web" { policy = "read" }"#);
    expect_json_body(&send(&east, &operator, "POST", "/v1/peering/establish", &peering));

    assert_eq!(
        expect_json_body(&send(&east, &operator, "GET", "/v1/catalog/services?peer=west", NO_BODY)),
        json!({"web": []})
    );
}

#[test]
fn request_limits_apply_to_direct_and_forwarded_requests() {
    for (mode, expected) in [("enforcing", [503, 429, 200]), ("permissive", [200; 3])] {
        let server =
            start_server(&format!(r#"limits {{ request_limits {{ mode = "{mode}" read_rate = 0 write_rate = 0 }} }}"#));
        let (client, _data) = start_client(&server, "");
        for agent in [&server, &client] {
            let requests = [("PUT", "/v1/kv/a"), ("GET", "/v1/kv/a"), ("GET", "/v1/operator/raft/configuration")];
            assert_eq!(
                requests.map(|(method, path)| send(agent, "", method, path, NO_BODY).status),
                expected,
                "{mode}"
            );
        }
        // With this tag, client agents leave the leader its own budget.
        let own = expect_json_body(&send(&server, "", "GET", "/v1/agent/self", NO_BODY));
        assert_eq!(own["Member"]["Tags"]["request_limits"], "1");
        let metrics = send(&server, "", "GET", "/v1/agent/metrics?format=prometheus", NO_BODY).text();
        assert!(
            metrics.lines().any(|line| line.starts_with("consul_rpc_rate_limit_exceeded") && !line.ends_with(" 0"))
        );
    }
}

#[test]
fn an_agent_enforces_its_rpc_rate_limit_and_header_size_limit() {
    let agent = start_server("limits { rpc_rate = 0.0001 rpc_max_burst = 2 } http_config { max_header_bytes = 1000 }");
    assert_eq!([(); 3].map(|()| send(&agent, "", "GET", "/v1/catalog/nodes", NO_BODY).status), [200, 200, 429]);
    let with_header =
        |bytes| send(&agent, &format!("X-Pad: {}\r\n", "a".repeat(bytes)), "GET", "/v1/agent/self", NO_BODY).status;
    assert_eq!([500, 1500].map(with_header), [200, 431]);
}

#[test]
fn a_web_ui_session_cookie_cannot_be_used_to_read_secrets() {
    let server = start_secured_server("");
    let (client, _data) = start_client(&server, r#"acl { enabled = true default_policy = "deny" }"#);
    for agent in [&server, &client] {
        let login = send(agent, "", "POST", "/v1/internal/ui/login", &json!({"Token": ROOT_TOKEN}));
        let cookie = login.header("set-cookie").and_then(|cookie| cookie.split(';').next()).expect("a cookie");
        let session = format!("Cookie: {cookie}\r\nX-Lictor-UI: signed-in\r\n");
        let own = expect_json_body(&send(agent, &session, "GET", "/v1/acl/token/self", NO_BODY));
        let by_accessor = &*format!("/v1/acl/token/{}", own["AccessorID"].as_str().expect("an accessor"));

        for path in ["/v1/acl/token/self", by_accessor, "/v1/acl/tokens", "/v1/agent/self"] {
            assert!(
                !expect_json_body(&send(agent, &session, "GET", path, NO_BODY)).to_string().contains(ROOT_TOKEN),
                "{path}"
            );
        }
        for (method, path) in [
            ("GET", "/v1/acl/token/self?stream"),
            ("GET", "/v1/stream?q=/v1/acl/token/self"),
            ("GET", "/v1/acl/list"),
            ("GET", "/v1/internal/acl/records"),
            ("GET", "/v1/snapshot"),
            ("GET", "/v1/query"),
            ("GET", "/v1/operator/keyring"),
            ("GET", "/v1/agent/connect/ca/leaf/web"),
            ("POST", "/v1/peering/token"),
            ("PUT", "/v1/acl/token"),
            ("PUT", "/v1/internal/ui/../../acl/token"),
            ("PUT", by_accessor),
        ] {
            assert_eq!(send(agent, &session, method, path, NO_BODY).status, 403, "{method} {path}");
        }

        let page =
            format!("{session}X-Lictor-UI-Key: {}\r\n", expect_json_body(&login)["PageKey"].as_str().expect("a key"));
        assert!(expect_json_body(&send(agent, &page, "PUT", "/v1/acl/token", &json!({})))["SecretID"].is_string());
        assert!(!expect_json_body(&send(agent, &page, "PUT", by_accessor, &own)).to_string().contains(ROOT_TOKEN));
    }
}

#[test]
fn the_end_of_a_web_ui_session_ends_its_open_requests() {
    let server = start_secured_server("");
    let (client, _data) = start_client(&server, r#"acl { enabled = true default_policy = "deny" }"#);
    let root = token_header(ROOT_TOKEN);
    let credential = json!({"Token": ROOT_TOKEN});
    for (agent, method) in [(&server, "DELETE"), (&server, "POST"), (&client, "DELETE")] {
        let [session, other] = [(); 2].map(|()| sign_in(agent, ""));
        let key = format!("/v1/kv/{method}-{}/key", agent.address);
        let mut upload = begin(agent, &format!("{session}Content-Length: 1\r\n"), "PUT", &key);
        let mut query = begin(agent, &session, "GET", &format!("{key}?index=999999"));
        let streams = ["/v1/kv/other?stream", "/v1/agent/monitor"].map(|path| begin_stream(agent, &session, path));
        let mut other_stream = begin_stream(agent, &other, &format!("/v1/kv/{method}?stream"));
        poll_until(AGENT_TIMEOUT, "the blocking query", || {
            let top = send(agent, &root, "GET", "/v1/agent/top", NO_BODY).text();
            top.contains(&format!("{method}-{}", agent.address)).then_some(())
        });

        expect_json_body(&send(agent, &session, method, "/v1/internal/ui/login", &credential));

        assert_eq!(query.read_response().expect("the query ends").status, 403, "{method}");
        for mut stream in streams {
            let end = std::iter::repeat_with(|| stream.read_chunk()).find_map(Result::err).expect("an error");
            assert_eq!(end.kind(), ErrorKind::UnexpectedEof, "{method}");
        }
        assert_eq!(upload.send(b"x").and_then(|()| upload.read_response()).expect("a response").status, 403);
        assert_eq!(send(agent, &session, "GET", &key, NO_BODY).status, 403, "{method}");
        expect_json_body(&send(agent, &other, "PUT", &format!("/v1/kv/{method}"), &json!(key)));
        let is_changed = |chunk: Vec<u8>| String::from_utf8_lossy(&chunk).contains("ModifyIndex");
        while !is_changed(other_stream.read_chunk().expect("the other session continues")) {}
    }
}

#[test]
fn only_a_successful_sign_in_ends_the_session_that_it_replaces() {
    let agent = start_secured_server("");
    let first = sign_in(&agent, "");
    let status = || send(&agent, &first, "GET", "/v1/agent/self", NO_BODY).status;
    assert_eq!(send(&agent, &first, "POST", "/v1/internal/ui/login", &json!({"Token": "wrong"})).status, 403);
    assert_eq!(status(), 200);
    sign_in(&agent, first.split_inclusive('\n').next().expect("the cookie"));
    assert_eq!(status(), 403);
}

#[test]
fn secrets_in_urls_reach_neither_the_log_nor_the_metrics() {
    let mut agent = start_secured_server("");
    for (method, path) in [("GET", "acl/info/"), ("PUT", "acl/clone/"), ("PUT", "acl/destroy/"), ("PUT", "acl/token/")]
    {
        send(&agent, &token_header(ROOT_TOKEN), method, &format!("/v1/{path}{ROOT_TOKEN}"), &json!({}));
    }
    for query in ["", "?wan=1"] {
        send(
            &agent,
            &token_header(ROOT_TOKEN),
            "PUT",
            &format!("/v1/agent/join/lictor-invitation:{ROOT_TOKEN}{query}"),
            NO_BODY,
        );
    }
    let metrics = send(&agent, &token_header(ROOT_TOKEN), "GET", "/v1/agent/metrics?format=prometheus", NO_BODY);
    let status = metrics.status;
    let metrics = metrics.text();
    assert_eq!(status, 200, "{metrics}");
    for route in ["/v1/acl/token/", "/v1/agent/join/"] {
        assert!(metrics.contains(route), "the metrics lack the requests to {route}: {metrics}");
    }
    assert!(!metrics.contains(ROOT_TOKEN), "{metrics}");
    agent.wait_for_line("/v1/agent/metrics");
    assert_eq!(agent.output_lines().iter().find(|line| line.contains(ROOT_TOKEN)), None);
}

fn start_server(hcl: &str) -> Agent {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-node=s1", &format!("-hcl={hcl}")]);
    agent.wait_for_leadership();
    agent
}

fn start_secured_server(hcl: &str) -> Agent {
    let agent = start_server(&format!(
        r#"acl {{ enabled = true default_policy = "deny" tokens {{ master = "{ROOT_TOKEN}" }} }} {hcl}"#
    ));
    let has_token = || send(&agent, &token_header(ROOT_TOKEN), "GET", "/v1/acl/token/self", NO_BODY).status == 200;
    poll_until(AGENT_TIMEOUT, "the management token", || has_token().then_some(()));
    agent
}

fn start_client(server: &Agent, hcl: &str) -> (Agent, TempDir) {
    let data = tempfile::tempdir().expect("a temporary directory");
    let mut agent =
        Agent::start_member(data.path(), "c1", unique_address(), &[server.address], &[&format!("-hcl={hcl}")]);
    agent.wait_for_line("Adding server");
    (agent, data)
}

/// The header line for a token.
fn token_header(secret: &str) -> String {
    format!("X-Consul-Token: {secret}\r\n")
}

/// Creates a token with these ACL rules, and returns the HTTP header line that sends the token.
fn header_with_new_token(agent: &Agent, name: &str, rules: &str) -> String {
    expect_json_body(&send(
        agent,
        &token_header(ROOT_TOKEN),
        "PUT",
        "/v1/acl/policy",
        &json!({"Name": name, "Rules": rules}),
    ));
    let created = expect_json_body(&send(
        agent,
        &token_header(ROOT_TOKEN),
        "PUT",
        "/v1/acl/token",
        &json!({"Policies": [{"Name": name}]}),
    ));
    token_header(created["SecretID"].as_str().expect("a secret"))
}

/// Signs in to the web UI, and returns the header lines of the new session.
fn sign_in(agent: &Agent, headers: &str) -> String {
    let login = send(agent, headers, "POST", "/v1/internal/ui/login", &json!({"Token": ROOT_TOKEN}));
    let cookie = login.header("set-cookie").and_then(|cookie| cookie.split(';').next()).expect("a cookie");
    format!("Cookie: {cookie}\r\nX-Lictor-UI: signed-in\r\n")
}

/// Sends the head of a request.
fn begin(agent: &Agent, headers: &str, method: &str, path: &str) -> Connection {
    let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
    let head = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
    connection.send(head.as_bytes()).expect("the agent reads");
    connection
}

fn begin_stream(agent: &Agent, headers: &str, path: &str) -> Connection {
    let mut connection = begin(agent, headers, "GET", path);
    assert_eq!(connection.read_response_head().expect("the agent responds").status, 200, "{path}");
    connection
}

fn send(agent: &Agent, headers: &str, method: &str, path: &str, body: &Value) -> Response {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let message =
        format!("{method} {path} HTTP/1.1\r\nHost: agent\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
    connection.send(message.as_bytes()).and_then(|()| connection.read_response()).expect("the agent responds")
}

#[track_caller]
fn expect_json_body(response: &Response) -> Value {
    assert_eq!(response.status, 200, "{}", response.text());
    serde_json::from_str(&response.text()).expect("JSON")
}
