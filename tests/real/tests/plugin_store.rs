//! The servers' plugin store: pushing through a client, surviving the loss of the leader, and fetching from any agent.

use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::guests::{guest_component, pad_component, sha256_of_file, with_different_digest, write_file};
use real::http::{get, request};
use real::pool::poll_until;
use serde_json::Value;

/// The size of a plugin chunk. It equals `agent_core::state::plugin::CHUNK_BYTES`.
const CHUNK_BYTES: usize = 256 << 10;

/// Starts three servers that agree on a leader, and a client that knows the servers.
fn start_cluster(folder: &Path) -> (Vec<Agent>, Agent) {
    let addresses = [unique_address(), unique_address(), unique_address()];
    let server = |(name, address): (&&str, Ipv4Addr)| {
        Agent::start_member(folder, name, address, &addresses, &["-server", "-bootstrap-expect=3"])
    };
    let mut servers: Vec<Agent> = ["one", "two", "three"].iter().zip(addresses).map(server).collect();
    for server in &mut servers {
        server.wait_for_line("New leader elected");
    }
    let mut client = Agent::start_member(folder, "client", unique_address(), &addresses, &[]);
    for _ in 0..servers.len() {
        client.wait_for_line("Adding server");
    }
    (servers, client)
}

fn json_str(value: &Value) -> &str {
    value.as_str().expect("text")
}

fn plugin_command(address: Ipv4Addr, words: &[&str]) -> Command {
    let mut command = Command::new(Binary::Lictor.path());
    command.arg("plugin").args(words).env("CONSUL_HTTP_ADDR", format!("{address}:8500"));
    command
}

/// Runs a command that must succeed, and returns its stdout and stderr.
fn run_successfully(mut command: Command) -> (String, String) {
    let Output { status, stdout, stderr } = command.output().expect("the binary can be started");
    let out = String::from_utf8_lossy(&stdout);
    let err = String::from_utf8_lossy(&stderr);
    assert!(status.success(), "{out}{err}");
    (out.into_owned(), err.into_owned())
}

/// A 3 MiB plugin.
fn large_plugin() -> Vec<u8> {
    pad_component(&guest_component("trivial"), 3 << 20)
}

/// A plugin of a few tens of kilobytes.
fn small_plugin() -> Vec<u8> {
    with_different_digest(&guest_component("trivial"), 2)
}

/// Downloads a whole file in chunks.
fn download(address: Ipv4Addr, digest: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    loop {
        let path = format!("/v1/plugin/chunk/{digest}?offset={}", bytes.len());
        let answer = request(address, "GET", &path, b"");
        assert_eq!(answer.status, 200, "{path}: {}", answer.text());
        bytes.extend_from_slice(&answer.body);
        if answer.header("x-lictor-file-size") == Some(&bytes.len().to_string()) {
            return bytes;
        }
    }
}

#[test]
fn a_plugin_push_reaches_all_remaining_servers_even_if_the_leader_dies_midway() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (mut servers, client) = start_cluster(folder.path());
    let file = write_file(folder.path(), "large.wasm", &large_plugin());
    // Look up the current leader, because leadership may have changed since the first election.
    let place = poll_until(AGENT_TIMEOUT, "leader", || {
        let leader = get(client.address, "/v1/status/leader");
        servers.iter().position(|server| json_str(&leader).starts_with(&format!("{}:", server.address)))
    });
    let leader = servers.remove(place);

    let mut push = plugin_command(client.address, &["push", &file, "-name=large"]);
    let mut push = push.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary can be started");
    let mut told = BufReader::new(push.stderr.take().expect("standard error is piped")).lines().map_while(Result::ok);
    assert!(told.any(|line| line.starts_with("30 %")), "it tells how far it is");
    leader.kill();
    let told: Vec<String> = told.collect();
    let pushed = push.wait_with_output().expect("our own child can be waited for");
    assert!(pushed.status.success(), "{told:?}");

    let said = String::from_utf8_lossy(&pushed.stdout).into_owned();
    let digest = said.trim_end().strip_prefix("Pushed plugin large: ").expect("it says what it pushed").to_owned();
    for server in &servers {
        assert!(download(server.address, &digest) == large_plugin(), "every server has every byte");
    }
    assert!(download(client.address, &digest) == large_plugin(), "also through a client");
    let small_file = write_file(folder.path(), "small.wasm", &small_plugin());
    run_successfully(plugin_command(client.address, &["push", &small_file, "-name=large"]));
    let rolled_back = request(servers[0].address, "PUT", "/v1/kv/lictor/plugins/large", digest.as_bytes());
    assert_eq!(rolled_back.text().trim_end(), "true");
    let shown = get(servers[1].address, "/v1/plugin/name/large");
    assert_eq!((json_str(&shown["Digest"]), shown["Versions"].as_array().map(Vec::len)), (digest.as_str(), Some(2)));
}

#[test]
fn a_restarted_server_keeps_its_plugins_and_lets_an_interrupted_push_resume() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let address = unique_address();
    let start = || Agent::start_member(folder.path(), "one", address, &[], &["-server", "-bootstrap"]);
    let mut server = start();
    server.wait_for_leadership();
    let small_file = write_file(folder.path(), "small.wasm", &small_plugin());
    let pushed = run_successfully(plugin_command(address, &["push", &small_file, "-name=small", "-version=1.2.3"])).0;
    let small_digest = pushed.trim_end().rsplit(' ').next().expect("a digest").to_owned();
    let file = write_file(folder.path(), "large.wasm", &large_plugin());
    let digest = sha256_of_file(&file);
    for (at, piece) in large_plugin().chunks(CHUNK_BYTES).take(5).enumerate() {
        let path = format!("/v1/plugin/chunk/{digest}?offset={}&size={}", at * CHUNK_BYTES, 3 << 20);
        assert_eq!(request(address, "PUT", &path, piece).status, 200);
    }

    server.kill();
    let mut server = start();
    server.wait_for_leadership();

    let (out, err) = run_successfully(plugin_command(address, &["push", "-name=large", &file]));
    assert_eq!(out, format!("Pushed plugin large: {digest}\n"));
    assert!(err.starts_with("40 % of 3145728 bytes\n"), "it goes on where it was: {err}");
    assert!(download(address, &digest) == large_plugin());
    let listed = run_successfully(plugin_command(address, &["list"])).0;
    let rows: Vec<Vec<&str>> = listed.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[0], ["Name", "Version", "Digest", "Size", "Signed", "Summary"]);
    let size = small_plugin().len().to_string();
    assert_eq!(rows[1], ["large", "1.0.0", &digest[7..19], "3145728", "no", "Passes."]);
    assert_eq!(rows[2], ["small", "1.2.3", &small_digest[7..19], &size, "no", "Passes."]);
    run_successfully(plugin_command(address, &["remove", "small"]));
    let gone = plugin_command(address, &["show", "small"]).output().expect("the binary can be started");
    assert_eq!((gone.status.code(), gone.stderr.as_slice()), (Some(1), b"There is no plugin small\n".as_slice()));
}
