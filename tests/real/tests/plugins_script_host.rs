//! Scripts that watch the agent's own host, and what a script keeps when it reaches a limit.

use std::fs::{self, File};
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::get;
use real::plugins::{PluginAgent, lictor_command, precompiled_component_path};
use real::pool::poll_until;
use rustix::process::Signal;
use serde_json::json;

fn start_agent(allow: &str) -> PluginAgent {
    PluginAgent::start(&[("script", &precompiled_component_path("script"), allow)])
}

fn run(grant: &str, source: &str) -> String {
    let config = json!({"source": source}).to_string();
    let mut command = lictor_command(&["plugin", "run", "-cpu=20s", "-wall=60s", grant, "-config", &config]);
    let done = command.arg(precompiled_component_path("script")).output().expect("the binary starts");
    String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
}

#[test]
fn a_script_reads_the_host_without_a_grant_for_proc() {
    let own = format!("passing(Object.keys(system.processes().find(it => it.pid == {})))", std::process::id());
    let cases = [
        ("passing(Math.abs(system.uptime() - parseFloat(files.read('/proc/uptime'))) < 5)", "passing", "true"),
        ("passing(system.cpu(0.5).used_percent <= 100)", "passing", "true"),
        ("passing(system.mounts().find(it => it.path == '/proc').type)", "passing", "proc"),
        ("passing(files.readBytes('/proc/uptime').at(-1), system.zombies('absent'))", "passing", "10 []"),
        (&own, "passing", "\"name\""),
        ("passing(system.processes(config.mistyped))", "critical", "the name must be a string"),
        ("files.read('/proc/self/environ')", "critical", "add single files to allow.files"),
        ("passing(files.exists('/missing/flag'), files.exists('/proc/uptime'))", "passing", "false true"),
        ("passing(files.exists('/other/flag'))", "critical", "allow.files"),
        ("files.exists('/unmounted/alarm') ? critical() : passing()", "critical", "could not open /unmounted"),
        ("files.list('/unmounted')", "critical", "which is listed in allow.directories"),
    ];
    start_agent(r#"system = true files = ["/proc/uptime", "/missing/flag"] directories = ["/unmounted"]"#)
        .assert_check_results(
            &cases.map(|(source, status, part)| ("script", (json!({"source": source}), status, part))),
        );
    assert!(run("-allow-state", "passing(system.processes())").contains("set allow.system"));
}

#[test]
fn a_file_is_read_however_it_was_saved() {
    let directory = tempfile::tempdir().unwrap();
    let text = "\u{feff}\"Küche\"\r\n";
    let utf16 = |encode: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(encode).collect::<Vec<_>>();
    let contents = [text.into(), b"\"K\xfcche\"\n".into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)];
    let agent = start_agent(&format!("directories = [\"{}=/data\"] state = true", directory.path().display()));
    for (number, content) in contents.iter().enumerate() {
        fs::write(directory.path().join(number.to_string()), content).unwrap();
    }
    let source =
        "const lines = state.load() ?? [0, 1, 2, 3].flatMap(it => files.newLines('/data/' + it, {initial_bytes: 99}));
        state.save(lines);
        passing(lines.concat([0, 1, 2, 3].map(it => files.read('/data/' + it))).map(it => JSON.parse(it)).join(''))";
    agent.register("files", "script", &json!({"source": source}));
    assert_eq!(agent.wait_for_check_result("files"), ("passing".to_owned(), "Küche".repeat(8)));
}

#[test]
fn a_script_follows_a_large_log_across_a_rotation() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let mut log = File::create(path("syslog")).unwrap();
    log.write_all(&b"old\n".repeat(1 << 20)).unwrap();
    let agent = start_agent(&format!("directories = [\"{}=/log\"] state = true", directory.path().display()));
    let source =
        "const all = (state.load() ?? []).concat(files.newLines('/log/syslog')); state.save(all); passing(all)";
    agent.register("log", "script", &json!({"source": source}));
    agent.wait_for("log", "passing", "[]");

    log.write_all(b"St\xf6rung\n").unwrap();
    fs::rename(path("syslog"), path("syslog.1")).unwrap();
    fs::write(path("syslog"), "new\nunfinished").unwrap();
    agent.wait_for("log", "passing", r#"["Störung","new"]"#);
}

#[test]
fn a_script_misses_no_line_across_a_restart_or_says_so() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = File::create(directory.path().join("log")).unwrap();
    let config = format!(
        r#"data_dir = "{0}/data" bind_addr = "127.0.0.1"
        plugin "script" {{ path = {1:?} allow {{ files = ["{0}/log"] state = true }} limits {{ cpu = "2s" }} }}
        checks {{ id = "log" plugin = "script" interval = "3s" config = {{
            source = "state.save((state.load() ?? []).concat(files.newLines('{0}/log'))); passing(state.load())"
        }} }}"#,
        directory.path().display(),
        precompiled_component_path("script")
    );
    let config = write_config_file(directory.path(), "agent.hcl", &config);
    let address = real::address::unique_address();
    let state = directory.path().join("data/plugins/lasting-state");
    let start_until = |part: &str| {
        let mut agent = Agent::start_at(address, Binary::Lictor, &["-server", "-bootstrap", "-config-file", &config]);
        agent.wait_for_line("agent running!");
        let is_shown = || get(address, "/v1/agent/checks")["log"]["Output"].as_str()?.contains(part).then_some(());
        poll_until(AGENT_TIMEOUT, part, is_shown);
        agent
    };
    let agent = start_until("[]");
    agent.signal(Signal::TERM);
    agent.wait();

    log.write_all(b"while stopped\n").unwrap();
    let saved = fs::read(&state).unwrap();
    let agent = start_until(r#"["while stopped"]"#);
    poll_until(AGENT_TIMEOUT, "the list of owners", || (fs::read(&state).unwrap() != saved).then_some(()));
    agent.kill();
    start_until("may have been missed");
}

#[test]
fn a_burst_that_exceeds_a_limit_is_read_in_smaller_parts() {
    let log = tempfile::NamedTempFile::new().unwrap();
    fs::write(&log, "123456789\n".repeat(20_000)).unwrap();
    let agent = start_agent(&format!("files = [{:?}] state = true", log.path()));
    let source = "const count = files.newLines(config.path, {initial_bytes: 1e6}).length;
        state.save((state.load() ?? 0) + count);
        if (count > 15000) sleep(60000);
        passing('read', state.load(), 'lines')";
    agent.register("log", "script", &json!({"source": source, "path": log.path()}));
    agent.wait_for("log", "passing", "read 20000 lines");
}

#[test]
fn a_listing_skips_the_entries_that_vanish() {
    let directory = tempfile::tempdir().unwrap();
    let is_done = AtomicBool::new(false);
    let path = |number: u32| directory.path().join(number.to_string());
    (0..=20).for_each(|number| fs::write(path(number), "").unwrap());
    precompiled_component_path("script");
    let source =
        "for (let n = 0; n < 100; n++) if (!files.list('/spool').includes('0')) critical('incomplete'); passing()";
    let output = std::thread::scope(|scope| {
        let numbers = (1..).take_while(|_| !is_done.load(Ordering::Relaxed));
        scope.spawn(|| numbers.for_each(|number| fs::rename(path(number), path(number + 20)).unwrap()));
        let output = run(&format!("-allow-directory={}=/spool", directory.path().display()), source);
        is_done.store(true, Ordering::Relaxed);
        output
    });
    assert!(output.starts_with("passing"), "{output}");
}

#[test]
fn a_run_that_is_stopped_keeps_its_findings_and_names_its_limit() {
    let config = json!({"source": "passing('fridge'); critical('freezer is warm'); sleep(60000)"});
    let cases = [
        (json!({"Config": config}), "critical", "raise limits.wall\nfreezer is warm\nfridge"),
        (json!({"Config": config, "Timeout": "4s"}), "critical", "raise the check's timeout\nfreezer is warm"),
    ];
    start_agent("").assert_results_with_check_fields("script", &cases);
}

#[test]
fn a_script_can_send_all_of_its_1024_requests() {
    let url = format!("http://{}", real::servers::start_fixed_http_server("200 OK", ""));
    let source = format!("let n = 0; try {{ for (;; n++) http.get('{url}') }} catch (error) {{ passing(n, error) }}");
    let output = run(&format!("-allow-url={url}"), &source);
    assert!(output.starts_with("passing\n1024 ") && !output.contains("limits.sockets"), "{output}");
}
