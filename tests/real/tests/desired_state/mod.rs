//! The desired state at a site: delivery, limits, restarts and plugins.

mod bundled_plugins;
mod check_metrics;
mod datacenters;
mod definitions;
mod delivery;
mod files;
mod limits;
mod node_tokens;
mod plugin_tls;
mod plugins;
mod relay;
mod restore;
mod revert;
mod roles;
mod secrets;
mod site_values;
mod undo;

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use real::address::unique_address;
use real::agent::{Agent, write_config_file};
use real::http::request;
use real::pool::poll_until;
use serde_json::Value;
use tempfile::TempDir;

/// The timeout for each wait. It allows for reconnections and compilations on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The management token of a site with ACLs.
const ROOT_TOKEN: &str = "5b0e6f0a-7c1d-4e55-9a77-0c2f1d8e3b41";

/// The files of one test: data directories, configuration files, and the fleet directory `fleet`.
struct Lab(TempDir);

impl Lab {
    fn new() -> Lab {
        let lab = Lab(tempfile::tempdir().expect("a temporary directory"));
        fs::create_dir_all(lab.path("fleet/files")).expect("the directory is writable");
        lab
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes a text file. `$LAB` in the text stands for the test's directory.
    fn write(&self, name: &str, text: &str) -> String {
        write_config_file(self.0.path(), name, &text.replace("$LAB", &self.0.path().display().to_string()))
    }

    fn start(&self, node: &str, address: Ipv4Addr, seeds: &[Ipv4Addr], config: &str) -> Agent {
        let file = self.write(&format!("{node}.hcl"), config);
        let mut agent = Agent::start_member(self.0.path(), node, address, seeds, &["-config-file", &file]);
        agent.wait_for_line("agent running!");
        agent
    }

    fn start_hub(&self, name: &str, config: &str) -> Agent {
        let hub = self.start(
            name,
            unique_address(),
            &[],
            &format!("server = true bootstrap = true datacenter = {name:?} {config}"),
        );
        poll_until(WAIT_TIMEOUT, "hub leader", || hub.run_cli(&["kv", "put", "ready"]).0.then_some(()));
        hub
    }

    /// Applies a fleet directory whose `fleet.hcl` is `text`, without rollout stages.
    fn apply(&self, hub: &Agent, text: &str) {
        self.write("fleet/fleet.hcl", text);
        hub.run_cli_ok(&["fleet", "apply", "-detach", "-allow-empty", &self.path("fleet").display().to_string()]);
    }

    fn wait_for_file_content(&self, name: &str, expected: &str) {
        poll_until(WAIT_TIMEOUT, expected, || fs::read_to_string(self.path(name)).ok().filter(|text| text == expected));
    }
}

/// The configuration of a server of the site `shop`.
fn site_config(hubs: &[&Agent], servers: usize) -> String {
    let invite = |hub: &&Agent| hub.invite(&["-site"]);
    let invitations: Vec<String> = hubs.iter().map(invite).collect();
    format!(
        "server = true bootstrap_expect = {servers} datacenter = \"shop\" retry_join_wan = {invitations:?}\n\
         wan {{ keep_alive = \"5s\" }}\n"
    )
}

fn get_json(agent: &Agent, path: &str) -> Value {
    serde_json::from_slice(&request(agent.address, "GET", path, b"").body).unwrap_or_default()
}

fn wait_for_json(agent: &Agent, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut last = Value::Null;
    poll_until(WAIT_TIMEOUT, &format!("expected response of {path}"), || {
        let response = get_json(agent, path);
        if std::mem::replace(&mut last, response.clone()) != response {
            eprintln!("{path}: {response}");
        }
        condition(&response).then_some(response)
    })
}

/// Waits until every node of `shop` runs this revision, and returns the site's report.
fn wait_until_converged(hub: &Agent, revision: u64) -> Value {
    let is_converged =
        |site: &Value| site["Report"]["AppliedRevision"] == revision && site["Report"]["Converged"] == true;
    wait_for_json(hub, "/v1/site/shop", is_converged)["Report"].take()
}

/// Returns the value of a key, or the empty string if the key cannot be read.
fn read_key(agent: &Agent, name: &str, token: &str) -> String {
    let response = request(agent.address, "GET", &format!("/v1/kv/{name}?raw&token={token}"), b"");
    if response.status == 200 { response.text() } else { String::new() }
}

fn wait_for_key_value(agent: &Agent, name: &str, token: &str, expected: &str) {
    poll_until(WAIT_TIMEOUT, &format!("{name} = {expected:.20}"), || {
        (read_key(agent, name, token) == expected).then_some(())
    });
}
