//! Tests saved checks with TLS settings across a rollback to version 0.7. That version reads and writes only the files
//! that are directly in `checks/`.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, write_config_file};
use real::http::{get, request};
use real::plugins::precompiled_component_path;
use real::pool::poll_until;
use real::servers::start_fixed_http_server;
use serde_json::{Value, json};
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
        let (directory, plugin) = (tempfile::tempdir().expect("a directory"), precompiled_component_path("http-json"));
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

    /// Returns the file of a check, and the part of the check's record that version 0.7 understands.
    fn read_check_as_v0_7(&self, id: &str) -> (PathBuf, Value) {
        let files = fs::read_dir(self.directory.path().join("a/checks")).expect("a directory").flatten();
        let mut records = files.filter_map(|file| {
            let mut stored: Value = serde_json::from_slice(&fs::read(file.path()).ok()?).ok()?;
            stored["record"].as_object_mut()?.retain(|field, _| field != "plugin_tls" && field != "origin");
            Some((file.path(), stored["record"].take()))
        });
        records.find(|(_, record)| record["id"] == id).expect("the check is saved")
    }

    fn tls_directory(&self) -> PathBuf {
        self.directory.path().join("a/checks/tls")
    }
}

fn write_check_as_v0_7(file: PathBuf, record: &Value) {
    fs::write(file, json!({"version": 1, "record": record}).to_string()).expect("a file");
}

#[test]
fn a_check_with_tls_pins_survives_a_downgrade_to_0_7_and_a_later_upgrade() {
    let saved = AgentWithSavedChecks::new();
    let (file, record) = saved.read_check_as_v0_7("pinned");
    assert_eq!([&record["kind"], &record["service_id"]], ["Fixed", "ups"]);
    assert!(record["initial_status"].is_null() && record["deregister_critical_service_after_ms"] == 0, "{record}");
    assert_eq!(saved.read_check_as_v0_7("plain").1["kind"]["Plugin"]["plugin"], "http");
    write_check_as_v0_7(file, &record);

    let agent = saved.start();

    poll_until(AGENT_TIMEOUT, "both checks have run", || {
        let checks = get(agent.address, "/v1/agent/checks");
        let is_pinned = checks["pinned"]["Output"].to_string().contains("without TLS");
        (is_pinned && checks["plain"]["Status"] == "passing").then_some(())
    });
}

#[test]
fn a_tls_check_deleted_by_version_0_7_does_not_return_after_an_upgrade() {
    for is_replaced in [false, true] {
        let saved = AgentWithSavedChecks::new();
        let (file, mut record) = saved.read_check_as_v0_7("pinned");
        record["kind"] = json!({"Ttl": {"ttl_ms": 60_000}});
        if is_replaced {
            write_check_as_v0_7(file, &record)
        } else {
            fs::remove_file(file).expect("a file")
        }

        let agent = saved.start();

        assert_eq!(get(agent.address, "/v1/agent/checks")["pinned"]["Type"].as_str(), is_replaced.then_some("ttl"));
        assert_eq!(fs::read_dir(saved.tls_directory()).expect("a directory").count(), 0);
    }
}

#[test]
fn a_check_stays_critical_after_a_restart_if_the_file_with_its_tls_settings_is_lost() {
    let saved = AgentWithSavedChecks::new();
    fs::remove_dir_all(saved.tls_directory()).expect("a directory");

    let agent = saved.start();

    let check = get(agent.address, "/v1/agent/checks")["pinned"].take();
    assert_eq!([&check["Status"], &check["ServiceID"]], ["critical", "ups"]);
    assert!(check["Notes"].to_string().contains("register the check again"), "{check}");
}
