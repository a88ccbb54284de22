//! `discover` blocks on a real agent. The `inventory` guest returns whatever the test writes to a file.

pub mod mdns;
mod mdns_links;

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, write_config_file};
use real::guests::{guest_component, write_file};
use real::http::{Connection, get, request};
use real::plugins::built_component_path;
use real::pool::poll_until;
use real::servers::start_fixed_http_server;
use serde_json::{Value, json};
use tempfile::TempDir;

const ALLOW_LOOPBACK_CONFIG: &str = r#"allow { addresses = ["127.0.0.1"] }"#;

/// The temporary directory and address of the single server that a test runs.
struct Lab {
    folder: TempDir,
    address: Ipv4Addr,
}

impl Lab {
    fn new() -> Lab {
        let lab = Lab { folder: tempfile::tempdir().expect("a temporary directory"), address: unique_address() };
        write_file(lab.folder.path(), "inventory.wasm", &guest_component("inventory"));
        lab
    }

    /// Writes the configuration. `block` holds extra settings for the `discover` block. `None` omits that block.
    fn configure(&self, block: Option<&str>, more: &str) {
        let folder = self.folder.path().display();
        let block = block.map(|block| {
            let config = format!(r#"config = {{ file = "{folder}/devices.json" password = "s3cret" }}"#);
            format!(r#"discover "lan" {{ plugin = "inventory" interval = "1s" {config} {block} }}"#)
        });
        let plugin = format!(
            r#"plugin "inventory" {{
              path = "{folder}/inventory.wasm"
              allow {{ directories = ["{folder}"] }}
              limits {{ cpu = "2s" }}
            }}"#
        );
        write_config_file(self.folder.path(), "agent.hcl", &format!("{plugin}\n{}\n{more}", block.unwrap_or_default()));
    }

    fn start(&self) -> Agent {
        let config = format!("-config-file={}/agent.hcl", self.folder.path().display());
        let agent =
            Agent::start_member(self.folder.path(), "n1", self.address, &[], &["-server", "-bootstrap", &config]);
        poll_until(AGENT_TIMEOUT, "HTTP listener", || Connection::open(self.address).ok());
        agent
    }

    /// Replaces the devices that the plugin reports. Each device is an ID, a name, an address and a port.
    fn set_reported_devices(&self, devices: &Value) {
        let draft = write_file(self.folder.path(), "draft", devices.to_string().as_bytes());
        fs::rename(draft, self.folder.path().join("devices.json")).expect("the directory is writable");
    }

    fn break_plugin(&self) {
        fs::remove_file(self.folder.path().join("devices.json")).expect("the directory is writable");
    }

    /// Polls a route until the response satisfies `is_wanted`.
    fn wait_for_json(&self, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        poll_until(AGENT_TIMEOUT, &format!("expected response from {path}"), || {
            serde_json::from_str(&request(self.address, "GET", path, b"").text()).ok().filter(&is_wanted)
        })
    }

    fn wait_for_status(&self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        self.wait_for_json("/v1/agent/discovery", |all| is_wanted(&all[0]))[0].take()
    }

    /// Waits for a successful discovery run that starts after this call.
    fn wait_for_discovery_run(&self) {
        for _ in 0..2 {
            let last = get(self.address, "/v1/agent/discovery")[0]["LastSuccessMs"].take();
            self.wait_for_status(|status| status["LastSuccessMs"] != last);
        }
    }

    fn local_service_ids(&self) -> Vec<String> {
        get(self.address, "/v1/agent/services").as_object().expect("an object").keys().cloned().collect()
    }
}

fn reload(agent: &Agent) {
    let (succeeded, output) = agent.run_cli(&["reload"]);
    assert!(succeeded, "{output}");
}

fn camera_device(id: &str, at: SocketAddr) -> Value {
    json!([id, "camera", at.ip().to_string(), at.port()])
}

fn json_array_len(list: &Value) -> usize {
    list.as_array().map_or(0, Vec::len)
}

#[test]
fn a_discovered_device_is_deregistered_only_after_the_grace_period() {
    let lab = Lab::new();
    let device = start_fixed_http_server("200 OK", r#"{"ok": 1}"#);
    let checks = r#"
        check { tcp = "${address}:${port}" interval = "1s" }
        check { http = "http://${address}:${port}/" interval = "1s" }
        check { plugin = "json" interval = "1s" config = { url = "http://${address}:${port}/" pointer = "/ok" } }"#;
    let json = built_component_path("http-json");
    let plugin = format!(
        r#"plugin "json" {{ path = {json:?} allow {{ urls = ["http://{device}/"] }} limits {{ cpu = "2s" }} }}"#
    );
    lab.configure(Some(&format!(r#"{ALLOW_LOOPBACK_CONFIG} {checks} tags = ["lan"] grace_period = "1h""#)), &plugin);
    lab.set_reported_devices(&json!([camera_device("a", device), camera_device("b", device)]));
    let agent = lab.start();
    let healthy = lab.wait_for_json("/v1/health/service/camera?passing", |found| {
        json_array_len(found) == 2 && json_array_len(&found[0]["Checks"]) == 4
    });
    let service = &healthy[0]["Service"];
    assert_eq!([&service["ID"], &service["Tags"][0], &service["Meta"]["discoverer"]], ["discover:lan:a", "lan", "lan"]);

    // The agent writes nothing for an unchanged device, or for a missing device that is within its grace period.
    let written = || {
        let files = ["services", "checks"].map(|kind| fs::read_dir(lab.folder.path().join("n1").join(kind)).unwrap());
        let files = files.into_iter().flatten().map(|file| file.unwrap().metadata().unwrap());
        let index = get(lab.address, "/v1/catalog/service/camera")[0]["ModifyIndex"].take();
        (files.map(|file| (file.ino(), file.modified().unwrap())).collect::<Vec<_>>(), index)
    };
    let before = written();
    lab.set_reported_devices(&json!([camera_device("a", device)]));
    lab.wait_for_discovery_run();
    reload(&agent);
    lab.wait_for_discovery_run();
    assert_eq!(written(), before);
    lab.wait_for_status(|status| status["Services"] == 2 && status["Missing"] == 1);

    lab.configure(Some(&format!(r#"{ALLOW_LOOPBACK_CONFIG} grace_period = "1s""#)), &plugin);
    reload(&agent);
    lab.wait_for_json("/v1/health/service/camera", |found| {
        json_array_len(found) == 1 && json_array_len(&found[0]["Checks"]) == 1
    });

    lab.configure(None, "");
    reload(&agent);
    assert_eq!(lab.local_service_ids(), [""; 0]);
    lab.wait_for_json("/v1/catalog/service/camera", |found| *found == json!([]));
}

#[test]
fn a_failed_discovery_run_is_reported_and_removes_no_services() {
    let lab = Lab::new();
    let block = format!(r#"{ALLOW_LOOPBACK_CONFIG} grace_period = "0s""#);
    lab.configure(Some(&block), "");
    lab.set_reported_devices(&json!([["a", "camera", "127.0.0.1", 554]]));
    let agent = lab.start();
    lab.wait_for_status(|status| status["LastSuccessMs"].is_number());
    lab.break_plugin();
    let is_failing = |status: &Value| status["Failures"].as_u64() >= Some(2);
    lab.wait_for_status(is_failing);
    reload(&agent);
    agent.kill();

    let agent = lab.start();
    let status =
        lab.wait_for_status(|status| is_failing(status) && status["Error"].to_string().contains("no inventory"));
    assert!(!status.to_string().contains("s3cret"), "{status}");
    assert_eq!(lab.local_service_ids(), ["discover:lan:a"]);
    let metrics = request(lab.address, "GET", "/v1/agent/metrics?format=prometheus", b"").text();
    let failures = metrics.lines().find_map(|line| line.split_once(r#"discovery_failures{discoverer="lan"} "#));
    assert!(failures.is_some_and(|(_, value)| value.parse::<f64>().unwrap() >= 2.0), "{metrics}");
    let (_, report) = agent.run_cli(&["doctor"]);
    assert!(report.contains("Discoverer lan failed") && report.contains("no inventory file"), "{report}");

    lab.set_reported_devices(&json!([["b", "camera", "127.0.0.1", 554]]));
    lab.wait_for_status(|status| status["Failures"] == 0);
    assert_eq!(lab.local_service_ids(), ["discover:lan:b"]);
    assert!(!agent.run_cli(&["doctor"]).1.contains("Discoverer"));

    // Stop the agent, and remove the `discover` block. After the restart, the discovered services must be gone.
    agent.kill();
    lab.configure(None, "");
    let _agent = lab.start();
    lab.wait_for_json("/v1/agent/services", |services| *services == json!({}));
}

#[test]
fn a_disallowed_service_is_rejected_and_listed_in_the_discovery_status() {
    let lab = Lab::new();
    let operator = r#"service { id = "discover:lan:taken" name = "db" port = 5432 }"#;
    lab.configure(Some(r#"allow { services = ["c*", "d*"] addresses = ["127.0.0.1"] } grace_period = "0s""#), operator);
    lab.set_reported_devices(&json!([
        ["good", "camera", "127.0.0.1", 1],
        ["taken", "camera", "127.0.0.1", 1],
        ["server", "Consul", "127.0.0.1", 1],
        ["impostor", "db", "127.0.0.1", 1],
        ["name", "web", "127.0.0.1", 1],
        ["address", "camera", "127.0.0.2", 1],
    ]));
    let agent = lab.start();
    let status = lab.wait_for_status(|status| status["Rejected"] == 5);
    let reasons =
        ["did not register", "reserved", "in use on this agent", "not in allow.services", "not in allow.addresses"];
    for (rejection, reason) in status["Rejections"].as_array().unwrap().iter().zip(reasons) {
        assert!(rejection["Reason"].as_str().unwrap().contains(reason), "{rejection}");
    }
    assert_eq!(lab.local_service_ids(), ["discover:lan:good", "discover:lan:taken"]);
    assert!(agent.run_cli(&["doctor"]).1.contains("Discoverer lan did not register 5 of its results"));

    // A narrower `allow` rule takes effect even while the plugin is failing.
    lab.break_plugin();
    lab.configure(Some(r#"allow { services = ["door"] addresses = ["127.0.0.1"] }"#), operator);
    reload(&agent);
    assert_eq!(lab.local_service_ids(), ["discover:lan:taken"]);
    assert_eq!(get(lab.address, "/v1/agent/service/discover:lan:taken")["Port"], 5432);
}

#[test]
fn discovered_services_are_registered_with_the_discoverer_token_not_the_agent_token() {
    const TOKEN: &str = "7c0f6a52-3b1e-4d0a-9a55-2f8e6c1d4b90";
    let lab = Lab::new();
    let acl = r#"acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" } }"#;
    lab.configure(Some(ALLOW_LOOPBACK_CONFIG), acl);
    lab.set_reported_devices(&json!([["a", "camera", "127.0.0.1", 1], ["b", "door", "127.0.0.1", 1]]));
    let agent = lab.start();
    let wait_for_blocked =
        |count: u32| lab.wait_for_json("/v1/agent/discovery?token=root", |all| all[0]["Blocked"] == count);
    wait_for_blocked(2);
    assert!(agent.run_cli(&["doctor", "-token=root"]).1.contains("ACLs prevent discoverer lan from writing 2"));
    let services = || lab.wait_for_json("/v1/catalog/services?token=root", |found| found["consul"].is_array());
    assert_eq!(services(), json!({"consul": []}));

    let token = json!({"SecretID": TOKEN, "ServiceIdentities": [{"ServiceName": "camera"}]}).to_string();
    assert_eq!(request(lab.address, "PUT", "/v1/acl/token?token=root", token.as_bytes()).status, 200);
    lab.configure(Some(&format!(r#"{ALLOW_LOOPBACK_CONFIG} token = "{TOKEN}""#)), acl);
    assert!(agent.run_cli(&["reload", "-token=root"]).0);
    lab.wait_for_json("/v1/catalog/service/camera?token=root", |found| json_array_len(found) == 1);
    wait_for_blocked(1);
    assert_eq!(services(), json!({"camera": [], "consul": []}));
}
