//! An update hides no alarm, and can be taken back.

use std::io::Write;

use real::plugins::built_component_path;

use super::*;

/// Returns a plain program that exits with `code`.
fn program(code: u8) -> Vec<u8> {
    let section = |kind: u8, content: &[u8]| [&[kind, content.len() as u8], content].concat();
    [
        b"\0asm\x01\0\0\0".to_vec(),
        section(1, b"\x02\x60\x01\x7f\0\x60\0\0"),
        section(2, b"\x01\x16wasi_snapshot_preview1\x09proc_exit\0\0"),
        section(3, b"\x01\x01"),
        section(5, b"\x01\0\x01"),
        section(7, b"\x02\x06memory\x02\0\x06_start\0\x01"),
        section(10, &[1, 6, 0, 0x41, code, 0x10, 0, 0x0b]),
    ]
    .concat()
}

fn wait_for_check(agent: &Agent, field: &str, part: &str) {
    poll_until(WAIT_TIMEOUT, part, || {
        get(agent.address, "/v1/agent/checks")["service:web"][field].as_str()?.contains(part).then_some(())
    });
}

#[test]
fn a_version_that_ends_an_alarm_is_reported_and_its_rollback_brings_the_alarm_back() {
    let site = Site::new();
    let config = [PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK];
    let server = site.start_server(&config);
    let push = |code: u8| {
        let file = write_file(site.directory.path(), &format!("{code}.wasm"), &program(code));
        site.try_run(&["plugin", "push", "-name=trivial", "-wait", &file])
    };
    push(1).unwrap();
    wait_for_check(&server, "Status", "warning");
    let refusal = site.try_run(&["plugin", "rollback", "trivial"]).unwrap_err();
    assert!(refusal.contains("No stored version is older"), "{refusal}");

    let output = push(0).unwrap();
    assert!(output.contains(r#"check "service:web" passes with this version, but was warning"#), "{output}");
    wait_for_check(&server, "Status", "passing");
    server.kill();

    let server = site.start_server(&config);
    let output = site.run(&["plugin", "rollback", "trivial", "-wait"]);
    assert!(!output.contains("passes with this version"), "{output}");
    wait_for_check(&server, "Status", "warning");
}

#[test]
fn waiting_for_a_push_fails_if_the_version_is_rejected_or_unused_and_ignores_a_pinned_node() {
    let site = Site::new();
    let good = site.write_working_version(1);
    let broken = site.write_broken_version();
    let _pinned = site.start_server(&[&format!("plugin \"trivial\" {{ path = {good:?} }}")]);
    let target = format!("-target={}", std::env::consts::ARCH);
    let push = |file: &str, timeout: &str| {
        site.try_run(&["plugin", "push", "-wait", timeout, "-key", &site.key, &target, file])
    };
    let output = push(&good, "-timeout=1s").unwrap_err();
    assert!(output.contains("No visible node runs"), "{output}");

    let edge = site.start_edge_client(&[&site.trust, PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK]);
    push(&good, "-timeout=2m").unwrap();
    wait_until_running(&edge, &good);
    let output = push(&broken, "-timeout=2m").unwrap_err();
    assert!(output.contains("1 of 1 nodes rejected the version"), "{output}");
    let shown = site.run(&["plugin", "show", "trivial"]);
    for (runs, file) in [("yes", &good), ("rejected", &broken)] {
        let is_row = |line: &str| line.contains(&format!(" {runs} ")) && line.contains(&sha256_of_file(file));
        assert!(shown.lines().any(is_row), "{shown}");
    }

    let start = format!("-to={}", &sha256_of_file(&good).trim_start_matches("sha256:")[..8]);
    site.run(&["plugin", "rollback", "trivial", "-wait", &start]);
}

#[test]
fn trial_runs_neither_use_up_a_log_nor_reject_identical_code_for_its_empty_state() {
    let site = Site::new();
    let path = site.path("log");
    let mut log = std::fs::File::create(&path).unwrap();
    let script = std::fs::read(built_component_path("script")).unwrap();
    let install = |mark: u8| {
        let draft = write_file(site.directory.path(), "draft", &with_different_digest(&script, mark));
        std::fs::rename(draft, site.path("script.wasm")).unwrap();
        sha256_of_file(site.path("script.wasm").to_str().unwrap())
    };
    install(1);
    let source = format!(
        "const lines = files.newLines({path:?}); const isFirst = !state.load(); state.save(1);
         (isFirst ? warning : passing)('read', lines)"
    );
    let server = site.start_server(&[
        &format!(
            r#"plugin "script" {{ path = {:?} allow {{ files = [{path:?}] state = true }} limits {{ cpu = "5s" }} }}"#,
            site.path("script.wasm")
        ),
        &format!(r#"service {{ name = "web" check {{ plugin = "script" interval = "1h" config = {{ source = {source:?} }} }} }}"#),
    ]);
    wait_for_check(&server, "Output", "read []");

    log.write_all(b"disk error\n").unwrap();
    wait_for_plugin_status(&server, "/Serving/Digest", &install(2));
    server.signal(rustix::process::Signal::TERM);
    server.wait();

    // A start is the only way to run the check before its hour has passed.
    let config = site.path("server.hcl").display().to_string();
    let mut server = Agent::start_at(site.server, Binary::Peer, &["-server", "-bootstrap", "-config-file", &config]);
    server.wait_for_leadership();
    wait_for_check(&server, "Output", "disk error");
}
