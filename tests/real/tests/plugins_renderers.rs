//! The renderers in `plugins/`: nginx and HAProxy accept their output, and their templates can read the catalog.
//! Jinja templates give the same text as in Jinja2 and Ansible.

use std::fs;
use std::process::Command;

use real::http::get_until;
use real::plugins::{PluginAgent, lictor_command, precompiled_component_path};
use real::servers::nginx_path_directives;
use real::tools::{expect_success, installed_tool_command, tools_dir};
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
    let file = folder.path().join("upstreams.conf");
    let main = folder.path().join("nginx.conf");
    fs::write(&file, &text).expect("a file");
    let pid = folder.path().join("pid");
    let paths = nginx_path_directives(folder.path());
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

#[test]
fn an_ansible_variable_can_read_a_key_whose_value_stays_data() {
    let agent = start_agent_with_catalog();
    put(&agent, "/v1/kv/motd", &json!("{{ 6 * 7 }}"));
    let config = r#"{"dialect": "ansible", "vars": {"motd": "{{ key('motd') }}", "all": "{{ [motd] }}"}}"#;
    let text = run_minijinja(&format!("{}:8500", agent.agent.address), config, "{{ all[0] }}");
    assert_eq!(text.as_deref(), Ok(r#""{{ 6 * 7 }}""#));
}

#[test]
fn minijinja_renders_as_jinja2_does() {
    assert_cases_match_reference("jinja2");
}

#[test]
fn minijinja_renders_as_ansible_does() {
    assert_cases_match_reference("ansible");
}

#[test]
fn minijinja_keeps_the_order_of_rules_by_default() {
    let template = "{% for who in rules %}{{ rules[who] }} {{ who }}{{ ';' if loop.nextitem is defined }}{% endfor %}";
    let config = r#"{"vars": {"rules": {"office": "allow", "all": "deny"}}}"#;
    assert_eq!(run_minijinja("", config, template).as_deref(), Ok("allow office;deny all"));
}

#[test]
fn a_minijinja_error_names_the_line_and_hides_values() {
    let agent = start_agent_with_catalog();
    let address = format!("{}:8500", agent.agent.address);
    for (template, expected) in [
        ("\n{{ key('absent') }}", "line 2: key absent does not exist"),
        ("\n{{ key(key('color')) }}", "line 2: key (hidden) does not exist"),
        ("\n\n{{ port }}", "line 3: `port` is undefined"),
    ] {
        let error = run_minijinja(&address, "{}", template).expect_err(template);
        // In other lines, `plugin run` lists the keys that were read.
        assert!(error.lines().any(|line| line.contains(expected) && !line.contains("blue")), "{error}");
    }
}

/// Renders each template in `jinja/DIALECT.txt` with the real program and with the plugin.
fn assert_cases_match_reference(dialect: &str) {
    let home = tempfile::tempdir().expect("a directory");
    let reference = Command::new(tools_dir().join("python/bin/python"))
        .args([concat!(env!("CARGO_MANIFEST_DIR"), "/jinja/reference.py"), dialect])
        .env("ANSIBLE_HOME", home.path())
        .output();
    let cases = expect_success(reference.expect("run tests/setup first"));
    let cases: Vec<(String, String)> = serde_json::from_str(&cases).expect("templates and their results");
    // Not `json!`, which would sort the maps.
    let vars = include_str!("../jinja/vars.json");
    let files = include_str!("../jinja/files.json");
    let config = format!(r#"{{"dialect": "{dialect}", "vars": {vars}, "files": {files}}}"#);
    let compare = |(template, expected): &(String, String)| {
        let found = run_minijinja("", &config, template);
        (found.as_ref() != Ok(expected)).then(|| format!("{template}\n  expected {expected:?}\n  found {found:?}\n"))
    };
    let differences: String = cases.iter().filter_map(compare).collect();
    assert!(!cases.is_empty() && differences.is_empty(), "{differences}");
}

/// Returns the rendered text or the error. `address` is needed only if the template reads the catalog.
fn run_minijinja(address: &str, config: &str, template: &str) -> Result<String, String> {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("template"), template).expect("a file");
    let done = lictor_command(&["plugin", "run", "-cpu=2s", "-template=template", "-out=.", "-config", config])
        .arg(precompiled_component_path("minijinja"))
        .env("CONSUL_HTTP_ADDR", address)
        .current_dir(&directory)
        .output()
        .expect("the binary can be started");
    if !done.status.success() {
        return Err(String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned());
    }
    Ok(fs::read_to_string(directory.path().join("out")).expect("the renderer's file"))
}

fn assert_config_is_accepted(command: &mut Command, text: &str) {
    let done = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}; run tests/setup first"));
    assert!(done.status.success(), "{}\n{text}", String::from_utf8_lossy(&done.stderr));
}
