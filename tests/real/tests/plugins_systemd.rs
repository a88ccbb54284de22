//! The `systemd` plugin, against a real `systemd --user` and its dbus-daemon in private namespaces.

use std::fs;

use real::check_plugin_agent::{CheckPluginAgent, readme_example_config};
use real::devices::Device;
use real::plugins::lictor_command;
use serde_json::{Value, json};

/// The systemd units under test. `nginx.service` fails once the file `crash` exists in the manager's home directory.
const UNITS: [(&str, &str); 7] = [
    ("test.target", "Wants=dbus.service nginx.service backup.timer fwupd-refresh.service slow.service looping.service"),
    ("nginx.service", "[Service]\nExecStart=/bin/sh -c 'until [ -e %t/crash ]; do sleep 0.2; done; exit 1'"),
    ("backup.timer", "[Timer]\nOnActiveSec=1d"),
    ("backup.service", "[Service]\nType=oneshot\nExecStart=/bin/true"),
    ("fwupd-refresh.service", "[Service]\nExecStart=/bin/false"),
    ("slow.service", "[Service]\nType=oneshot\nExecStart=/bin/sleep 600"),
    ("looping.service", "[Service]\nExecStart=/bin/false\nRestart=always\nRestartSec=600"),
];

#[test]
fn unit_states_and_failed_units_are_reported() {
    let systemd = Device::start_systemd(&UNITS);
    let bus = systemd.path("bus");
    let with_socket = format!("config = {{ socket = {bus:?}");
    let replacements = [("/run/dbus/system_bus_socket", bus.as_str()), ("config = {", &with_socket), ("30s", "1s")];
    let agent =
        CheckPluginAgent::start(lictor_command(&[]), "systemd", &readme_example_config("systemd", 0, &replacements));
    let expected = "no failed units\nnginx.service is active (running)\nbackup.timer is active (waiting)";
    agent.wait_for("units", "passing", expected);
    assert_eq!(agent.gauge("units", "unit_active", &[("unit", "nginx.service")]), Some(1.0));

    let config = |mut config: Value| {
        config["socket"] = bus.as_str().into();
        config
    };
    agent.assert_check_results(&[
        (config(json!({})), "critical", "1 failed unit (fwupd-refresh.service), above 0"),
        (config(json!({"failed_units": {"critical_above": 1}})), "passing", "1 failed unit"),
        (config(json!({"ignore": ["fwupd-refresh"]})), "passing", "no failed units"),
        (config(json!({"units": ["nginx", "fwupd-refresh"]})), "critical", "fwupd-refresh.service is failed"),
        (config(json!({"units": ["slow"]})), "warning", "slow.service is activating (start)"),
        (config(json!({"units": ["looping"]})), "critical", "activating (auto-restart)"),
        (config(json!({"units": ["backup"]})), "critical", "backup.service is inactive (dead)"),
        (config(json!({"units": ["backup"], "states": ["inactive"]})), "passing", "inactive (dead)"),
        (config(json!({"units": ["bakcup"], "states": ["inactive"]})), "critical", "not loaded (not-found)"),
        (config(json!({"units": ["@"]})), "critical", "not a valid unit name"),
        (config(json!({"units": ["nginx"], "ignore": ["a"]})), "critical", "also set failed_units"),
        (json!({"socket": systemd.path("other")}), "critical", "allow.unix"),
    ]);

    fs::write(systemd.path("crash"), "").unwrap();
    agent.wait_for("units", "critical", "nginx.service is failed (failed)\n1 failed unit (nginx.service), above 0");
    assert_eq!(agent.gauge("units", "failed_units", &[]), Some(1.0));
    assert_eq!(agent.gauge("units", "unit_active", &[("unit", "nginx.service")]), Some(0.0));
    drop(systemd);
    agent.wait_for("units", "critical", &bus);
}
