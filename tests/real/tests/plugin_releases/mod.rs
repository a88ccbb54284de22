//! Plugin distribution: releases, restarts, the status of each node, and bundled plugins.
//!
//! The client agent in these tests cannot compile plugins. In the regular suite, `plugin_compile = false` disables its
//! compiler. The script `tests/edge` instead points `Binary::Lictor` at the `edge` binary, which has no compiler.
//!
//! The servers and the CLI commands still need a compiler. They therefore use `Binary::Peer`, which remains the full
//! binary under that script.

mod bundled;
mod commands;
mod faults;
mod fleet;
mod nodes;
mod restarts;
mod updates;
pub mod variants;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use real::address::unique_address;
use real::agent::{Agent, Binary, write_config_file};
use real::guests::{guest_component, sha256_of_file, with_different_digest, write_file};
use real::http::{Connection, get};
use real::pool::poll_until;
use serde_json::Value;
use tempfile::TempDir;

/// The timeout for each wait. It allows for several compilations on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A `plugin` block without a path, which makes the agent use the published version of the plugin.
const PUBLISHED_PLUGIN_BLOCK: &str = r#"plugin "trivial" {}"#;
const SERVICE_WITH_PLUGIN_CHECK: &str = r#"service { name = "web" check { plugin = "trivial" interval = "1s" } }"#;

/// The setup of a test site with one server and one client agent. Holds their addresses, a temporary directory, and a
/// key for signing plugins.
struct Site {
    directory: TempDir,
    key: String,
    /// The configuration line that makes an agent trust `key`.
    trust: String,
    server: Ipv4Addr,
    edge: Ipv4Addr,
}

impl Site {
    fn new() -> Site {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let server = unique_address();
        let edge = unique_address();
        let mut site = Site { directory, key: String::new(), trust: String::new(), server, edge };
        (site.key, site.trust) = site.keygen("release.key");
        site
    }

    /// Generates a signing key, and returns the key file and the setting that trusts the key.
    fn keygen(&self, name: &str) -> (String, String) {
        let file = self.path(name).display().to_string();
        let output = self.run(&["plugin", "keygen", "-out", &file]);
        (file, format!("plugin_trust = [{:?}]", output.lines().next().expect("the public key")))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a working version of the plugin `trivial`.
    fn write_working_version(&self, number: u8) -> String {
        write_file(
            self.directory.path(),
            &format!("good-{number}.wasm"),
            &with_different_digest(&guest_component("trivial"), number),
        )
    }

    /// Writes a version of the plugin `trivial` that loads, but whose schema rejects the check's config.
    fn write_broken_version(&self) -> String {
        let from = br#""additionalProperties": false"#;
        let to = br#""required":       ["missing"]"#;
        let mut component = guest_component("trivial");
        let start = component.windows(from.len()).position(|window| window == from).expect("the schema");
        component[start..start + to.len()].copy_from_slice(to);
        write_file(self.directory.path(), "broken.wasm", &component)
    }

    /// Writes the configuration of the agent `name`, and returns its path.
    fn write_config(&self, name: &str, lines: &[&str]) -> String {
        // An edge build needs another one that compiles its plugins.
        let is_edge_build = std::env::var_os("LICTOR_PEER").is_some();
        let text = format!(
            "node_name = {name:?} data_dir = {:?} bind_addr = \"127.0.0.1\" plugin_dir = {:?} plugin_compile = {}
             performance {{ raft_multiplier = 1 }}
             {}",
            self.path(name),
            self.path("bundled"),
            name != "edge" || is_edge_build,
            lines.join("\n")
        );
        write_config_file(self.directory.path(), &format!("{name}.hcl"), &text)
    }

    fn start_server(&self, lines: &[&str]) -> Agent {
        let config = self.write_config("server", lines);
        let mut agent = Agent::start_at(self.server, Binary::Peer, &["-server", "-bootstrap", "-config-file", &config]);
        agent.wait_for_leadership();
        agent
    }

    fn start_edge_client(&self, lines: &[&str]) -> Agent {
        let config = self.write_config("edge", lines);
        let join = format!("-retry-join={}", self.server);
        let mut agent =
            Agent::start_at(self.edge, Binary::Lictor, &[&join, "-retry-interval=1s", "-config-file", &config]);
        agent.wait_for_line("agent running!");
        agent
    }

    /// Runs a command against the server. Returns the command's stdout followed by its stderr, in `Ok` if the command
    /// succeeds and in `Err` if it fails.
    fn try_run(&self, words: &[&str]) -> Result<String, String> {
        let mut command = Command::new(Binary::Peer.path());
        let done = command.args(words).env("CONSUL_HTTP_ADDR", format!("{}:8500", self.server)).output();
        let done = done.expect("the binary starts");
        let output = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
        if done.status.success() { Ok(output) } else { Err(output) }
    }

    fn run(&self, words: &[&str]) -> String {
        self.try_run(words).unwrap_or_else(|output| panic!("{words:?} failed: {output}"))
    }

    /// Pushes a signed release. To save time, the release is precompiled only for this machine's architecture.
    fn push(&self, file: &str) {
        self.run(&["plugin", "push", file, "-key", &self.key, "-target", std::env::consts::ARCH]);
    }

    /// Waits until `plugin show` prints a line for `node` that contains every string in `parts`.
    fn wait_for_node_status_line(&self, node: &str, parts: &[&str]) {
        let is_row = |line: &str| line.starts_with(&format!("{node} ")) && parts.iter().all(|part| line.contains(part));
        poll_until(WAIT_TIMEOUT, &format!("row of {node} with {parts:?}"), || {
            self.try_run(&["plugin", "show", "trivial"]).ok()?.lines().any(is_row).then_some(())
        });
    }
}

/// Waits until the field at `pointer` in the status of the agent's only plugin contains `part`. Returns the status.
fn wait_for_plugin_status(agent: &Agent, pointer: &str, part: &str) -> Value {
    poll_until(WAIT_TIMEOUT, &format!("plugin status with {part:?} in {pointer}"), || {
        let response = Connection::open(agent.address).ok()?.request("GET", "/v1/agent/plugins", b"").ok()?;
        let status = serde_json::from_slice::<Value>(&response.body).ok()?[0].take();
        status.pointer(pointer)?.as_str()?.contains(part).then_some(status)
    })
}

/// Waits until the agent runs the plugin in `file` and the plugin's check passes.
fn wait_until_running(agent: &Agent, file: &str) -> Value {
    let status = wait_for_plugin_status(agent, "/Serving/Digest", &sha256_of_file(file));
    poll_until(WAIT_TIMEOUT, "passing check", || {
        (get(agent.address, "/v1/agent/checks")["service:web"]["Status"] == "passing").then_some(())
    });
    status
}

/// Waits until the agent has rejected `broken` and runs `good`. Asserts that `broken` was never active.
fn wait_until_rejected(agent: &mut Agent, broken: &str, good: &str) -> Value {
    let broken = sha256_of_file(broken);
    wait_for_plugin_status(agent, "/Refused/Digest", &broken);
    let status = wait_until_running(agent, good);
    let is_activation = |line: &&String| line.contains("activated a plugin version") && line.contains(&broken);
    assert_eq!(agent.output_lines().iter().find(is_activation), None);
    status
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    entries.map(|entry| entry.expect("the directory is readable").path()).collect()
}
