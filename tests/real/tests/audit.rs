//! The audit log of real agents.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{Connection, Response, get, request};
use real::namespaces::FixedSizeDisk;
use real::pool::poll_until;
use serde_json::{Value, json};

const ROOT_TOKEN: &str = "7c1b9d4e-52a6-4c8e-b3f1-0a9d8e7f6c5b";
const ENABLE_AUDIT_FLAG: &str = "-hcl=audit { enabled = true }";

fn acl_flag_with_tokens(tokens: &str) -> String {
    format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}"#)
}

fn start_server(root: &Path, name: &str, more: &[&str]) -> Agent {
    let arguments = [&["-server", "-bootstrap", ENABLE_AUDIT_FLAG], more].concat();
    let mut server = Agent::start_member(root, name, unique_address(), &[], &arguments);
    server.wait_for_leadership();
    server
}

fn start_secured_server(root: &Path, name: &str, more: &[&str]) -> Agent {
    let acl = acl_flag_with_tokens(&format!(r#"initial_management = "{ROOT_TOKEN}" agent = "{ROOT_TOKEN}""#));
    start_server(root, name, &[&[acl.as_str()], more].concat())
}

fn send(address: Ipv4Addr, method: &str, path: &str, headers: &str, body: &str) -> Response {
    let mut connection = Connection::open(address).expect("the agent listens");
    let head = format!("{method} {path} HTTP/1.1\r\nHost: agent\r\n{headers}Content-Length: {}\r\n", body.len());
    connection.send(format!("{head}\r\n{body}").as_bytes()).expect("an open connection");
    connection.read_response().expect("a response")
}

fn send_as_root(address: Ipv4Addr, method: &str, path: &str, body: &str) -> Response {
    send(address, method, path, &format!("X-Consul-Token: {ROOT_TOKEN}\r\n"), body)
}

fn json_of(response: &Response) -> Value {
    serde_json::from_str(&response.text()).unwrap_or_else(|_| panic!("not JSON: {}", response.text()))
}

fn log_text(directory: &Path) -> String {
    let entries = fs::read_dir(directory).expect("the directory of the audit log");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("a directory entry").path()).collect();
    paths.sort();
    paths.iter().map(|path| fs::read_to_string(path).expect("a readable file")).collect()
}

/// Returns the payload of each complete line of the audit log in `directory`.
fn events(directory: &Path) -> Vec<Value> {
    let text = log_text(directory);
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.map(|line| serde_json::from_str::<Value>(line).expect("a line of JSON")["payload"].take()).collect()
}

/// Waits for the audit event that records the completion of a request.
fn wait_for_completed_event(directory: &Path, method: &str, endpoint: &str) -> Value {
    poll_until(AGENT_TIMEOUT, &format!("an audit event for {method} {endpoint}"), || {
        events(directory).into_iter().rfind(|event| {
            let request = &event["request"];
            event["stage"] == "OperationComplete" && request["operation"] == method && request["endpoint"] == endpoint
        })
    })
}

fn accessor_and_status(event: &Value) -> Value {
    json!([event["auth"]["accessor_id"], event["response"]["status"]])
}

#[test]
fn an_audit_event_includes_the_accessor_id_but_no_secrets() {
    let root = tempfile::tempdir().unwrap();
    let (server, log) = (start_secured_server(root.path(), "server", &[]), root.path().join("server/audit"));
    let token = json_of(&send_as_root(server.address, "PUT", "/v1/acl/token", r#"{"Description": "intern"}"#));
    let accessor = token["AccessorID"].as_str().unwrap();
    let secret = token["SecretID"].as_str().unwrap();

    request(server.address, "DELETE", &format!("/v1/kv/prices?recurse&token={secret}&key={secret}"), b"");
    let denied = wait_for_completed_event(&log, "DELETE", "/v1/kv/prices");
    assert_eq!(accessor_and_status(&denied), json!([accessor, "403"]));
    assert_eq!(denied["auth"]["description"], "intern");
    assert_eq!(denied["request"]["query_params"], json!({"recurse": ""}));
    assert!(events(&log).iter().any(|event| event["id"] == denied["id"] && event["stage"] == "OperationStart"));

    for path in ["/v1/acl/info/$", "/v1/acl/token/$", "/v1/query/$/execute", "/v1/stream?q=/v1/kv/a%3Ftoken=$&dc=x"] {
        send_as_root(server.address, "PUT", &path.replace('$', secret), "");
    }
    send_as_root(server.address, "PUT", &format!("/v1/agent/join/lictor-invitation:{secret}"), "");
    send_as_root(server.address, "PUT", "/v1/kv/password", secret);
    let path = format!("/v1/acl/token/{accessor}");
    send_as_root(server.address, "DELETE", &path, "");
    assert_eq!(wait_for_completed_event(&log, "DELETE", &path)["response"]["status"], "200");
    let text = log_text(&log);
    assert!(!text.contains(secret) && !text.contains(ROOT_TOKEN), "{text}");
}

#[test]
fn the_audit_log_redacts_a_secret_in_a_mistyped_url_but_keeps_policy_and_session_ids() {
    let root = tempfile::tempdir().unwrap();
    let server = start_secured_server(root.path(), "server", &[]);
    let acl = acl_flag_with_tokens(&format!(r#"agent = "{ROOT_TOKEN}""#));
    let mut client =
        Agent::start_member(root.path(), "till", unique_address(), &[server.address], &[ENABLE_AUDIT_FLAG, &acl]);
    client.wait_for_line("Synced node info");
    let create = |kind: &str, body: &str| json_of(&send_as_root(server.address, "PUT", kind, body));
    let token = create("/v1/acl/token", "{}");
    let policy = create("/v1/acl/policy", r#"{"Name": "p"}"#);
    let secret = token["SecretID"].as_str().unwrap();

    let mistyped = ["/v1/acl/tokens/$", "/v1/acl/policy/$", "/v1/acl/token$", "/v1/acls/token/$", "/v2/acl/token/$"];
    for path in mistyped {
        send_as_root(client.address, "GET", &path.replace('$', secret), "");
    }
    for path in mistyped.into_iter().chain(["/v1/session/info/$", "/v1/kv/a?acquire=$"]) {
        send_as_root(server.address, "GET", &path.replace('$', secret), "");
    }
    let policy_path = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap());
    let session_path = "/v1/session/destroy/40e4a748-2192-161a-0510-9bf59fe950b9";
    send_as_root(server.address, "DELETE", &policy_path, "");
    send_as_root(client.address, "PUT", session_path, "");

    wait_for_completed_event(&root.path().join("server/audit"), "DELETE", &policy_path);
    for log in ["server/audit", "till/audit"].map(|name| root.path().join(name)) {
        wait_for_completed_event(&log, "PUT", session_path);
        assert!(!log_text(&log).contains(secret), "{}", log_text(&log));
    }
}

#[test]
fn no_events_are_written_to_an_audit_file_after_it_is_renamed() {
    let root = tempfile::tempdir().unwrap();
    let (server, log) = (start_server(root.path(), "server", &[]), root.path().join("server/audit"));
    // Test both kinds of rotation: after logrotate renames the log file, it may or may not create an empty file under
    // the old name.
    for (key, is_replaced) in [("/v1/kv/a", false), ("/v1/kv/b", true)] {
        request(server.address, "GET", key, b"");
        wait_for_completed_event(&log, "GET", key);
        let current = fs::read_dir(&log).unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
        let renamed = current.with_extension("json.1");
        fs::rename(&current, &renamed).unwrap();
        if is_replaced {
            fs::write(&current, "").unwrap();
        }
        let before = fs::read_to_string(&renamed).unwrap();
        request(server.address, "PUT", key, b"1");
        wait_for_completed_event(&log, "PUT", key);
        assert_eq!(fs::read_to_string(&renamed).unwrap(), before);
    }
}

#[test]
fn a_denied_web_ui_request_is_logged_with_the_token_accessor_id() {
    let root = tempfile::tempdir().unwrap();
    let (server, log) = (start_secured_server(root.path(), "server", &["-ui"]), root.path().join("server/audit"));
    let accessor = json_of(&send_as_root(server.address, "GET", "/v1/acl/token/self", ""))["AccessorID"].take();
    let login = send(server.address, "POST", "/v1/internal/ui/login", "", &json!({"Token": ROOT_TOKEN}).to_string());
    let cookie = login.header("set-cookie").unwrap().split(';').next().unwrap();
    send(server.address, "GET", "/v1/snapshot", &format!("X-Lictor-UI: signed-in\r\nCookie: {cookie}\r\n"), "");
    let event = wait_for_completed_event(&log, "GET", "/v1/snapshot");
    assert_eq!(accessor_and_status(&event), json!([accessor, "403"]));
    assert_eq!(event["request"]["ui_session"], true);
    let text = log_text(&log);
    assert!(!text.contains(ROOT_TOKEN) && !text.contains(cookie.split_once('=').unwrap().1), "{text}");
}

#[test]
fn client_agent_and_server_both_audit_forwarded_api_requests_but_not_internal_requests() {
    let root = tempfile::tempdir().unwrap();
    let server = start_secured_server(root.path(), "server", &[]);
    let accessor = json_of(&send_as_root(server.address, "GET", "/v1/acl/token/self", ""))["AccessorID"].take();
    let acl = acl_flag_with_tokens(&format!(r#"default = "{ROOT_TOKEN}""#));
    let rendered = root.path().join("rendered");
    let template =
        format!(r#"-hcl=template {{ contents = "{{{{ keyOrDefault `a` `none` }}}}" destination = {rendered:?} }}"#);
    let client = Agent::start_member(
        root.path(),
        "till",
        unique_address(),
        &[server.address],
        &[ENABLE_AUDIT_FLAG, &acl, &template],
    );
    let wait_for_rendered = |text: &str| {
        poll_until(AGENT_TIMEOUT, "the template", || (fs::read_to_string(&rendered).ok()? == text).then_some(()));
    };
    wait_for_rendered("none");
    assert_eq!(request(client.address, "PUT", "/v1/kv/a", b"1").status, 200);
    wait_for_rendered("1");
    request(client.address, "DELETE", "/v1/kv/b", b"");

    for (name, forwarded_by, count) in [("till", Value::Null, 4), ("server", json!("till"), 6)] {
        let log = root.path().join(name).join("audit");
        let event = wait_for_completed_event(&log, "DELETE", "/v1/kv/b");
        assert_eq!(accessor_and_status(&event), json!([accessor, "200"]), "{name}");
        assert_eq!(event["request"]["forwarded_by"], forwarded_by, "{name}");
        assert_eq!(events(&log).len(), count, "{}", log_text(&log));
    }
}

#[test]
fn requests_between_a_hub_and_a_site_are_audited_by_the_receiver() {
    let root = tempfile::tempdir().unwrap();
    let hub = start_secured_server(root.path(), "hub", &["-datacenter=hub"]);
    let accessor = json_of(&send_as_root(hub.address, "GET", "/v1/acl/token/self", ""))["AccessorID"].take();
    let (_, invitation) = hub.run_cli(&["invite", "-site", &format!("-token={ROOT_TOKEN}")]);
    let invitation = invitation.lines().next().unwrap();
    let site = start_server(root.path(), "shop", &["-datacenter=shop", "-retry-join-wan", invitation]);
    poll_until(AGENT_TIMEOUT, "a write to the site", || {
        (send_as_root(hub.address, "PUT", "/v1/kv/a?dc=shop", "1").status == 200).then_some(())
    });
    let site_log = root.path().join("shop/audit");
    let from_hub = wait_for_completed_event(&site_log, "PUT", "/v1/kv/a");
    assert_eq!(accessor_and_status(&from_hub), json!([format!("hub:{}", accessor.as_str().unwrap()), "200"]));
    assert!(
        events(&site_log).iter().all(|event| event["request"]["endpoint"] == "/v1/kv/a"),
        "{}",
        log_text(&site_log)
    );

    request(site.address, "PUT", "/v1/kv/b?dc=hub", b"1");
    let hub_log = root.path().join("hub/audit");
    assert_eq!(
        accessor_and_status(&wait_for_completed_event(&hub_log, "PUT", "/v1/kv/b")),
        json!(["site:shop", "403"])
    );
    let from_site = events(&hub_log).into_iter().filter(|event| event["auth"]["accessor_id"] == "site:shop");
    assert_eq!(from_site.count(), 2, "{}", log_text(&hub_log));
    assert!(!log_text(&hub_log).contains(invitation));
}

#[test]
fn audit_events_are_dropped_only_while_the_disk_is_full() {
    let disk = FixedSizeDisk::mount_with_mib(1);
    let log = disk.path().join("audit");
    let sink = format!(r#"-hcl=audit {{ enabled = true sink "small" {{ path = {:?} }} }}"#, log.join("audit.json"));
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &sink]);
    agent.wait_for_leadership();
    request(agent.address, "PUT", "/v1/kv/before", b"1");
    wait_for_completed_event(&log, "PUT", "/v1/kv/before");
    disk.fill();
    poll_until(AGENT_TIMEOUT, "a dropped event", || {
        assert_eq!(request(agent.address, "PUT", "/v1/kv/during", b"1").status, 200);
        let gauges = get(agent.address, "/v1/agent/metrics")["Gauges"].take();
        let is_dropped = |gauge: &&Value| gauge["Name"].as_str().is_some_and(|name| name.ends_with("audit.dropped"));
        (gauges.as_array()?.iter().find(is_dropped)?["Value"].as_f64()? > 0.0).then_some(())
    });
    agent.wait_for_line("could not write the audit log");
    disk.remove_filler_file();
    request(agent.address, "PUT", "/v1/kv/after", b"1");
    wait_for_completed_event(&log, "PUT", "/v1/kv/after");
    assert!(events(&log).iter().any(|event| event["type"] == "EventsDropped" && event["count"].as_u64() > Some(0)));
}
