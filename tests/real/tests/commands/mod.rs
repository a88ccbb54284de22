//! Tests the commands, flags and settings that Consul added after 1.8.7. The recorded cases do not cover them.

mod acl;
mod data;
mod habits;
mod mistakes;
mod reference;

use std::process::Command;

use real::agent::{Agent, Binary, write_config_file};
use serde_json::Value;
use tempfile::TempDir;

/// Runs commands in a temporary directory, against a development agent if there is one.
struct Shell {
    directory: TempDir,
    agent: Option<Agent>,
    token: String,
}

impl Shell {
    fn without_agent() -> Shell {
        Shell { directory: tempfile::tempdir().expect("a temporary directory"), agent: None, token: String::new() }
    }

    fn with_agent(hcl: &str) -> Shell {
        let mut agent = Agent::start(Binary::Lictor, &["-dev", "-node=n1", &format!("-hcl={hcl}")]);
        agent.wait_for_leadership();
        Shell { agent: Some(agent), ..Shell::without_agent() }
    }

    fn write(&self, name: &str, text: &str) {
        write_config_file(self.directory.path(), name, text);
    }

    /// Runs a command. Returns its output if it succeeds, or its error output if it fails.
    fn run(&self, line: &str) -> Result<String, String> {
        let address = self.agent.as_ref().map(|agent| format!("{}:8500", agent.address));
        let mut command = Command::new(Binary::Lictor.path());
        command.env("CONSUL_HTTP_ADDR", address.unwrap_or_else(|| "unix://absent.sock".to_owned()));
        command.env("CONSUL_HTTP_TOKEN", &self.token).current_dir(&self.directory);
        let output = command.args(line.split(' ')).output().expect("the binary starts");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    #[track_caller]
    fn run_ok(&self, line: &str) -> String {
        self.run(line).expect(line)
    }

    #[track_caller]
    fn run_and_parse_json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run_ok(line)).expect(line)
    }

    #[track_caller]
    fn assert_prints(&self, line: &str, expected: &str) {
        let output = self.run_ok(line);
        assert!(output.contains(expected), "{line}: {output}");
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, expected: &str) {
        let error = self.run(line).expect_err(line);
        assert!(error.contains(expected), "{line}: {error}");
    }
}
