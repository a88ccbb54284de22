//! Runs every command in `tests/cases/cli` against lictor and Consul. Output, errors and exit codes must match.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::{env, fs};

use real::address::unique_address;
use real::agent::{Agent, Binary, write_config_file};
use real::command_case::CliHarness;
use real::http::Connection;

fn cli_case_files() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cases/cli");
    let entries = fs::read_dir(folder).expect("the cases are there").map(|entry| entry.expect("readable").path());
    let mut files: Vec<PathBuf> = entries.filter(|path| path.extension().is_some_and(|kind| kind == "txt")).collect();
    // Run `leave.txt` last, because it stops the agent.
    files.sort_by_key(|path| (path.ends_with("leave.txt"), path.clone()));
    files
}

/// Waits until the agent's node and its `consul` service are in the catalog.
fn wait_for_registration(address: Ipv4Addr) {
    let mut connection = Connection::open(address).expect("the agent listens");
    let mut index = "0".to_owned();
    for _ in 0..20 {
        let path = format!("/v1/health/service/consul?passing&wait=10s&index={index}");
        let response = connection.request("GET", &path, b"").expect("the agent answers");
        // The agent's first anti-entropy sync adds the network segment to the node metadata.
        if response.text().contains("consul-network-segment") {
            return;
        }
        index = response.header("X-Consul-Index").expect("every catalog answer has one").to_owned();
    }
    panic!("the agent does not register itself");
}

fn replay_cli_cases(binary: Binary) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let address = unique_address();
    let socket = folder.path().join("agent.sock");
    let config = format!(
        r#"{{"node_name": "n1", "node_id": "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d11", "ports": {{"grpc": -1}}, "performance": {{"leave_drain_time": "1ms"}},
            "addresses": {{"http": "{address} unix://{}"}}}}"#,
        socket.display()
    );
    let config = write_config_file(folder.path(), "agent.json", &config);
    let mut agent = Agent::start_at(address, binary, &["-dev", &format!("-config-file={config}")]);
    agent.wait_for_leadership();
    wait_for_registration(address);
    let mut bench = CliHarness::new(binary, address, folder.path());
    let mut different = String::new();
    for file in cli_case_files() {
        let text = fs::read_to_string(&file).expect("cases are text");
        let (differences, recorded) = bench.replay(&text);
        if binary == Binary::Consul && env::var_os("RECORD").is_some() {
            fs::write(&file, recorded).expect("the tree is writable");
            continue;
        }
        for difference in differences {
            different.push_str(&format!("{}: {difference}\n", file.file_name().expect("a file").display()));
        }
    }
    assert!(different.is_empty(), "{binary:?} differs:\n{different}");
}

#[test]
fn cli_cases_pass_for_lictor() {
    replay_cli_cases(Binary::Lictor);
}

#[test]
fn cli_cases_pass_for_consul() {
    replay_cli_cases(Binary::Consul);
}

#[test]
fn the_output_of_the_debug_command_contains_no_secrets() {
    const SECRET: &str = "2b7a1c52-9c8e-4a80-9a3c-6a3a0a5f2f10";
    let folder = tempfile::tempdir().expect("a temporary folder");
    let text = format!("acl {{ enabled = true\n tokens {{ initial_management = \"{SECRET}\" }} }}");
    let config = format!("-config-file={}", write_config_file(folder.path(), "acl.hcl", &text));
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &config, "-log-level=trace"]);
    agent.wait_for_leadership();
    let output = folder.path().join("found");
    let words = ["debug", "-duration=1s", "-archive=false", &format!("-output={}", output.display())];
    let (worked, said) = agent.run_cli(&[&words[..], &[&format!("-token={SECRET}")]].concat());
    assert!(worked, "{said}");
    for name in ["agent.json", "host.json", "cluster.json", "index.json", "consul.log"] {
        let text = fs::read_to_string(output.join(name)).expect(name);
        assert!(!text.is_empty() && !text.contains(SECRET), "{name}: {text}");
    }
}
