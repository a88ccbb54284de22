//! JSON output and shell completion.

use std::fs;
use std::process::Command;

use real::agent::Binary;
use real::tools::expect_success;
use serde_json::json;

use super::Shell;
use crate::authorization::api::eventually;

#[test]
fn commands_print_their_data_as_json() {
    let shell = Shell::with_agent("");
    for empty in ["intention list", "maint", "plugin list", "kv get -recurse", "config list -kind=service-defaults"] {
        assert_eq!(shell.run_and_parse_json(&format!("{empty} -format=json")), json!([]), "{empty}");
        shell.assert_fails(&format!("{empty} -format=yaml"), "yaml");
    }
    for line in ["kv put k v", "intention create web db", "maint -enable -reason=disk"] {
        shell.run_ok(line);
    }
    eventually("registered server", || shell.run_ok("catalog services").contains("consul"));
    let version = env!("CARGO_PKG_VERSION");
    for (command, arguments, pointer, expected) in [
        ("version", "", "/LictorVersion", json!(version)),
        ("members", "", "/0/Tags/lictor", json!(version)),
        ("info", "", "/consul/leader", json!("true")),
        ("catalog datacenters", "", "/0", json!("dc1")),
        ("catalog nodes", "", "/0/Node", json!("n1")),
        ("catalog services", "", "/consul", json!([])),
        ("kv get", " k", "/0/Value", json!("dg==")),
        ("kv get -keys", "", "/0", json!("k")),
        ("kv export", "", "/0/key", json!("k")),
        ("maint", "", "/0/Reason", json!("disk")),
        ("intention list", "", "/0/SourceName", json!("web")),
        ("intention match", " db", "/0/Action", json!("allow")),
        ("intention get", " web db", "/DestinationName", json!("db")),
        ("intention check", " web db", "/Allowed", json!(true)),
        ("connect ca get-config", "", "/Provider", json!("consul")),
        ("operator raft list-peers", "", "/0/Leader", json!(true)),
        ("operator autopilot get-config", "", "/CleanupDeadServers", json!(true)),
        ("operator usage instances", "", "/dc1/Nodes", json!(1)),
    ] {
        let output = shell.run_and_parse_json(&format!("{command} -format=json{arguments}"));
        assert_eq!(output.pointer(pointer), Some(&expected), "{command}: {output}");
    }
    shell.assert_prints("members -detailed", &format!("lictor={version}"));
}

#[test]
fn the_binary_completes_the_line_that_the_shell_passes() {
    for (line, point, expected) in [
        ("consul mem", "10", "members\n"),
        ("consul kv get -rec é", "18", "-recurse\n"),
        ("consul catalog ", "", "datacenters\nnodes\nservices\n"),
        ("consul kv get ", "99", ""),
    ] {
        let mut command = Command::new(Binary::Lictor.path());
        command.args(["consul", "word", "previous"]).env("COMP_LINE", line).env("COMP_POINT", point);
        assert_eq!(expect_success(command.output().unwrap()), expected, "{line}");
    }
}

#[test]
fn completion_is_installed_once_and_removed_without_other_changes() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join(".bashrc");
    let original = b"# Gr\xfc\xdfe\n";
    fs::write(&file, original).unwrap();
    let run =
        |flag| expect_success(Command::new(Binary::Lictor.path()).arg(flag).env("HOME", home.path()).output().unwrap());
    run("-autocomplete-install");
    let installed = fs::read(&file).unwrap();
    run("-autocomplete-install");
    assert_eq!(fs::read(&file).unwrap(), installed);
    let bash = Command::new("bash").args(["-c", ". \"$0\"; complete -p lictor"]).arg(&file).output().unwrap();
    assert!(expect_success(bash).contains("-C 'lictor'"));
    run("-autocomplete-uninstall");
    assert_eq!(fs::read(&file).unwrap(), original);
}
