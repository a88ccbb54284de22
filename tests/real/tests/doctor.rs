//! `lictor doctor` against real agents: a healthy secured cluster, planted problems, and the exit codes.

use std::fs;
use std::process::{Command, Output};

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::namespaces::{FixedSizeDisk, Host, Network};
use real::pool::{Pool, PoolOptions, poll_until};
use real::tools::expect_success;
use serde_json::{Value, json};

const TOKEN: &str = "5f0c6a0e-7d0b-4a55-9d53-1f6f3f6f2b10";

fn run_lictor(host: &Host, arguments: &[&str]) -> Output {
    let mut command = host.command(&Binary::Lictor.path());
    command.env("CONSUL_HTTP_ADDR", format!("{}:8500", host.address)).env("CONSUL_HTTP_TOKEN", TOKEN);
    command.args(arguments).output().expect("the binary starts")
}

/// Runs `doctor` until the reported problems satisfy `is_expected`. Returns the exit code and the report.
fn wait_for_report(host: &Host, is_expected: impl Fn(&[Value]) -> bool) -> (Option<i32>, Value) {
    let mut previous = Value::Null;
    poll_until(AGENT_TIMEOUT * 3, "expected report", || {
        let output = run_lictor(host, &["doctor", "-format=json"]);
        let report: Value = serde_json::from_slice(&output.stdout).ok()?;
        if report != previous {
            println!("{report:#}");
            previous = report.clone();
        }
        is_expected(report["Problems"].as_array()?).then_some((output.status.code(), report))
    })
}

fn has_problem(problems: &[Value], check: &str, text: &str) -> bool {
    let mut of_check = problems.iter().filter(|problem| problem["Check"] == check && problem["Remedy"] != "");
    of_check.any(|problem| problem["Message"].as_str().is_some_and(|message| message.contains(text)))
}

#[test]
fn a_healthy_secured_cluster_has_no_problems() {
    // A dedicated disk makes the result independent of the free space on this machine.
    let network = Network::with_hosts(4);
    let disk = FixedSizeDisk::mount_with_mib(512);
    let start = |index: usize, flags: &[&str]| {
        let data = disk.path().join(index.to_string()).display().to_string();
        let config = format!(
            r#"-hcl=node_name = "n{index}" data_dir = "{data}"
            acl {{
              enabled = true default_policy = "deny"
              tokens {{ initial_management = "{TOKEN}" agent_recovery = "recovery" }}
            }}
            tls {{ internal_rpc {{ verify_incoming = true verify_outgoing = true verify_server_hostname = true }} }}
            autopilot {{ server_stabilization_time = "1s" }}
            connect {{ enabled = true }}
            template {{ contents = "ok" destination = "{data}/rendered" }}"#
        );
        let backup = flags.contains(&"-server").then(|| "-hcl=backup { retain = 1 }".to_owned());
        let arguments: Vec<_> = flags.iter().map(ToString::to_string).chain([config]).chain(backup).collect();
        Agent::start_on_host(network.host(index), &[], &arguments)
    };
    let first = network.host(0);
    let key = expect_success(run_lictor(first, &["keygen"]));
    let mut agents = vec![start(0, &["-server", "-bootstrap", "-encrypt", key.trim()])];
    for (index, role) in [(1, "-server"), (2, "-server"), (3, "-server=false")] {
        let invite = || Some(run_lictor(first, &["invite", role])).filter(|output| output.status.success());
        let invitation = expect_success(poll_until(AGENT_TIMEOUT, "invitation", invite));
        agents.push(start(index, &[role, "-join", invitation.trim()]));
        agents[index].wait_for_line("Synced node info");
    }
    for index in 0..4 {
        let clean = json!({"Node": format!("n{index}"), "Problems": [], "Skipped": []});
        assert_eq!(wait_for_report(network.host(index), <[Value]>::is_empty), (Some(0), clean));
    }
    assert_eq!(run_lictor(first, &["doctor", "-token=anonymous"]).status.code(), Some(3));

    // Kill all three servers. The recovery token must still work on the client agent.
    agents.drain(..3).for_each(Agent::kill);
    let output = run_lictor(network.host(3), &["doctor", "-token=recovery"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(
        text.contains("CRITICAL quorum: This agent cannot reach any server.") && !text.contains("SKIPPED"),
        "{text}"
    );
}

#[test]
fn doctor_reports_every_injected_problem() {
    let directory = tempfile::tempdir().unwrap();
    let disk = FixedSizeDisk::mount_with_mib(128);
    for line in ["tls ca create", "tls cert create -server -days=3"] {
        expect_success(
            Command::new(Binary::Lictor.path()).args(line.split(' ')).current_dir(&directory).output().unwrap(),
        );
    }
    let files = directory.path().display();
    let config = format!(
        r#"ports {{ https = 8501 grpc = 8502 }}
        tls {{ https {{ cert_file = "{files}/dc1-server-consul-0.pem" key_file = "{files}/dc1-server-consul-0-key.pem" }} }}
        autopilot {{ cleanup_dead_servers = false }}
        retry_join_wan = ["10.77.0.99"]
        backup {{ command = "false" }}
        template {{ source = "{files}/missing.tpl" destination = "{files}/broken" }}
        template {{ contents = "{{{{ key \"absent\" }}}}" destination = "{files}/waiting" }}
        plugin "probe" {{ path = "{files}/missing.wasm" }}"#
    );
    let mut pool = Pool::start(&PoolOptions {
        servers: 3,
        clients: 0,
        config: &config,
        disk: Some((0, &disk)),
        clocks: true,
        ..PoolOptions::default()
    });
    let host = pool.host(0).clone();
    let space = rustix::fs::statvfs(disk.path()).unwrap();
    let filler = disk.path().join("filler");
    fs::write(&filler, vec![0; usize::try_from(space.f_bavail * space.f_frsize).unwrap() - (10 << 20)]).unwrap();
    pool.set_clock(0, "+10m");
    pool.network().block_udp(&[0]);

    let planted = [
        ("gossip", "UDP is blocked"),
        ("clock", "10 minutes ahead of server"),
        ("disk", "Low disk space"),
        ("wan", "10.77.0.99"),
        ("certificates", "HTTPS certificate expires in 3 days"),
        ("acl", "10.77.0.1:8501 without ACLs"),
        ("encryption", "Gossip is not encrypted"),
        ("settings", "ports.grpc"),
        ("backups", "backup failed"),
        ("templates", "missing.tpl"),
        ("templates", "absent"),
        ("plugins", "missing.wasm"),
    ];
    let (code, _) =
        wait_for_report(&host, |problems| planted.iter().all(|(check, text)| has_problem(problems, check, text)));
    assert_eq!(code, Some(2));

    // After a problem is fixed, it disappears from the report.
    pool.network().heal();
    pool.set_clock(0, "+0");
    fs::remove_file(filler).unwrap();
    let absent = ["gossip", "clock", "disk", "quorum", "failure-tolerance", "rpc"];
    wait_for_report(&host, |problems| !absent.iter().any(|check| has_problem(problems, check, "")));

    pool.kill(2);
    wait_for_report(&host, |problems| {
        has_problem(problems, "failure-tolerance", "healthy: 2") && has_problem(problems, "rpc", "10.77.0.3:8300")
    });
    pool.kill(1);
    wait_for_report(&host, |problems| has_problem(problems, "quorum", "no leader"));
}

#[test]
fn the_exit_code_of_doctor_distinguishes_success_warnings_and_errors() {
    let directory = tempfile::tempdir().unwrap();
    let file = write_config_file(directory.path(), "agent.hcl", "");
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-node=n1", "-config-file", &file]);
    agent.wait_for_leadership();
    let address = format!("-http-addr={}:8500", agent.address);
    let expect = |flag: &str, code: i32, text: &str| {
        let output = Command::new(Binary::Lictor.path()).args(["doctor", &address, flag]).output().unwrap();
        let printed = String::from_utf8_lossy(if code == 3 { &output.stderr } else { &output.stdout });
        assert!(output.status.code() == Some(code) && printed.contains(text), "{output:?}");
    };
    expect("-format=pretty", 1, "WARNING failure-tolerance");
    expect("-skip=typo", 3, "unknown check");
    expect("-typo", 3, "not defined");
    for (config, code, text) in [
        ("enable_debug = true", 1, "enable_debug is ignored"),
        ("profile = \"edge\"", 1, "Restart the agent"),
        ("", 0, "No problems found on n1."),
    ] {
        fs::write(&file, config).unwrap();
        assert!(agent.run_cli(&["reload"]).0);
        expect("-skip=failure-tolerance", code, text);
    }
    agent.kill();
    expect("-format=json", 3, "connection refused");
}
