//! Commands do not report a success or an empty result that is not true.

use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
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
    assert_fails(&client, "kv put options --release", "put -- before the first argument");
    client.run_cli_ok(&["kv", "put", "--", "options", "--release"]);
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
    assert_fails(&agent, "services deregister -datacenter=dc2 -id=api-1", "the agent is in datacenter dc1");
    assert_fails(&agent, "services deregister -id=api", "Set CONSUL_HTTP_TOKEN");
    assert!(run(&agent, "keyring -list").2.contains("lacks permission 'keyring:read'"));
    let replicated = br#"{"Name": "copy", "SourceDatacenter": "dc2"}"#;
    let stored = real::http::request(agent.address, "PUT", "/v1/acl/policy?token=root", replicated);
    assert!(stored.status == 200 && !stored.text().contains("dc2"), "{}", stored.text());
    assert_fails(&agent, "acl token list", "lacks permission 'acl:read')\nHint: no ACL token");
    assert_fails(&agent, "config read -kind=service-defaults -name=web", r#"'service:read' on "web""#);
}

#[test]
fn an_unset_variable_or_a_misplaced_flag_destroys_no_key() {
    let agent = Agent::start(Binary::Lictor, &["-dev"]);
    wait_for_output(&agent, "kv put app/color blue", "Success");
    for (line, error) in [
        ("kv delete -recurse", "pass / as the prefix"),
        ("kv delete -recurse ", "pass / as the prefix"),
        ("kv put app/color", "DATA is missing"),
        ("kv put -flags=1 app/color", "DATA is missing"),
        ("kv put -modify-index=1 app/color red", "without -cas"),
        ("kv put app/color -token=secret", "Flag -token follows"),
        (r#"kv import -prefix= [{"key":"app/color"}]"#, "Flag -prefix is empty"),
    ] {
        assert_fails(&agent, line, error);
        assert_eq!(run(&agent, "kv get app/color").1, "blue\n", "{line}");
    }
    for words in [&["marker"][..], &["marker"], &["app/color", ""]] {
        agent.run_cli_ok(&[&["kv", "put"], words].concat());
    }
    assert_eq!(run(&agent, "kv get -recurse").1, "app/color:\nmarker:\n");
    agent.run_cli_ok(&["kv", "delete", "-recurse", "/"]);
    assert_eq!(run(&agent, "kv get -recurse").1, "");
}

#[test]
fn locking_and_unlocking_a_key_without_data_keeps_its_value() {
    let agent = Agent::start(Binary::Lictor, &["-dev"]);
    wait_for_output(&agent, "kv put -flags=7 job settings", "Success");
    wait_for_output(&agent, "catalog services", "consul");
    let [holder, rival] = [(); 2].map(|()| {
        let created = real::http::request(agent.address, "PUT", "/v1/session/create", br#"{"Checks": []}"#);
        serde_json::from_slice::<serde_json::Value>(&created.body).unwrap()["ID"].as_str().unwrap().to_owned()
    });
    for key in ["job", "new"] {
        for (flag, refusal) in [("-acquire", "Did not acquire lock"), ("-release", "Did not release lock")] {
            agent.run_cli_ok(&["kv", "put", flag, "-session", &holder, key]);
            assert_fails(&agent, &format!("kv put {flag} -session={rival} {key}"), refusal);
        }
    }
    assert_eq!(run(&agent, "kv get -recurse").1, "job:settings\nnew:\n");
    assert_eq!(real::http::get(agent.address, "/v1/kv/job")[0]["Flags"], 7);
}

#[test]
fn an_empty_flag_does_not_widen_a_change() {
    let agent = Agent::start(Binary::Lictor, &["-dev", ACLS]);
    wait_for_output(&agent, "acl policy create -token=root -name=p", "ID");
    agent.run_cli_ok(&["acl", "policy", "delete", "-token=root", "-name=p"]);
    for (line, error) in [
        ("maint -token=root -enable -service=", "Flag -service is empty"),
        ("event -token=root -name=reboot -node=", "Flag -node is empty"),
        ("acl token create -token=root -service-identity=a -expires-ttl=", "Flag -expires-ttl is empty"),
        ("acl token create -token=root -service-identity=a local", "write -local"),
        // The only candidate for an empty prefix is the management policy.
        ("acl token create -token=root -policy-id=", "the policy ID is empty"),
    ] {
        assert_fails(&agent, line, error);
    }
}

#[test]
fn an_export_fails_if_acls_hide_a_key() {
    let agent = Agent::start(Binary::Lictor, &["-dev", ACLS]);
    wait_for_output(&agent, "kv put -token=root app/a 1", "Success");
    agent.run_cli_ok(&["kv", "put", "-token=root", "db/a", "1"]);
    assert_fails(&agent, "kv export", "ACLs hide keys");

    let rules = r#"-rules=key_prefix "app/" { policy = "read" }"#;
    agent.run_cli_ok(&["acl", "policy", "create", "-token=root", "-name=app", rules]);
    agent.run_cli_ok(&["acl", "token", "update", "-token=root", "-id=anonymous", "-policy-name=app"]);

    wait_for_output(&agent, "kv export app/", "app/a");
    assert_fails(&agent, "kv export", "ACLs hide keys");
    assert_eq!(run(&agent, "kv export app/none/"), (0, "[]\n".to_owned(), String::new()));
}

#[test]
fn acl_restrictions_without_the_enabled_setting_are_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let write = |acl: &str| {
        let text = format!(r#"data_dir = {:?} bind_addr = "127.0.0.1" {acl}"#, folder.path().join("data"));
        write_config_file(folder.path(), "agent.hcl", &text)
    };
    let file = format!("-config-file={}", write(""));
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &file]);
    agent.wait_for_leadership();
    for setting in [r#"default_policy = "deny""#, r#"down_policy = "deny""#, "enable_key_list_policy = true"] {
        let path = write(&format!("acl {{ {setting} }}"));
        for words in [&["validate", &path][..], &["reload"], &["agent", "-dev", &file]] {
            let (is_accepted, error) = agent.run_cli(words);
            assert!(!is_accepted && error.contains("set acl.enabled = true"), "{setting}: {error}");
        }
        agent.run_cli_ok(&["validate", &write(&format!("acl {{ enabled = false {setting} }}"))]);
    }
}

#[test]
fn an_agent_token_from_the_api_lasts_until_the_configuration_has_a_new_one() {
    let folder = tempfile::tempdir().unwrap();
    let address = unique_address();
    let configure = |token: &str| {
        write_config_file(folder.path(), "token.hcl", &format!("acl {{ tokens {{ default = {token:?} }} }}"))
    };
    let start = |token: &str| {
        let file = format!("-config-file={}", configure(token));
        let agent = Agent::start_member(folder.path(), "s1", address, &[], &["-server", "-bootstrap", ACLS, &file]);
        wait_for_output(&agent, "kv put -token=root a 1", "Success");
        agent
    };
    let set_root = |agent: &Agent| agent.run_cli_ok(&["acl", "set-agent-token", "-token=root", "default", "root"]);
    let is_root = |agent: &Agent| agent.run_cli(&["kv", "get", "a"]).0;
    let agent = start("first");
    set_root(&agent);
    agent.kill();

    let agent = start("first");
    agent.run_cli_ok(&["reload", "-token=root"]);
    assert!(is_root(&agent), "an unchanged configuration keeps the token");

    configure("second");
    agent.run_cli_ok(&["reload", "-token=root"]);
    assert!(!is_root(&agent), "a reload applies a new token");

    set_root(&agent);
    agent.kill();
    assert!(!is_root(&start("third")), "a start applies a new token");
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
