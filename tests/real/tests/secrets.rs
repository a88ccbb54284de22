//! Secrets stay out of the places that more people can read: the log, diagnoses, the catalog and the process list.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{get, request};
use real::plugins::precompiled_component_path;
use real::pool::poll_until;
use real::servers::start_fixed_http_server;
use serde_json::{Value, json};

const ACL_FLAG: &str = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;

const GOSSIP_KEY: &str = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";

#[test]
fn errors_of_templates_show_no_value_and_no_computed_key_name() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path().display();
    let blocks = [
        format!(r#"contents = "{{{{ key `a` | parseInt }}}}" destination = "{folder}/0""#),
        format!(r#"contents = "{{{{ key (printf `app/%s/port` (key `a`)) }}}}" destination = "{folder}/1""#),
        format!(r#"contents = "{{{{ plugin `cat` (key `a`) }}}}" destination = "{folder}/2""#),
        format!(r#"contents = "x" for_each = "key `a` | parseInt" destination = "{folder}/3/{{{{ . }}}}""#),
        format!(r#"contents = "x" for_each = "key `a` | split `,`" destination = "{folder}/4/{{{{ . }}}}/../../x""#),
        format!(r#"contents = "x" command = "false --token=tulip" destination = "{folder}/5""#),
        format!(r#"contents = "{{{{ file (key `a`) }}}}" destination = "{folder}/6""#),
    ];
    let mut agent = start(&[&format!("-hcl={}", blocks.map(|block| format!("template {{ {block} }}\n")).concat())]);
    put(&agent, "/v1/kv/a", "tulip");

    let expected = [
        "1:13: error calling parseInt: invalid syntax",
        "kv.get(app/<hidden>/port)",
        "error calling plugin: the command failed",
        "error calling parseInt",
        "outside the for_each directory",
        "--token=<hidden>",
        "file(<hidden>): the file cannot be read",
    ];
    let states = wait_for_json(&agent, "/v1/agent/templates", |states| {
        expected.iter().enumerate().all(|(place, text)| states[place].to_string().contains(text))
    });
    let all = format!("{states}{}{}", get(agent.address, "/v1/agent/doctor"), whole_log(&mut agent));
    assert!(!all.contains("tulip"), "{all}");
}

#[test]
fn a_renderer_writes_a_secret_to_a_private_file_and_not_to_its_errors() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("out");
    let plugin = precompiled_component_path("minijinja");
    let config = format!(
        r#"plugin "jinja" {{ path = {plugin:?} limits {{ cpu = "2s" wall = "5s" }} }}
        template {{ renderer = "jinja" contents = "{{{{ key('db/password') | int }}}}" destination = {file:?} }}"#
    );
    let mut agent = start(&[&format!("-config-file={}", write_config_file(directory.path(), "a.hcl", &config))]);
    put(&agent, "/v1/kv/db/password", "4711");
    let metadata = poll_until(AGENT_TIMEOUT, "the file", || fs::metadata(&file).ok());
    assert_eq!(metadata.mode() & 0o777, 0o600);

    put(&agent, "/v1/kv/db/password", "tulip");
    let states = wait_for_json(&agent, "/v1/agent/templates", |states| states[0]["Error"] != "");
    let all = format!("{states}{}", whole_log(&mut agent));
    assert!(!all.contains("tulip"), "{all}");
}

#[test]
fn the_log_has_no_key_name_and_no_session_id() {
    let mut agent = start(&[ACL_FLAG]);
    let created = poll_until(AGENT_TIMEOUT, "a session", || {
        let response = request(agent.address, "PUT", "/v1/session/create?token=root", b"");
        serde_json::from_slice::<Value>(&response.body).ok()
    });
    let session = created["ID"].as_str().unwrap();
    let transaction = json!([{"KV": {"Verb": "set", "Key": "tulip", "Value": ""}}]).to_string();
    for (method, path, body) in [
        ("PUT", format!("kv/tulip?acquire={session}&token=root"), ""),
        ("GET", "kv/tulip".to_owned(), ""),
        ("PUT", "kv/tulip".to_owned(), ""),
        ("PUT", "txn".to_owned(), &transaction),
        ("PUT", format!("session/renew/{session}?token=root"), ""),
        ("PUT", format!("session/destroy/{session}?token=root"), ""),
        ("PUT", format!("session/renew/{session}?token=root"), ""),
        ("PUT", format!("kv/tulip?acquire={session}&token=root"), ""),
    ] {
        request(agent.address, method, &format!("/v1/{path}"), body.as_bytes());
    }

    let log = whole_log(&mut agent);
    assert!(!log.contains("tulip") && !log.contains(session), "{log}");
    assert!(log.contains("/v1/kv/<hidden>?acquire=<hidden>") && log.contains("'key:write'"), "{log}");
}

#[test]
fn the_output_of_a_watch_handler_reaches_neither_the_log_nor_doctor() {
    let server = start_fixed_http_server("500 Oops", "tulip");
    let mut agent = start(&[&format!(
        r#"-hcl=watches = [
            {{ type = "key" key = "a" args = ["sh", "-c", "echo tu''lip; exit 3"] }},
            {{ type = "key" key = "a" handler_type = "http" http_handler_config {{ path = "http://{server}/" }} }}]"#
    )]);

    let report = wait_for_json(&agent, "/v1/agent/doctor", |report| {
        ["exit status 3", "500 Oops"].iter().all(|cause| report.to_string().contains(cause))
    });
    let all = format!("{report}{}", whole_log(&mut agent));
    assert!(!all.contains("tulip"), "{all}");
}

#[test]
fn a_check_that_sends_credentials_does_not_publish_the_response() {
    let agent = start(&[]);
    for status in ["200 OK", "429 Slow", "503 Down"] {
        let server = start_fixed_http_server(status, "tulip");
        let url = format!("http://{server}/");
        for (kind, mut check, is_published) in [
            ("plain", json!({"HTTP": format!("{url}?full=1"), "Header": {"Accept": ["text/html"]}}), true),
            ("user", json!({"HTTP": format!("http://u:p@{server}/")}), false),
            ("query", json!({"HTTP": format!("{url}?api_key=1")}), false),
            ("header", json!({"HTTP": url, "Header": {"Cookie": ["a=1"]}}), false),
            ("body", json!({"HTTP": url, "Body": r#"{"password": "sesame"}"#}), false),
        ] {
            let name = format!("{kind} {status}");
            check["Name"] = json!(name);
            check["Interval"] = json!("1s");
            put(&agent, "/v1/agent/check/register", &check.to_string());
            let checks = wait_for_json(&agent, "/v1/agent/checks", |checks| {
                checks[&name]["Output"].to_string().contains("HTTP")
            });
            let output = checks[&name]["Output"].to_string();
            assert!(output.contains(status) && output.contains("tulip") == is_published, "{name}: {output}");
        }
    }
}

#[test]
fn the_process_list_shows_no_gossip_key_invitation_or_token() {
    let directory = tempfile::tempdir().unwrap();
    let data = format!("-data-dir={}", directory.path().display());
    let encrypt = format!("-encrypt={GOSSIP_KEY}");
    // A memory limit makes the agent execute itself again, with the original arguments.
    let limit = r#"-hcl=limits { memory = "512MiB" }"#;
    let mut server = Agent::start(Binary::Lictor, &["-server", "-bootstrap", "-node=s1", &data, &encrypt, limit]);
    server.wait_for_leadership();
    assert!(server.run_cli_ok(&["keyring", "-list"]).contains(GOSSIP_KEY));
    let invitation = server.invite(&[]);
    let data = format!("-data-dir={}", directory.path().join("client").display());
    let token = r#"-hcl=acl { tokens { agent = "tulip" } }"#;
    let client = Agent::start(Binary::Lictor, &["-node=c1", &data, "-join", &invitation, token]);
    wait_for_json(&server, "/v1/agent/members", |members| members[1].is_object());

    let shown = command_line(server.id()) + &command_line(client.id());
    assert!([GOSSIP_KEY, &invitation, "tulip"].iter().all(|secret| !shown.contains(secret)), "{shown}");
    assert!(shown.contains(" -encrypt=***") && shown.contains(&data), "{shown}");
}

#[test]
fn the_process_list_shows_no_token_of_a_watch() {
    let agent = start(&[]);
    let mut command = Command::new(Binary::Lictor.path());
    command.args(["watch", &format!("-http-addr={}:8500", agent.address), "-token=tulip", "-type=key", "-key=a"]);
    let output = command.arg("cat /proc/$PPID/cmdline; kill $PPID").output().unwrap();
    let shown = String::from_utf8_lossy(&output.stdout);
    assert!(shown.contains("-token=*****\0-type=key\0-key=a"), "{shown}");
}

fn start(arguments: &[&str]) -> Agent {
    let mut agent = Agent::start(Binary::Lictor, &[&["-dev", "-log-level=trace"], arguments].concat());
    agent.wait_for_leadership();
    agent
}

fn put(agent: &Agent, path: &str, body: &str) {
    assert_eq!(request(agent.address, "PUT", path, body.as_bytes()).status, 200, "{path}");
}

fn wait_for_json(agent: &Agent, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
    poll_until(AGENT_TIMEOUT, path, || Some(get(agent.address, path)).filter(&is_wanted))
}

/// Returns everything that the agent has logged until now.
fn whole_log(agent: &mut Agent) -> String {
    request(agent.address, "GET", "/v1/end-of-log", b"");
    agent.wait_for_line("/v1/end-of-log");
    agent.output_lines().join("\n")
}

fn command_line(id: u32) -> String {
    fs::read_to_string(format!("/proc/{id}/cmdline")).expect("the process is running").replace('\0', " ")
}
