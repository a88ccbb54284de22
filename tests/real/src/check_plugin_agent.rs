//! An agent that runs the example from a check plugin's README. Tests can register further checks that use the same
//! plugin.

#![expect(clippy::disallowed_types, reason = "processes run in real time")]

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::address::unique_address;
use crate::agent::{Agent, write_config_file};
use crate::http::{get, request};
use crate::plugins::{CheckCase, precompiled_component_path};
use crate::pool::poll_until;
use crate::readme::blocks;

/// The timeout for each wait. It includes the time for an unoptimized agent to compile a plugin on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A development agent with one plugin.
pub struct CheckPluginAgent {
    agent: Agent,
    plugin: &'static str,
    _directory: TempDir,
}

/// Returns the `hcl` block at `index` in a plugin's README, with `replacements` applied. In the result, the `plugin`
/// block points to the built component and has limits that suit a busy machine.
///
/// # Panics
/// If a search string in `replacements` does not occur in the block.
pub fn readme_example_config(plugin: &str, index: usize, replacements: &[(&str, &str)]) -> String {
    let readme = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../plugins/{plugin}/README.md"));
    let page = fs::read_to_string(readme).expect("the plugin has a README");
    let block = blocks(&page).into_iter().filter(|block| block.language == "hcl").nth(index).expect("an hcl block");
    let is_kept = |line: &&str| !line.starts_with("  path ") && !line.starts_with("  limits ");
    let mut text = block.text.lines().filter(is_kept).collect::<Vec<_>>().join("\n");
    let opening = format!("plugin {plugin:?} {{");
    let settings =
        format!("{opening} path = {:?} limits {{ cpu = \"10s\" wall = \"60s\" }}", precompiled_component_path(plugin));
    for (old, new) in replacements.iter().chain([&(opening.as_str(), settings.as_str())]) {
        assert!(text.contains(old), "the README of {plugin} does not contain {old}");
        text = text.replace(old, new);
    }
    text
}

impl CheckPluginAgent {
    /// Starts an agent with this configuration, and waits until the plugin is loaded. `command` runs the binary.
    pub fn start(command: Command, plugin: &'static str, configuration: &str) -> CheckPluginAgent {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = write_config_file(directory.path(), "agent.hcl", configuration);
        let mut agent = Agent::spawn(command, unique_address(), &["-dev", &format!("-config-file={file}")]);
        agent.wait_for_leadership();
        let is_loaded = || get(agent.address, "/v1/agent/plugins")[0]["Serving"].is_object();
        poll_until(WAIT_TIMEOUT, "loaded plugin", || is_loaded().then_some(()));
        CheckPluginAgent { agent, plugin, _directory: directory }
    }

    /// Registers a check that runs every second.
    pub fn register_check(&self, id: &str, config: &Value) {
        let check = json!({"Name": id, "Plugin": self.plugin, "Config": config, "Interval": "1s"});
        let response = request(self.agent.address, "PUT", "/v1/agent/check/register", check.to_string().as_bytes());
        assert_eq!(response.status, 200, "{check}: {}", response.text());
    }

    /// Registers one check for each case, waits until each check has its expected result, and removes the checks.
    pub fn assert_check_results(&self, cases: &[CheckCase]) {
        let id = |index| format!("case-{index}");
        cases.iter().enumerate().for_each(|(index, (config, ..))| self.register_check(&id(index), config));
        for (index, (_, status, part)) in cases.iter().enumerate() {
            self.wait_for(&id(index), status, part);
            let path = format!("/v1/agent/check/deregister/{}", id(index));
            assert_eq!(request(self.agent.address, "PUT", &path, b"").status, 200);
        }
    }

    /// The status and output of a check. The output is empty before the first run.
    pub fn result(&self, id: &str) -> (String, String) {
        let check = &get(self.agent.address, "/v1/agent/checks")[id];
        let field = |name: &str| check[name].as_str().unwrap_or_else(|| panic!("no check {id}")).to_owned();
        (field("Status"), field("Output"))
    }

    /// Waits until a check has this status and its output contains `part`. Returns the output.
    pub fn wait_for(&self, id: &str, status: &str, part: &str) -> String {
        // Fail before `poll_until` times out, so that the panic message includes the check's output.
        let last_attempt = Instant::now() + WAIT_TIMEOUT / 2;
        poll_until(WAIT_TIMEOUT, "check result", || {
            let (found, output) = self.result(id);
            let is_expected = found == status && output.contains(part);
            assert!(
                is_expected || Instant::now() < last_attempt,
                "{id} is {found}, not {status} with {part:?}: {output}"
            );
            is_expected.then_some(output)
        })
    }

    /// Returns the value of the gauge `name` of the check `id`. The gauge must have these labels.
    pub fn gauge(&self, id: &str, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let metrics = get(self.agent.address, "/v1/agent/metrics");
        let is_wanted = |gauge: &&Value| {
            gauge["Name"].as_str().is_some_and(|found| found.ends_with(&format!("plugin.check.{name}")))
                && labels.iter().chain(&[("check", id)]).all(|(label, value)| gauge["Labels"][label] == *value)
        };
        metrics["Gauges"].as_array()?.iter().find(is_wanted)?["Value"].as_f64()
    }
}
