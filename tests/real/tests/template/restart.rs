//! The agent's templates across restarts and failing commands.

use real::http::get;

use super::*;

#[test]
fn a_template_keeps_listing_a_healthy_service_across_an_agent_restart() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let address = unique_address();
    let service = std::net::TcpListener::bind((address, 0)).unwrap();
    write_config_file(folder, "t", r#"{{ range service "web" }}up{{ else }}gone{{ end }}{{ keyOrDefault "k" "" }};"#);
    let start = |interval: &str| {
        let shown = folder.display();
        let target = service.local_addr().unwrap();
        let config = format!(
            r#"service {{ name = "web" check {{ tcp = "{target}" interval = "{interval}" }} }}
            template {{ source = "{shown}/t" destination = "{shown}/out" command = "cat {shown}/out >>{shown}/log" }}"#
        );
        let config = format!("-config-file={}", write_config_file(folder, "agent.hcl", &config));
        let mut agent = Agent::start_member(folder, "n1", address, &[], &["-server", "-bootstrap", &config]);
        agent.wait_for_leadership();
        agent
    };
    let agent = start("1s");
    poll_until(AGENT_TIMEOUT, "the first reload", || {
        fs::read_to_string(folder.join("log")).ok().filter(|log| log.ends_with("up;"))
    });
    agent.kill();
    fs::remove_file(folder.join("log")).unwrap();
    let _agent = start("1000h");
    // Register a marker service and wait until it reaches the catalog. By then, the agent has also compared its checks
    // with the catalog.
    put(address, "/v1/agent/service/register", r#"{"Name": "marker"}"#);
    poll_until(AGENT_TIMEOUT, "the first sync", || get(address, "/v1/catalog/services").get("marker").map(drop));
    put(address, "/v1/kv/k", "!");
    wait_for_file_content(&folder.join("log"), "up!;");
}

#[test]
fn a_reload_writes_a_deleted_destination_again() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let shown = directory.path().display();
    let config = format!(r#"template {{ contents = "x" destination = "{shown}/out" command = "echo >>{shown}/log" }}"#);
    let config = format!("-config-file={}", write_config_file(folder, "agent.hcl", &config));
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &config]);
    agent.wait_for_leadership();
    wait_for_file_content(&folder.join("log"), "\n");
    fs::remove_file(folder.join("out")).unwrap();

    put(agent.address, "/v1/agent/reload", "");

    wait_for_file_content(&folder.join("out"), "x");
    wait_for_file_content(&folder.join("log"), "\n\n");
}

#[test]
fn a_metric_reports_a_failed_template_command_until_a_retry_succeeds() {
    let directory = tempfile::tempdir().unwrap();
    let shown = directory.path().display();
    let config = format!(r#"template {{ contents = "x" destination = "{shown}/out" command = "rm {shown}/flag" }}"#);
    let config = format!("-config-file={}", write_config_file(directory.path(), "agent.hcl", &config));
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &config]);
    agent.wait_for_leadership();
    let wait_for_gauge = |value: f64| {
        poll_until(AGENT_TIMEOUT, "the gauge template.failing", || {
            let gauges = get(agent.address, "/v1/agent/metrics")["Gauges"].as_array()?.clone();
            let is_ours = |gauge: &serde_json::Value| {
                gauge["Name"].as_str().is_some_and(|name| name.ends_with("template.failing"))
            };
            gauges.into_iter().find(is_ours).filter(|gauge| gauge["Value"].as_f64() == Some(value))
        })
    };
    assert_eq!(wait_for_gauge(1.0)["Labels"]["destination"], format!("{shown}/out"));
    write_config_file(directory.path(), "flag", "");
    wait_for_gauge(0.0);
    assert!(!directory.path().join("flag").exists());
}

#[test]
fn a_template_keeps_listing_a_healthy_service_when_its_client_agent_leaves_and_rejoins() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let seed = unique_address();
    let address = unique_address();
    let mut server = Agent::start_member(folder, "s1", seed, &[], &["-server", "-bootstrap"]);
    server.wait_for_leadership();
    let service = std::net::TcpListener::bind((address, 0)).unwrap();
    write_config_file(folder, "t", r#"{{ range service "web" }}up{{ else }}gone{{ end }}{{ keyOrDefault "k" "" }};"#);
    let shown = folder.display();
    let target = service.local_addr().unwrap();
    let config = format!(
        r#"service {{ name = "web" check {{ tcp = "{target}" interval = "1000h" }} }}
        template {{ source = "{shown}/t" destination = "{shown}/out" command = "cat {shown}/out >>{shown}/log" }}"#
    );
    let config = format!("-config-file={}", write_config_file(folder, "agent.hcl", &config));
    let client = Agent::start_member(folder, "c1", address, &[seed], &[&config]);
    poll_until(AGENT_TIMEOUT, "the first reload", || {
        fs::read_to_string(folder.join("log")).ok().filter(|log| log.ends_with("up;"))
    });
    fs::remove_file(folder.join("log")).unwrap();
    client.signal(Signal::TERM);
    assert_eq!(client.wait().0, 0);
    poll_until(AGENT_TIMEOUT, "the deregistration", || {
        get(seed, "/v1/catalog/services").get("web").is_none().then_some(())
    });
    put(seed, "/v1/kv/k", "!");
    let _client = Agent::start_member(folder, "c1", address, &[seed], &[&config]);
    wait_for_file_content(&folder.join("log"), "up!;");
}

#[test]
fn a_file_appears_when_its_directory_does_but_rejected_content_is_not_tried_again() {
    let directory = tempfile::tempdir().unwrap();
    let shown = directory.path().display();
    let config = format!(
        r#"-hcl=template {{ contents = "x" destination = "{shown}/late/out" create_dest_dirs = false }}
        template {{ contents = "x" destination = "{shown}/bad" check = "printf x >>{shown}/checks; false" }}"#
    );
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &config]);
    (0..2).for_each(|_| drop(agent.wait_for_line("late/out")));
    fs::create_dir(directory.path().join("late")).unwrap();
    wait_for_file_content(&directory.path().join("late/out"), "x");
    assert_eq!(fs::read_to_string(directory.path().join("checks")).unwrap(), "x");
}

#[test]
fn a_reload_writes_a_deleted_file_of_for_each_again_and_a_change_leaves_the_others_alone() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let shown = directory.path().display();
    let config = format!(
        r#"template {{ for_each = "ls \"a\"" contents = "{{{{ .Value }}}}" destination = "{shown}/out/{{{{ .Key }}}}" }}"#
    );
    let agent = diagnosis::start_agent_with_templates(folder, &config, &[]);
    for (key, value) in [("x", "1"), ("y", "2")] {
        put(agent.address, &format!("/v1/kv/a/{key}"), value);
        wait_for_file_content(&folder.join("out").join(key), value);
    }
    fs::remove_file(folder.join("out/x")).unwrap();
    put(agent.address, "/v1/kv/a/y", "3");
    wait_for_file_content(&folder.join("out/y"), "3");
    assert!(!folder.join("out/x").exists());

    put(agent.address, "/v1/agent/reload", "");

    wait_for_file_content(&folder.join("out/x"), "1");
}

#[test]
fn a_failed_command_runs_again_after_a_restart_unless_it_was_interrupted() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    write_config_file(folder, "in", "x");
    let run = |template: &str| {
        let output = template_command(folder, unique_address(), &["-once", "-template", template]).output().unwrap();
        output.status.code()
    };
    let template = "in:out:echo >>log; test -e flag";
    assert_eq!([run(template), run(template)], [Some(14), Some(14)]);
    write_config_file(folder, "flag", "");
    assert_eq!([run(template), run(template)], [Some(0), Some(0)]);
    assert_eq!(fs::read_to_string(folder.join("log")).unwrap(), "\n\n\n");

    let like_a_reboot = "in:other:kill $$";
    assert_eq!([run(like_a_reboot), run(like_a_reboot)], [Some(14), Some(0)]);
}

#[test]
fn a_file_follows_local_data_after_a_restart_while_another_datacenter_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let address = unique_address();
    let template = r#"{{ keyOrDefault \"k\" \"-\" }} {{ range service \"web@far\" }}{{ .Port }}{{ end }}"#;
    let config = format!(r#"template {{ contents = "{template}" destination = "{}/out" }}"#, folder.display());
    let config = format!("-config-file={}", write_config_file(folder, "agent.hcl", &config));
    let start = || {
        let mut agent = Agent::start_member(folder, "n1", address, &[], &["-server", "-bootstrap", &config]);
        agent.wait_for_leadership();
        agent
    };
    let near = start();
    let join = format!("-retry-join-wan={}", near.invite(&["-wan"]));
    let flags = ["-server", "-bootstrap", "-datacenter=far", &join];
    let mut far = Agent::start_member(folder, "n2", unique_address(), &[], &flags);
    far.wait_for_leadership();
    put(far.address, "/v1/agent/service/register", r#"{"Name": "web", "Port": 8123}"#);
    wait_for_file_content(&folder.join("out"), "- 8123");
    poll_until(AGENT_TIMEOUT, "the saved response", || {
        let mut search = Command::new("grep");
        search.args(["-rq", "--exclude=*.*", r#""Port":8123"#]).arg(folder.join("n1"));
        search.status().unwrap().success().then_some(())
    });
    far.kill();
    near.kill();

    let _near = start();
    put(address, "/v1/kv/k", "local");

    wait_for_file_content(&folder.join("out"), "local 8123");
}
