//! How an operator learns that a template cannot work: from `lictor validate`, `/v1/agent/templates`, the
//! `template.failing` gauge and `lictor doctor`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use real::http::get;
use serde_json::{Value, json};

use super::vault::MockVault;
use super::*;

/// Starts an agent whose templates have these contents.
pub(super) fn start_agent_with_templates(folder: &Path, config: &str, templates: &[&str]) -> Agent {
    let block = |(place, text)| {
        format!("\ntemplate {{ contents = {text:?} destination = \"{}/out{place}\" }}", folder.display())
    };
    let config = config.to_owned() + &templates.iter().enumerate().map(block).collect::<String>();
    let config = format!("-config-file={}", write_config_file(folder, "agent.hcl", &config));
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &config]);
    agent.wait_for_leadership();
    agent
}

/// Waits until the first template's error contains `text`. If `text` is empty, waits until that template has no error.
/// Returns the states of all templates.
fn wait_for_error(agent: &Agent, text: &str) -> Value {
    poll_until(AGENT_TIMEOUT, &format!("the error {text:?}"), || {
        let states = get(agent.address, "/v1/agent/templates");
        let error = states[0]["Error"].as_str()?;
        let is_expected = error.contains(text) && error.is_empty() == text.is_empty();
        is_expected.then_some(states)
    })
}

fn failing_template_count(agent: &Agent) -> f64 {
    let metrics = get(agent.address, "/v1/agent/metrics");
    let gauges = metrics["Gauges"].as_array().expect("a list of gauges").iter();
    let ours = gauges.filter(|gauge| gauge["Name"].as_str().is_some_and(|name| name.ends_with("template.failing")));
    ours.filter_map(|gauge| gauge["Value"].as_f64()).sum()
}

/// Returns the finding of `lictor doctor` about the first template.
fn doctor_finding(agent: &Agent) -> String {
    let mut command = Command::new(Binary::Lictor.path());
    command.args(["doctor", "-format=json"]).env("CONSUL_HTTP_ADDR", format!("{}:8500", agent.address));
    let report: Value = serde_json::from_slice(&command.output().expect("the binary starts").stdout).expect("JSON");
    let problems = report["Problems"].as_array().expect("a list of problems").iter().map(Value::to_string);
    problems.filter(|problem| problem.contains("/out0")).collect()
}

#[test]
fn a_template_reports_an_error_while_vault_is_sealed() {
    let directory = tempfile::tempdir().unwrap();
    let is_sealed = Arc::new(AtomicBool::new(false));
    let sealed = Arc::clone(&is_sealed);
    let vault = MockVault::start(move |_, _| match sealed.load(Ordering::SeqCst) {
        true => (503, json!({"errors": ["Vault is sealed, t0ken"]})),
        false => (200, json!({"data": {"password": "hunter2"}})),
    });
    let config = format!(
        r#"vault {{ address = "{}" token = "t0ken" renew_token = false default_lease_duration = "1s"
        retry {{ max_backoff = "250ms" }} }}"#,
        vault.url
    );
    let agent = start_agent_with_templates(
        directory.path(),
        &config,
        &[r#"{{ (secret "app").Data.password }}"#, r#"{{ key "k" }}"#],
    );
    wait_for_file_content(&directory.path().join("out0"), "hunter2");

    is_sealed.store(true, Ordering::SeqCst);
    let states = wait_for_error(&agent, "vault.read(app): Vault responded with status 503: Vault is sealed");
    assert_eq!(states[1]["Error"], "", "a missing key is no error");
    assert_eq!(failing_template_count(&agent), 1.0);
    let report = doctor_finding(&agent);
    assert!(report.contains("Vault is sealed") && report.contains("Vault token"), "{report}");
    for unwanted in ["acl.tokens.default", "t0ken", "hunter2"] {
        assert!(!format!("{report}{states}").contains(unwanted), "{report}{states}");
    }

    is_sealed.store(false, Ordering::SeqCst);
    wait_for_error(&agent, "");
    assert_eq!((failing_template_count(&agent), doctor_finding(&agent)), (0.0, String::new()));
}

#[test]
fn a_template_reports_an_error_while_acls_deny_access_to_its_key() {
    let directory = tempfile::tempdir().unwrap();
    let config = r#"acl { enabled = true default_policy = "allow" tokens { initial_management = "root" } }"#;
    let agent = start_agent_with_templates(
        directory.path(),
        config,
        &[r#"{{ if keyExists "on" }}{{ key "private" }}{{ end }}"#],
    );
    let as_root = |path: &str, body: Value| {
        poll_until(AGENT_TIMEOUT, path, || {
            let path = format!("{path}?token=root");
            let response = real::http::request(agent.address, "PUT", &path, body.to_string().as_bytes());
            (response.status == 200).then_some(())
        });
    };
    let anonymous = "/v1/acl/token/00000000-0000-0000-0000-000000000002";
    as_root("/v1/acl/policy", json!({"Name": "deny", "Rules": r#"key "private" { policy = "deny" }"#}));
    as_root(anonymous, json!({"Policies": [{"Name": "deny"}]}));
    put(agent.address, "/v1/kv/on", "1");
    wait_for_error(&agent, "kv.get(private): Unexpected response code: 403");
    assert_eq!(failing_template_count(&agent), 1.0);
    assert!(doctor_finding(&agent).contains("acl.tokens.default"));

    as_root(anonymous, json!({"Policies": []}));
    assert_eq!(wait_for_error(&agent, "")[0]["WaitsFor"], json!(["kv.get(private)"]));
    assert_eq!(failing_template_count(&agent), 0.0);
}

#[test]
fn the_validate_command_warns_about_unusable_templates_and_addresses() {
    let directory = tempfile::tempdir().unwrap();
    let template = |text: &str| format!(r#"template {{ contents = {text:?} destination = "out" }}"#);
    let with_vault = template(r#"{{ secret "a" }}"#) + r#" vault { address = "http://127.0.0.1:8200" }"#;
    for (config, expected) in [
        (template("{{ kee 1 }}"), r#"function "kee" not defined"#),
        (template("{{ if 1 }}"), "the template for out cannot be rendered"),
        (template(r#"{{ secret "a" }}"#), "add a vault block"),
        (r#"template { source = "absent" destination = "out" }"#.to_owned(), "open absent"),
        (r#"retry_join = ["a", "provder=k8s token=hunter2"]"#.to_owned(), "retry_join[1] is not"),
        (r#"telemetry { statsd_address = "localhost" }"#.to_owned(), "has no port"),
        (with_vault, ""),
        (template(r#"secret {{ key "secret" }}"#), ""),
        (r#"retry_join = ["a.b:1", "::1"] telemetry { statsd_address = "localhost:8125" }"#.to_owned(), ""),
    ] {
        write_config_file(
            directory.path(),
            "agent.hcl",
            &format!("data_dir = \"d\"\nbind_addr = \"127.0.0.1\"\n{config}"),
        );
        let mut command = Command::new(Binary::Lictor.path());
        let (code, text) =
            exit_code_and_stderr(&command.args(["validate", "agent.hcl"]).current_dir(&directory).output().unwrap());
        assert!(code == Some(0) && text.contains(expected) && !text.contains("hunter2"), "{config}: {text}");
        assert_eq!(text.is_empty(), expected.is_empty(), "{config}: {text}");
    }
}

#[test]
fn a_deleted_key_is_a_finding_until_it_is_back() {
    let directory = tempfile::tempdir().unwrap();
    let mut agent = start_agent_with_templates(directory.path(), "", &[r#"{{ key "k" }}"#]);
    put(agent.address, "/v1/kv/k", "1");
    wait_for_file_content(&directory.path().join("out0"), "1");

    agent.run_cli_ok(&["kv", "delete", "k"]);

    agent.wait_for_line("files are not being updated: templates are waiting for kv.");
    assert!(doctor_finding(&agent).contains("is no longer updated"), "{}", doctor_finding(&agent));
    put(agent.address, "/v1/kv/k", "2");
    wait_for_file_content(&directory.path().join("out0"), "2");
    assert_eq!(doctor_finding(&agent), "");
}

#[test]
fn a_vanished_field_is_an_error_and_keeps_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let agent = start_agent_with_templates(directory.path(), "", &[r#"{{ (key "k" | parseJSON).user }}"#]);
    put(agent.address, "/v1/kv/k", r#"{"user": "a"}"#);
    wait_for_file_content(&directory.path().join("out0"), "a");

    put(agent.address, "/v1/kv/k", r#"{"name": "a"}"#);

    wait_for_error(&agent, "error_on_missing_key");
    assert_eq!(fs::read_to_string(directory.path().join("out0")).unwrap(), "a");
}

#[test]
fn a_failed_check_says_why_without_the_values_in_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let shown = directory.path().display();
    let config = format!(
        r#"template {{
          contents     = "pasword {{{{ key \"k\" }}}}"
          destination  = "{shown}/out"
          check        = "echo unknown directive $(sh {{{{.config}}}}) >&2; false"
          check_config = "cat {{{{.src}}}}"
        }}"#
    );
    let agent = start_agent_with_templates(directory.path(), &config, &[]);

    put(agent.address, "/v1/kv/k", "sesame");

    wait_for_error(&agent, "status: 1: unknown directive pasword <hidden>");
    poll_until(AGENT_TIMEOUT, "the removal of the temporary files", || {
        (fs::read_dir(directory.path()).unwrap().count() == 1).then_some(())
    });
}
