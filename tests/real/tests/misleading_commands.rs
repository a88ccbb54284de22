//! Commands do not report a success or an empty result that is not true.

use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::pool::poll_until;

const ACLS: &str =
    r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" } }"#;

/// Returns the exit code, the standard output and the standard error of a command line.
fn run(agent: &Agent, line: &str) -> (i32, String, String) {
    let mut command = Command::new(Binary::Lictor.path());
    command.args(line.split(' ')).env_clear().env("CONSUL_HTTP_ADDR", format!("{}:8500", agent.address));
    let done = command.output().expect("the binary starts");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (done.status.code().expect("an exit code"), text(done.stdout), text(done.stderr))
}

fn wait_for_output(agent: &Agent, line: &str, text: &str) {
    poll_until(AGENT_TIMEOUT, line, || run(agent, line).1.contains(text).then_some(()));
}

#[track_caller]
fn assert_fails(agent: &Agent, line: &str, error: &str) {
    let (code, out, err) = run(agent, line);
    assert!(code == 1 && out.is_empty() && err.contains(error), "{line}: {code} {out}{err}");
}

#[test]
fn deregistering_fails_for_a_name_warns_at_the_wrong_agent_and_can_be_repeated() {
    let folder = tempfile::tempdir().unwrap();
    let server = Agent::start_member(folder.path(), "s1", unique_address(), &[], &["-server", "-bootstrap"]);
    let client = Agent::start_member(folder.path(), "c1", unique_address(), &[server.address], &[]);
    wait_for_output(&client, "services register -name=web -id=web-1", "Registered");
    wait_for_output(&server, "catalog services", "web");

    assert_fails(&client, "services deregister -id=web", r#"Use -id="web-1""#);
    assert_fails(&client, "services deregister -datacenter=dc2 -id=web-1", "the agent is in datacenter dc1");
    for (agent, word) in [(&client, "web-1"), (&client, "web"), (&client, "s1"), (&server, "web")] {
        assert_fails(agent, &format!("maint -enable {word}"), "-service=ID");
    }
    assert_fails(&client, "maint -enable -reason=disk web-1", "-service=ID");
    assert_fails(&client, "operator raft transfer-leader s1", "-id=SERVER_ID");
    client.run_cli_ok(&["maint", "-disable", "c1"]);
    client.run_cli_ok(&["kv", "put", "options", "-token-file=/x -v"]);
    assert!(run(&client, "kv put options --release").2.contains("stored as the value"));
    assert_eq!(run(&client, "kv get options").1, "--release\n");
    for id in ["web", "web-1"] {
        let (code, _, warning) = run(&server, &format!("services deregister -id={id}"));
        assert!(code == 0 && warning.contains(r#"as "web-1" on node c1"#), "{code} {warning}");
    }

    // Another node's instance with the same ID causes no warning on a repetition.
    server.run_cli_ok(&["services", "register", "-name=web", "-id=web-1"]);
    for id in ["web-1", "web-1", "never\"seen"] {
        let expected = (0, format!("Deregistered service: {id}\n"), String::new());
        assert_eq!(run(&server, &format!("services deregister -datacenter=dc1 -id={id}")), expected);
    }
}

#[test]
fn maintenance_ignores_a_word_that_names_no_service_or_node() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    for word in ["", "all"] {
        agent.run_cli_ok(&["maint", "-enable", "kernel upgrade"]);
        assert!(run(&agent, "maint").1.starts_with("Node:"));

        let (code, _, warning) = run(&agent, &format!("maint -disable {word}"));

        assert!(code == 0 && warning.contains("ignored"), "{word}: {code} {warning}");
        assert_eq!(run(&agent, "maint").1, "");
    }
}

#[test]
fn validation_skips_a_backup_file_that_a_wildcard_names() {
    let folder = tempfile::tempdir().unwrap();
    let validate = |names: &[&str]| {
        let text = r#"data_dir = "data" bind_addr = "127.0.0.1" client_addr = "127.0.0.1""#;
        names.iter().for_each(|name| std::fs::write(folder.path().join(name), text).unwrap());
        let done =
            Command::new(Binary::Lictor.path()).arg("validate").args(names).current_dir(&folder).output().unwrap();
        (done.status.success(), String::from_utf8(done.stderr).unwrap())
    };
    for backup in ["a.hcl.dpkg-old", "b.hcl.rpmsave", "a.hcl~", "a.hcl.2026-01-02"] {
        let (is_valid, warnings) = validate(&["a.hcl", backup]);
        assert!(is_valid && warnings.contains(&format!("skipping file {backup}")), "{warnings}");
    }
    for names in [&["a.hcl", "b.conf"][..], &["a.hcl.dpkg-old"]] {
        let (is_valid, error) = validate(names);
        assert!(!is_valid && error.contains("may restrict access"), "{error}");
    }
}

#[test]
fn hidden_results_and_denials_are_explained_on_standard_error() {
    let agent = Agent::start(Binary::Lictor, &["-dev", ACLS]);
    wait_for_output(&agent, "kv put -token=root app/a 1", "Success");
    wait_for_output(&agent, "catalog services -token=root", "consul");
    for (command, argument, code, out) in [
        ("members", "", 2, ""),
        ("kv export", "", 0, "[]\n"),
        ("kv get -keys", " app/", 0, ""),
        // The warning does not reveal whether a hidden key exists.
        ("kv get -recurse", " absent/", 0, ""),
        ("catalog services", "", 0, ""),
    ] {
        let hidden = run(&agent, &format!("{command}{argument}"));
        assert_eq!((hidden.0, hidden.1.as_str()), (code, out), "{command}");
        assert!(hidden.2.contains("ACLs hide") && hidden.2.contains("CONSUL_HTTP_TOKEN"), "{command}: {}", hidden.2);
        assert_eq!(run(&agent, &format!("{command} -token=root{argument}")).2, "");
    }
    assert_fails(&agent, "kv put app/a 2", r#"anonymous token lacks permission 'key:write' on "app/a""#);
    agent.run_cli_ok(&["services", "register", "-token=root", "-name=api", "-id=api-1"]);
    assert_fails(&agent, "services deregister -id=api", "Set CONSUL_HTTP_TOKEN");
    assert!(run(&agent, "keyring -list").2.contains("lacks permission 'keyring:read'"));
    let replicated = br#"{"Name": "copy", "SourceDatacenter": "dc2"}"#;
    let stored = real::http::request(agent.address, "PUT", "/v1/acl/policy?token=root", replicated);
    assert!(stored.status == 200 && !stored.text().contains("dc2"), "{}", stored.text());
    assert_fails(&agent, "acl token list", "lacks permission 'acl:read')\nHint: no ACL token");
    assert_fails(&agent, "config read -kind=service-defaults -name=web", r#"'service:read' on "web""#);
}

#[test]
fn joining_a_datacenter_by_its_address_asks_for_an_invitation() {
    let [mut one, mut other] =
        ["-datacenter=a", "-datacenter=b"].map(|flag| Agent::start(Binary::Lictor, &["-dev", flag]));
    one.wait_for_leadership();
    other.wait_for_leadership();
    assert_fails(&one, &format!("join -wan {}", other.address), "lictor invite -wan");
}

#[test]
fn a_path_and_credentials_in_the_address_reach_the_reverse_proxy() {
    use std::io::{BufRead, BufReader, Write};
    let (heads, received) = std::sync::mpsc::channel();
    let proxy = real::servers::start_mock_server(move |mut stream| {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        heads.send(Vec::from_iter(lines).join("\n") + "\n").unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\n[\"dc1\"]").unwrap();
    });
    let mut command = Command::new(Binary::Lictor.path());
    command.args(["catalog", "datacenters"]).env("CONSUL_HTTP_ADDR", format!("http://a:b@{proxy}/consul/"));

    assert_eq!(real::tools::expect_success(command.output().unwrap()).trim(), "dc1");

    let head = received.recv().unwrap();
    assert!(head.starts_with("GET /consul/v1/catalog/datacenters "), "{head}");
    assert!(head.contains(&format!(": {proxy}\n")) && head.contains("Basic YTpi"), "{head}");
}
