//! A token that may register one service must not be able to use that registration to reach the agent's own token, the
//! capabilities granted to plugins, or other local ports on the agent's host.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::guests::{guest_component, write_file};
use real::http::Connection;
use real::plugins::precompiled_component_path;
use real::pool::poll_until;
use real::servers::start_mock_server;
use serde_json::{Value, json};

use super::api::{
    Api, ROOT_TOKEN, default_deny_acl_flag, eventually, json_str_or_empty, root_token_flag, start_default_deny_server,
};

const WRITE_WEB_RULES: &str = r#"service "web" { policy = "write" } service "web-sidecar-proxy" { policy = "write" }"#;

/// Starts a server that sends this response to every request.
fn start_fixed_response_server(status: &str, headers: &str, body: &str) -> SocketAddr {
    let response =
        format!("HTTP/1.1 {status}\r\n{headers}Content-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
    start_mock_server(move |mut stream| {
        BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        let _ = stream.write_all(response.as_bytes());
    })
}

/// Registers `web` with a check, and returns the check's first output.
fn register_and_await_check_output(caller: &Api, id: &str, mut check: Value) -> String {
    (check["CheckID"], check["Interval"]) = (id.into(), "1s".into());
    caller.call_ok(&format!("PUT agent/service/register {}", json!({"Name": "web", "Check": check})));
    poll_until(AGENT_TIMEOUT, id, || {
        Some(json_str_or_empty(&caller.call_ok("GET agent/checks")[id]["Output"]).to_owned())
            .filter(|it| !it.is_empty())
    })
}

fn reload(directory: &std::path::Path, root: &Api, config: &str) {
    write_config_file(directory, "agent.hcl", config);
    root.call_ok("PUT agent/reload");
}

fn start(directory: &std::path::Path, config: &str) -> (Agent, Api) {
    start_default_deny_server(Binary::Lictor, &["-config-file", &write_config_file(directory, "agent.hcl", config)])
}

#[test]
fn a_check_never_gets_the_default_token_if_it_was_registered_with_a_service_token() {
    let directory = tempfile::tempdir().unwrap();
    let config = format!(
        r#"plugin "http-json" {{ path = {:?} usable_by = ["api"] limits {{ cpu = "2s" }}
            allow {{ urls = ["http://localhost:8500/"] network = ["127.0.0.0/8:*"] }} }}"#,
        precompiled_component_path("http_json")
    );
    let (mut agent, root) = start(directory.path(), &config);
    root.call_ok("PUT kv/pin 4711");
    let reader = root.create_token_with_policy("reader", r#"key "pin" { policy = "read" }"#);
    root.set_agent_token("default", &reader);
    let web = root.create_token_with_policy("web", WRITE_WEB_RULES);
    let url = format!("http://{}:8500/v1/kv/pin?raw", agent.address);
    assert_eq!(Api::of(&agent, "").call("GET kv/pin?raw").text(), "4711");

    let redirect = format!("http://{}/", start_fixed_response_server("302 Found", &format!("Location: {url}\r\n"), ""));
    let forged = json!({"HTTP": url, "Header": {"X-Lictor-Origin": ["file"], "X-Consul-Token": [""]}});
    for (id, check) in [("direct", json!({"HTTP": url})), ("redirect", json!({"HTTP": redirect})), ("forged", forged)] {
        let output = register_and_await_check_output(&web, id, check);
        assert!(output.contains("403 Forbidden"), "{output}");
    }
    let (tx, head) = std::sync::mpsc::channel();
    let proxy = start_mock_server(move |stream| {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let _ = tx.send(lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>());
    });
    register_and_await_check_output(
        &web,
        "proxy",
        json!({"HTTP": format!("http://{proxy}/"), "Header": {"Connection": ["X-Lictor-Origin"]}}),
    );
    let marks: Vec<_> = head.recv().unwrap().into_iter().filter(|line| line.contains("X-Lictor-Origin")).collect();
    assert_eq!(marks, ["X-Lictor-Origin: api"]);
    let own_token = json!({"HTTP": url, "Header": {"X-Consul-Token": [reader.secret]}});
    assert!(register_and_await_check_output(&web, "token", own_token).contains("200 OK"));

    agent.wait_for_line("activated a plugin version");
    let output = register_and_await_check_output(
        &web,
        "plugin",
        json!({"Plugin": "http-json", "Config": {"url": "http://localhost:8500/v1/kv/pin"}}),
    );
    assert!(output.contains("the agent's own API"), "{output}");

    // A check defined in the agent's configuration sends the default token, but does not send it after a redirect.
    let check =
        |id: &str, url: &str| format!("check {{ id = {id:?} name = {id:?} http = {url:?} interval = \"1s\" }}\n");
    reload(directory.path(), &root, &format!("{config}\n{}{}", check("own", &url), check("moved", &redirect)));
    for (id, expected) in [("own", "Output: 4711"), ("moved", "403 Forbidden")] {
        eventually(id, || json_str_or_empty(&root.call_ok("GET agent/checks")[id]["Output"]).contains(expected));
    }
}

#[test]
fn the_usable_by_setting_restricts_a_plugin_to_the_listed_services() {
    let directory = tempfile::tempdir().unwrap();
    let file = write_file(directory.path(), "trivial.wasm", &guest_component("trivial"));
    let config =
        |more: &str| format!(r#"plugin "db" {{ path = {file:?} allow {{ environment = ["PGPASSWORD"] }} {more} }}"#);
    let (mut agent, root) = start(directory.path(), &config(""));
    agent.wait_for_line("activated a plugin version");
    let web = root.create_token_with_policy("web", WRITE_WEB_RULES);
    let register = r#"PUT agent/service/register {"Name": "web", "Check": {"Plugin": "db", "Interval": "1s"}}"#;

    let response = web.call(register);
    assert!(
        response.status == 403 && response.text().contains(r#"add "service:web" to usable_by"#),
        "{}",
        response.text()
    );
    assert_eq!(root.call_ok("GET agent/services"), json!({}));

    reload(directory.path(), &root, &config(r#"usable_by = ["service:web"]"#));
    assert_eq!(register_and_await_check_output(&web, "query", json!({"Plugin": "db"})), "ok");

    reload(directory.path(), &root, &config("usable_by = []"));
    eventually("a denied run", || {
        json_str_or_empty(&web.call_ok("GET agent/checks")["query"]["Output"]).contains("Permission denied")
    });
    assert_eq!(root.call_for_status(register), 403);
}

#[test]
fn a_sidecar_cannot_expose_the_local_port_of_another_service_or_the_agent() {
    let directory = tempfile::tempdir().unwrap();
    let db = start_fixed_response_server("200 OK", "", "rows");
    let app = start_fixed_response_server("200 OK", "", "app");
    let metrics = start_fixed_response_server("200 OK", "", "up");
    let config = "connect { sidecars = true }\n";
    let (mut agent, root) = start(directory.path(), config);
    let web = root.create_token_with_policy("web", WRITE_WEB_RULES);
    let register = |caller: &Api, name: &str, local: SocketAddr| {
        let proxy = json!({"LocalServiceAddress": local.ip(), "LocalServicePort": local.port()});
        let service = json!({"Name": name, "Address": agent.address, "Connect": {"SidecarService": {"Proxy": proxy}}});
        caller.call_for_status(&format!("PUT agent/service/register {service}"))
    };
    assert_eq!(register(&root, "db", db), 200);
    assert_eq!([db, (agent.address, 8500).into(), app].map(|local| register(&web, "web", local)), [403, 403, 200]);
    let peek = json!({"Name": "web", "Check": {"HTTP": format!("http://{db}/"), "Interval": "1s"}});
    assert_eq!(web.call_for_status(&format!("PUT agent/service/register {peek}")), 403);
    let redirect = start_fixed_response_server("302 Found", &format!("Location: http://{db}/\r\n"), "");
    let check = register_and_await_check_output(&web, "peek", json!({"HTTP": format!("http://{redirect}/")}));
    assert!(check.contains("another service of the mesh"), "{check}");

    let path = |(listener, local): (u16, u16)| json!({"Path": "/", "ListenerPort": listener, "LocalPathPort": local});
    let paths = [(22001, db.port()), (22002, 8500), (22003, metrics.port()), (22004, app.port())].map(path);
    web.call_ok(&format!(
        "PUT config {}",
        json!({"Kind": "service-defaults", "Name": "web", "Expose": {"Paths": paths}})
    ));
    agent.wait_for_line("is not the service's own port: add it to shared_ports");
    let address = agent.address;
    let is_open = |port: u16| TcpStream::connect((address, port)).is_ok();
    eventually("the service's own port", || is_open(22004));
    let mut connection = Connection::from_stream(TcpStream::connect((address, 22004)).unwrap()).unwrap();
    assert_eq!(connection.request("GET", "/", b"").unwrap().text(), "app");
    assert_eq!([22001, 22002, 22003].map(is_open), [false; 3]);

    reload(directory.path(), &root, &format!("{config}shared_ports = [{}]", metrics.port()));
    eventually("the shared port", || is_open(22003));
    assert_eq!([22001, 22002].map(is_open), [false; 2]);
}

#[test]
fn a_sidecar_is_refused_a_port_that_another_service_uses_for_its_check() {
    let directory = tempfile::tempdir().unwrap();
    let (_agent, root) = start(directory.path(), "connect { sidecars = true }");
    let (web, shop) = (
        root.create_token_with_policy("web", WRITE_WEB_RULES),
        root.create_token_with_policy("shop", &WRITE_WEB_RULES.replace("web", "shop")),
    );
    let app = start_fixed_response_server("200 OK", "", "app");
    assert!(register_and_await_check_output(&web, "app", json!({"HTTP": format!("http://{app}/")})).contains("200 OK"));

    let upstream = json!({"DestinationName": "db", "LocalBindPort": app.port()});
    for proxy in [json!({"LocalServicePort": app.port()}), json!({"Upstreams": [upstream]})] {
        let service = json!({"Name": "shop", "Port": 1, "Connect": {"SidecarService": {"Proxy": proxy}}});
        let response = shop.call(&format!("PUT agent/service/register {service}"));
        assert!(response.status == 403 && response.text().contains("check of another service"), "{}", response.text());
    }
    let own = json!({"Name": "web", "Port": app.port(), "Connect": {"SidecarService": {}}});
    web.call_ok(&format!("PUT agent/service/register {own}"));
}

/// This test also covers checks that version 0.7 persisted. That version did not store whether a check's token had
/// `agent:write`. Until the agent has looked up the token, it treats such a check as registered without that
/// permission. The checks in this test are registered without it too.
#[test]
fn a_persisted_check_runs_after_a_restart_only_if_its_token_may_use_the_plugin() {
    let directory = tempfile::tempdir().unwrap();
    let file = write_file(directory.path(), "trivial.wasm", &guest_component("trivial"));
    let address = unique_address();
    let start = |more: &str| {
        let config = format!(
            r#"data_dir = {:?} plugin "db" {{ path = {file:?} allow {{ environment = ["PGPASSWORD"] }} {more} }}"#,
            directory.path().join("data")
        );
        let config = write_config_file(directory.path(), "agent.hcl", &config);
        let flags = [
            "-server",
            "-bootstrap",
            "-node=agent",
            &default_deny_acl_flag(""),
            &root_token_flag(),
            "-config-file",
            &config,
        ];
        let mut agent = Agent::start_at(address, Binary::Lictor, &flags);
        agent.wait_for_line("activated a plugin version");
        let root = Api::of(&agent, ROOT_TOKEN);
        eventually("management token", || root.call_for_status("PUT acl/token {}") == 200);
        (agent, root)
    };
    let (agent, root) = start(r#"usable_by = ["api"]"#);
    let admin_rules = format!(r#"{WRITE_WEB_RULES} agent "agent" {{ policy = "write" }}"#);
    for (name, rules) in [("admin", admin_rules.as_str()), ("web", WRITE_WEB_RULES)] {
        let service = json!({"Name": "web", "ID": name, "Check": {"Plugin": "db", "Interval": "1s"}});
        root.create_token_with_policy(name, rules).call_ok(&format!("PUT agent/service/register {service}"));
    }
    agent.kill();

    let (_agent, root) = start("");
    let output = |id: &str| json_str_or_empty(&root.call_ok("GET agent/checks")[id]["Output"]).to_owned();
    eventually("a run of the administrator's check", || output("service:admin") == "ok");
    eventually("a denied run", || output("service:web").contains("Permission denied"));
}

#[test]
fn validate_reports_undefined_secrets_and_an_api_port_in_shared_ports() {
    let directory = tempfile::tempdir().unwrap();
    let config = r#"data_dir = "/data" bind_addr = "127.0.0.1" shared_ports = ["8000-9000"]
        check { name = "meter" http = "http://h/?k=${secret:typo}" interval = "5s" }"#;
    let file = write_config_file(directory.path(), "agent.hcl", config);
    let output = Command::new(Binary::Lictor.path()).args(["validate", &file]).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains(r#"no secret block named "typo""#), "{errors}");
    assert!(errors.contains("shared_ports includes the agent's API port 8500"), "{errors}");
}
