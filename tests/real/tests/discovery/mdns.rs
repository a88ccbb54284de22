//! The `mdns` plugin against python-zeroconf, on two hosts of a private network. Needs root.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::get;
use real::namespaces::{Host, Network};
use real::plugins::precompiled_component_path;
use real::pool::poll_until;
use real::tools::tools_dir;
use serde_json::{Value, json};

use super::json_array_len;

/// A python-zeroconf responder. It exits when its standard input closes.
pub struct Responder(Child);

impl Responder {
    pub fn start(host: &Host) -> Responder {
        let mut command = host.command(&tools_dir().join("python/bin/python"));
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/mdns_responder.py")).arg(host.address.to_string());
        Responder(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Python starts: run tests/setup"))
    }

    /// Publishes an instance, or withdraws the instance if it is already published.
    pub fn publish_or_withdraw_instance(&mut self, instance: &str, service_type: &str, port: u16) {
        writeln!(self.0.stdin.as_mut().expect("the responder is running"), "{}", json!([instance, service_type, port]))
            .expect("the responder is running");
        let mut reply = String::new();
        BufReader::new(self.0.stdout.as_mut().expect("the responder is running"))
            .read_line(&mut reply)
            .expect("the responder is running");
        assert_eq!(reply, "done\n", "the responder failed: run tests/setup");
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn mdns_devices_are_registered_as_services_until_they_leave() {
    let network = Network::with_hosts(2);
    let folder = tempfile::tempdir().unwrap();
    let host = network.host(0);
    let device = network.host(1);
    let _printer_port = device.listen(631).unwrap();
    let mut responder = Responder::start(device);
    responder.publish_or_withdraw_instance("Büro 1", "_ipp._tcp", 631);
    responder.publish_or_withdraw_instance("Gate", "_rtsp._tcp", 554);
    responder.publish_or_withdraw_instance("Shell", "_ssh._tcp", 22);
    // Another responder holds port 5353 on the agent's host, as Avahi does.
    let mut neighbor = Responder::start(host);
    neighbor.publish_or_withdraw_instance("Local", "_ipp._tcp", 632);
    let config = format!(
        r#"plugin "mdns" {{ path = {:?} allow {{ multicast = ["224.0.0.251:5353"] }} limits {{ cpu = "2s" }} }}
        discover "lan" {{
          plugin = "mdns" interval = "1s" grace_period = "1s"
          config = {{
            interface = "eth0"
            services = [{{ type = "_ipp._tcp", name = "printer", txt = ["note"] }}, {{ type = "_rtsp._tcp" }}]
          }}
          check {{ tcp = "${{address}}:${{port}}" interval = "1s" }}
        }}"#,
        precompiled_component_path("mdns")
    );
    let config = format!("-config-file={}", write_config_file(folder.path(), "agent.hcl", &config));
    let mut agent = Agent::start_on_host(host, &[], &["-dev".to_owned(), config]);
    agent.wait_for_leadership();
    host.enter();
    let wait = |path: &str, instances: usize| -> Value {
        poll_until(2 * AGENT_TIMEOUT, &format!("{instances} results from {path}"), || {
            Some(get(host.address, path)).filter(|found| json_array_len(found) == instances)
        })
    };

    wait("/v1/catalog/service/printer", 2);
    wait("/v1/catalog/service/rtsp", 1);
    let printer = wait("/v1/health/service/printer?passing", 1)[0]["Service"].take();
    assert_eq!((&printer["Address"], &printer["Port"]), (&json!(device.address), &json!(631)));
    let meta = json!({
        "discoverer": "lan", "external-source": "discover",
        "mdns-instance": "Büro 1", "mdns-type": "_ipp._tcp", "mdns-host": "host-10-77-0-2.local", "txt-note": "2nd floor",
    });
    assert_eq!(printer["Meta"], meta);
    assert_eq!(json_array_len(&get(host.address, "/v1/catalog/service/ssh")), 0);

    responder.publish_or_withdraw_instance("Gate", "_rtsp._tcp", 554);
    wait("/v1/catalog/service/rtsp", 0);
    wait("/v1/catalog/service/printer", 2);
}

#[test]
fn an_mdns_error_names_the_missing_setting() {
    let network = Network::with_hosts(1);
    for (flags, expected) in [
        (&[][..], r#"add "224.0.0.251:5353" to allow.multicast"#),
        (&["-allow-multicast=224.0.0.251:5353"][..], "without a default route, set config.interface"),
    ] {
        let mut command = network.host(0).command(&Binary::Lictor.path());
        command.args(["plugin", "run", "-cpu=2s", r#"-config={"services": [{"type": "_ipp._tcp"}]}"#]).args(flags);
        let done = command.arg(precompiled_component_path("mdns")).output().unwrap();
        assert!(!done.status.success() && String::from_utf8_lossy(&done.stderr).contains(expected), "{done:?}");
    }
}
