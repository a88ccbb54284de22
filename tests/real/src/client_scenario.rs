//! Runs a client program, called a story, against two agents. The transcripts of the two runs must be equal.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use crate::agent::{Agent, Binary, write_config_file};
use crate::tools::{installed_tool_command, third_party_cache_dir, tools_dir};

/// The secret of the management token in the scenarios that use ACLs.
const MANAGEMENT_TOKEN: &str = "2b7a1c52-9c8e-4a80-9a3c-6a3a0a5f2f10";

/// A test scenario: a program under `clients/` that uses the agent through a Consul client library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientScenario {
    /// `story.py`: python-consul and dig.
    Python,
    /// `first_steps.py`: python-consul and a gRPC server.
    FirstSteps,
    /// `story.mjs`: the npm client.
    Npm,
    /// `access.py`, with python-consul.
    PythonAccess,
    /// `access.py`, with py-consul.
    PyConsulAccess,
    /// `access.mjs`: the npm client.
    NpmAccess,
    /// `go/story.go`: Consul's official Go client.
    Go,
}

/// Returns the command that runs a Go program. The program can import Consul's Go client, whose source
/// `get-consul --go` unpacks.
fn go_run_command(program: &Path) -> Command {
    let mut command = installed_tool_command("go");
    command.arg("run").arg(program).env("GOPATH", third_party_cache_dir().join("go/usr/share/gocode"));
    command.env("GO111MODULE", "off").env("CGO_ENABLED", "0");
    command
}

impl ClientScenario {
    fn uses_acls(self) -> bool {
        !matches!(self, ClientScenario::Python | ClientScenario::FirstSteps | ClientScenario::Npm)
    }

    fn command(self, address: Ipv4Addr) -> Command {
        let clients = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("clients");
        let tools = tools_dir();
        let of = |program: PathBuf, file: &str| {
            let mut command = installed_tool_command(&program.to_string_lossy());
            command.arg(clients.join(file));
            command
        };
        let python = |file: &str| of(tools.join("python/bin/python"), file);
        let mut command = match self {
            ClientScenario::Python => python("story.py"),
            ClientScenario::FirstSteps => python("first_steps.py"),
            ClientScenario::PythonAccess | ClientScenario::PyConsulAccess => python("access.py"),
            ClientScenario::Npm => of("node".into(), "story.mjs"),
            ClientScenario::NpmAccess => of("node".into(), "access.mjs"),
            ClientScenario::Go => go_run_command(&clients.join("go/story.go")),
        };
        if self == ClientScenario::PyConsulAccess {
            command.env("PYTHONPATH", tools.join("py-consul"));
        }
        if matches!(self, ClientScenario::Npm | ClientScenario::NpmAccess) {
            command.arg(tools.join("npm"));
        }
        command.arg(address.to_string());
        if self.uses_acls() {
            command.arg(MANAGEMENT_TOKEN);
        }
        command
    }

    /// Returns the agent configuration for this scenario.
    fn config(self) -> String {
        let mut config = json!({"node_name": "story", "ports": {"grpc": -1}});
        if self.uses_acls() {
            config["primary_datacenter"] = "dc1".into();
            config["acl"] = json!({"enabled": true, "default_policy": "deny", "tokens": {"master": MANAGEMENT_TOKEN, "agent": MANAGEMENT_TOKEN}});
        }
        config.to_string()
    }

    /// Runs the scenario's client program against a fresh agent, and returns the program's standard output.
    ///
    /// # Panics
    /// If the client fails. The panic message includes the client's output.
    pub fn run_against(self, binary: Binary) -> String {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let agent = Agent::start(
            binary,
            &["-dev", &format!("-config-file={}", write_config_file(folder.path(), "story.json", &self.config()))],
        );
        let output = self.command(agent.address).output().expect("the client can be started: run tests/setup");
        let transcript = String::from_utf8_lossy(&output.stdout).into_owned();
        let complaint = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{self:?} failed with {binary:?}:\n{transcript}\n{complaint}");
        transcript
    }
}
