//! Plugins tell the truth under `plugin run`, in every time zone, and about sloppy devices.

use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

use real::plugins::{lictor_command, precompiled_component_path};
use real::servers::start_mock_server;
use serde_json::json;

use super::*;

/// Runs a bundled plugin with a home in `directory`. Returns the exit code and everything printed.
fn run_plugin(directory: &Path, zone: &str, plugin: &str, flags: &[&str], config: Value) -> (Option<i32>, String) {
    let mut command = lictor_command(&["plugin", "run", "-cpu=30s", "-wall=60s", &format!("-config={config}")]);
    command.args(flags).arg(precompiled_component_path(plugin)).env("TZ", zone).env("XDG_STATE_HOME", directory);
    let output = command.output().expect("the binary can be started");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn a_log_check_under_plugin_run_continues_where_its_last_run_ended() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("app.log");
    let flags = ["-allow-state", &format!("-allow-directory={}", directory.path().display())];
    let source = format!("for (const line of files.newLines({log:?})) critical(line); passing('quiet')");
    let run = || run_plugin(directory.path(), "UTC0", "script", &flags, json!({"source": source}));
    std::fs::write(&log, "old\n").unwrap();
    assert_eq!(run().0, Some(0));

    std::fs::write(&log, "old\ndisk error\n").unwrap();

    let (code, printed) = run();
    assert!(code == Some(2) && printed.contains("disk error"), "{printed}");
    assert_eq!(run().0, Some(0));
}

#[test]
fn plugin_run_never_passes_the_placeholder_of_a_secret() {
    let directory = tempfile::tempdir().unwrap();
    let config = json!({"password": "${secret:meter}", "source": "passing(config.password.length + config.password)"});
    let (code, printed) = run_plugin(directory.path(), "UTC0", "script", &[], config.clone());
    assert!(code == Some(2) && printed.contains("-secret=meter=FILE"), "{printed}");

    let file = directory.path().join("meter");
    std::fs::write(&file, "sesame\n").unwrap();
    let flag = format!("-secret=meter={}", file.display());
    let (code, printed) = run_plugin(directory.path(), "UTC0", "script", &[&flag], config);
    assert!(code == Some(0) && printed.contains("6<hidden>"), "{printed}");
}

#[test]
fn a_mistyped_plugin_run_is_critical() {
    assert_eq!(lictor_command(&["plugin", "rnu", "check.wasm"]).output().unwrap().status.code(), Some(2));
}

#[test]
fn a_script_reads_a_local_time_in_the_zone_of_its_host() {
    let directory = tempfile::tempdir().unwrap();
    let source = "passing(['2027-01-09 12:00', '2027-07-09 12:00'].map(text => new Date(text).getUTCHours()).join())";
    for (zone, hours) in [("UTC0", "12,12"), ("CET-1CEST,M3.5.0,M10.5.0/3", "11,10"), ("EST5", "17,17")] {
        let (_, printed) = run_plugin(directory.path(), zone, "script", &[], json!({"source": source}));
        assert!(printed.starts_with(&format!("passing\n{hours}\n")), "{zone}: {printed}");
    }
}

#[test]
fn modbus_reads_a_device_that_needs_a_pause_and_sends_a_spare_byte() {
    let device = start_mock_server(|mut stream| {
        let mut request = [0; 12];
        loop {
            stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
            let is_too_early = stream.peek(&mut request).is_ok();
            stream.set_read_timeout(None).unwrap();
            if is_too_early || stream.read_exact(&mut request).is_err() {
                return;
            }
            stream.write_all(&[&request[..4], &[0, 6, 1, 3, 2, 1, 47, 0]].concat()).unwrap();
        }
    });
    let values = [1, 500].map(|register| json!({"register": register, "scale": 0.01, "critical_above": 3.03}));
    let config = json!({"address": device.to_string(), "pause_seconds": 1, "values": values});
    let directory = tempfile::tempdir().unwrap();

    let (code, printed) =
        run_plugin(directory.path(), "UTC0", "modbus", &[&format!("-allow-network={device}")], config);

    assert!(code == Some(0) && printed.matches("is 3.03\n").count() == 2, "{printed}");
}
