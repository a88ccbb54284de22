//! Notifiers on real agents: the bundled plugins against their receivers, and delivery through failures.

mod causes;
mod failover;
mod findings;
mod operations;
mod peers;
mod receiver;
mod retries;
mod sites;

use std::fmt::Display;
use std::time::Duration;

use real::agent::{Agent, Binary, write_config_file};
use real::http::request;
use real::plugins::precompiled_component_path;
use serde_json::{Value, json};
use tempfile::TempDir;

/// The timeout for each wait. It allows for an election and a backoff on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Check output that contains the markup and special syntax of every payload format.
const OUTPUT_WITH_MARKUP: &str =
    "<!channel> <https://example.com|link> &amp; \"quoted\" {{ .X }}\r\nX-Injected: 1\n\u{1b}[2J é";

fn plugin_block(name: &str, allow: &str) -> String {
    format!(
        "plugin {name:?} {{ path = {:?} allow {{ {allow} }} limits {{ cpu = \"2s\" }} }}\n",
        precompiled_component_path(name)
    )
}

/// Returns a `notify` block that selects the checks of the node `device` and has no delays.
fn notify_block(name: &str, plugin: &str, config: impl Display) -> String {
    format!(
        "notify {name:?} {{ plugin = {plugin:?} filter = \"Node == device\" for = \"0s\" flap_window = \"0s\" \
         config = {{ {config} }} }}\n"
    )
}

/// Sets the status of the check `pressure` by registering the check in the catalog. The check belongs to the service
/// `pump` on the node `device`, which has no agent. Returns whether the registration succeeded.
fn try_set_check_status(agent: &Agent, name: &str, status: &str, output: &str) -> bool {
    let check = json!({"CheckID": "pressure", "Name": name, "ServiceID": "pump", "Status": status, "Output": output});
    let body = json!({"Node": "device", "Address": "192.0.2.1", "Service": {"Service": "pump"}, "Check": check});
    request(agent.address, "PUT", "/v1/catalog/register", body.to_string().as_bytes()).status == 200
}

fn set_check_status(agent: &Agent, status: &str, output: &str) {
    assert!(try_set_check_status(agent, "pressure", status, output));
}

/// Returns the status of one notifier, or null while there is no leader.
fn notifier_status(agent: &Agent, name: &str) -> Value {
    let response = request(agent.address, "GET", "/v1/notify/status", b"");
    let all: Vec<Value> = serde_json::from_str(&response.text()).unwrap_or_default();
    all.into_iter().find(|status| status["Name"] == name).unwrap_or_default()
}

/// A development server whose plugin is loaded.
struct Server {
    agent: Agent,
    directory: TempDir,
}

impl Server {
    fn start(config: &str, environment: &[(&str, String)]) -> Server {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = write_config_file(directory.path(), "notify.hcl", config);
        let mut agent = Agent::start_with_env(Binary::Lictor, environment, &["-dev", &format!("-config-file={file}")]);
        real::pool::poll_until(TIMEOUT, "loaded plugin", || {
            agent.output_lines().iter().any(|line| line.contains("activated a plugin version")).then_some(())
        });
        Server { agent, directory }
    }

    fn reload(&self, config: &str) {
        write_config_file(self.directory.path(), "notify.hcl", config);
        let (is_ok, output) = self.agent.run_cli(&["reload"]);
        assert!(is_ok, "{output}");
    }
}
