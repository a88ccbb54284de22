//! Tests saved checks with TLS settings across a restart.

use std::net::Ipv4Addr;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, write_config_file};
use real::http::{get, request};
use real::plugins::precompiled_component_path;
use real::pool::poll_until;
use real::servers::start_fixed_http_server;
use serde_json::json;
use tempfile::TempDir;

/// A stopped client agent that has saved a service with two checks.
///
/// The first is a plain check. The second has a TLS pin but an `http` URL, so it fails on purpose. If it passes, the
/// agent has lost the pin.
struct AgentWithSavedChecks {
    directory: TempDir,
    address: Ipv4Addr,
    config: String,
}

impl AgentWithSavedChecks {
    fn new() -> AgentWithSavedChecks {
        let directory = tempfile::tempdir().expect("a directory");
        let plugin = precompiled_component_path("http-json");
        let url = format!("http://{}/", start_fixed_http_server("200 OK", ""));
        let text =
            format!(r#"plugin "http" {{ path = {plugin:?} allow {{ urls = [{url:?}] }} limits {{ cpu = "2s" }} }}"#);
        let config = write_config_file(directory.path(), "agent.hcl", &text);
        let saved = AgentWithSavedChecks { directory, address: unique_address(), config };
        let plain = json!({"CheckID": "plain", "Plugin": "http", "Config": {"url": url}, "Interval": "1s"});
        let mut pinned = plain.clone();
        (pinned["CheckID"], pinned["TLSPins"]) = ("pinned".into(), json!(["ab".repeat(32)]));
        (pinned["Status"], pinned["DeregisterCriticalServiceAfter"]) = ("passing".into(), "1m".into());
        let agent = saved.start();
        let service = json!({"Name": "ups", "Checks": [plain, pinned]}).to_string();
        let response = request(agent.address, "PUT", "/v1/agent/service/register", service.as_bytes());
        assert_eq!(response.status, 200, "{}", response.text());
        agent.kill();
        saved
    }

    fn start(&self) -> Agent {
        let mut agent =
            Agent::start_member(self.directory.path(), "a", self.address, &[], &["-config-file", &self.config]);
        agent.wait_for_line("agent running!");
        agent
    }
}

#[test]
fn a_check_keeps_its_tls_pins_after_a_restart() {
    let saved = AgentWithSavedChecks::new();

    let agent = saved.start();

    poll_until(AGENT_TIMEOUT, "both checks have run", || {
        let checks = get(agent.address, "/v1/agent/checks");
        let is_pinned = checks["pinned"]["Output"].to_string().contains("without TLS");
        (is_pinned && checks["plain"]["Status"] == "passing").then_some(())
    });
}
