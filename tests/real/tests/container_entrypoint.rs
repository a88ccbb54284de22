//! The entrypoint of the container image, started as root with the mounts and groups that a container engine would set
//! up.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use real::address::unique_address;
use real::agent::{Agent, Binary};
use real::http::get;
use real::tools::{expect_success, installed_tool_command};
use tempfile::TempDir;

/// Starts the entrypoint in a mount namespace. The shell script `setup` runs first, in a directory with the
/// subdirectories `config` and `data`.
fn start_entrypoint(setup: &str, variables: &[(&str, &str)]) -> (Agent, TempDir) {
    let root = tempfile::tempdir().expect("a temporary directory");
    fs::set_permissions(&root, fs::Permissions::from_mode(0o755)).expect("it exists");
    // Bind-mount the binary, because the image's user may have no access to the build directory.
    let script = format!(
        r#"umask 022; mkdir config data; touch lictor; mount --bind "$0" lictor; ln -s lictor docker-entrypoint.sh
        {setup}
        exec setpriv --groups 0,997 ./docker-entrypoint.sh "$@""#
    );
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", &script]).arg(Binary::Lictor.path()).current_dir(&root);
    command.env("CONSUL_CONFIG_DIR", root.path().join("config")).env("CONSUL_DATA_DIR", root.path().join("data"));
    command.envs(variables.iter().copied());
    let mut agent = Agent::spawn(command, unique_address(), &["-server", "-bootstrap"]);
    agent.wait_for_leadership();
    (agent, root)
}

fn process_status(agent: &Agent, field: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{}/status", agent.id())).expect("the agent runs");
    let line = status.lines().find_map(|line| line.strip_prefix(field)).expect(field);
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn inline_config_works_with_a_read_only_config_directory() {
    let setup = r#"echo 'node_name = "first" datacenter = "first"' >config/a.hcl; echo 'datacenter = "last"' >config/z.hcl
        mount --bind -o ro config config"#;
    let inline = r#"{"node_name": "inline", "datacenter": "inline"}"#;
    let (agent, _root) = start_entrypoint(setup, &[("CONSUL_LOCAL_CONFIG", inline)]);

    let config = &get(agent.address, "/v1/agent/self")["Config"];
    assert_eq!((config["NodeName"].as_str(), config["Datacenter"].as_str()), (Some("inline"), Some("last")));
    assert!(agent.run_cli(&["reload"]).0);
}

#[test]
fn the_entrypoint_changes_the_owner_of_root_owned_files_but_does_not_follow_symlinks() {
    let setup = "mkdir outside data/raft; touch outside/file data/raft/notes config/public.hcl config/private.hcl
        chmod 700 data/raft config/private.hcl; ln -s ../outside data/link";
    let (_agent, root) = start_entrypoint(setup, &[]);

    let owner = |path: &str| fs::metadata(root.path().join(path)).expect(path).uid();
    assert_eq!(["data/raft", "data/raft/notes", "config/private.hcl"].map(owner), [100; 3]);
    assert_eq!(["outside", "outside/file", "config/public.hcl"].map(owner), [0; 3]);
}

#[test]
fn the_entrypoint_drops_root_privileges() {
    for (variables, capabilities) in
        [(&[][..], "0000000000000000"), (&[("CONSUL_ALLOW_PRIVILEGED_PORTS", "")][..], "0000000000000400")]
    {
        let (agent, _root) = start_entrypoint("", variables);
        assert_eq!(process_status(&agent, "Uid:"), "100 100 100 100");
        assert_eq!(process_status(&agent, "Gid:"), "1000 1000 1000 1000");
        assert_eq!(process_status(&agent, "Groups:"), "997");
        assert_eq!(["CapEff:", "CapPrm:"].map(|set| process_status(&agent, set)), [capabilities; 2]);
    }
}

#[test]
fn the_default_image_runs_shell_commands_and_script_checks() {
    let run = Path::new(env!("CARGO_MANIFEST_DIR")).join("../containers/quick");
    expect_success(installed_tool_command("bash").arg(run).arg(Binary::Lictor.path()).output().expect("bash starts"));
}
