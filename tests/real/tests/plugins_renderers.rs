//! The renderers in `plugins/`: nginx and HAProxy accept their output, and their templates can read the catalog.

use std::fs;
use std::process::Command;

use real::http::get_until;
use real::plugins::PluginAgent;
use real::servers::nginx_path_directives;
use real::tools::installed_tool_command;
use serde_json::{Value, json};

/// Starts an agent whose catalog contains the agent itself and two instances of the service `web`. Also writes the KV
/// key `color`.
fn start_agent_with_catalog() -> PluginAgent {
    let mut agent = PluginAgent::start(&[]);
    agent.agent.wait_for_leadership();
    // The leader registers itself in the catalog only after logging its leadership.
    get_until(agent.agent.address, "/v1/catalog/service/consul", |found| found[0]["ServiceName"] == "consul");
    let instance = |node: &str, address: &str, zone: &str, weight: u32| {
        let service = json!({"Service": "web", "Port": 8080, "Meta": {"zone": zone}, "Weights": {"Passing": weight, "Warning": 1}});
        json!({"Node": node, "Address": address, "Service": service})
    };
    for body in [instance("edge-1", "10.0.0.1", "a", 3), instance("edge-2", "2001:db8::1", "b", 1)] {
        put(&agent, "/v1/catalog/register", &body);
    }
    put(&agent, "/v1/kv/color", &json!("blue"));
    agent
}

fn put(agent: &PluginAgent, path: &str, body: &Value) {
    let answer = agent.request("PUT", path, body);
    assert_eq!(answer.status, 200, "{path}: {}", answer.text());
}

#[test]
fn nginx_accepts_the_rendered_upstreams() {
    let text = start_agent_with_catalog().render(
        "nginx-upstreams",
        &json!({"services": [{"name": "web", "options": ["least_conn"]}, {"name": "none"}]}),
        "",
    );
    assert!(text.contains("server 10.0.0.1:8080 weight=3;"), "{text}");
    let folder = tempfile::tempdir().expect("a folder");
    let (file, main) = (folder.path().join("upstreams.conf"), folder.path().join("nginx.conf"));
    fs::write(&file, &text).expect("a file");
    let (pid, paths) = (folder.path().join("pid"), nginx_path_directives(folder.path()));
    let config = format!("pid {};\nevents {{}}\nhttp {{ {paths} include {}; }}\n", pid.display(), file.display());
    fs::write(&main, config).expect("a file");
    assert_config_is_accepted(
        installed_tool_command("nginx").args(["-t", "-q", "-e", "stderr", "-c"]).arg(&main),
        &text,
    );
}

#[test]
fn haproxy_accepts_the_rendered_backends() {
    let config = json!({"services": [{"name": "web", "options": ["balance leastconn"], "server_options": "check inter 2s"}, {"name": "none"}]});
    let text = start_agent_with_catalog().render("haproxy-backends", &config, "");
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("haproxy.cfg");
    let defaults = "defaults\n    mode http\n    timeout connect 1s\n    timeout client 1s\n    timeout server 1s\n";
    // HAProxy rejects a configuration that has no listener.
    let frontend = "frontend all\n    bind 127.0.0.1:8080\n    default_backend web\n";
    fs::write(&file, format!("{defaults}{frontend}{text}")).expect("a file");
    assert_config_is_accepted(installed_tool_command("haproxy").args(["-c", "-f"]).arg(&file), &text);
}

#[test]
fn a_minijinja_template_can_read_services_and_keys() {
    let template = "{% for it in service('web') %}\n{{ it.address }}:{{ it.port }} {{ it.node.name }} {{ it.meta.zone }}\n{% endfor %}\n\
                    {{ key('color') }} {{ key('none', 'default') }} {{ greeting }} {{ services()|length }}\n";
    let text = start_agent_with_catalog().render("minijinja", &json!({"vars": {"greeting": "hello"}}), template);
    assert_eq!(text, "10.0.0.1:8080 edge-1 a\n2001:db8::1:8080 edge-2 b\n\"blue\" default hello 2\n");
}

fn assert_config_is_accepted(command: &mut Command, text: &str) {
    let done = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}; run tests/setup first"));
    assert!(done.status.success(), "{}\n{text}", String::from_utf8_lossy(&done.stderr));
}
