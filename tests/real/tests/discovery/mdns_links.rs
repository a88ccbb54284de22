//! The `mdns` plugin on a host with two networks, and with a device that sends irregular records. Needs root.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Stdio;

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::get;
use real::namespaces::{Host, Network};
use real::plugins::precompiled_component_path;
use real::pool::poll_until;
use real::tools::expect_success;
use serde_json::json;

use super::json_array_len;
use super::mdns::Responder;

/// Connects two hosts with a cable between their new interfaces `eth1`. Returns a copy of `second` whose address is the
/// address of its `eth1` interface.
fn add_second_link(first: &Host, second: &Host) -> Host {
    let ip = |host: &Host, words: &str| {
        expect_success(host.command(Path::new("ip")).args(words.split(' ')).output().expect("ip can be started"));
    };
    ip(first, &format!("link add name eth1 type veth peer name eth1 netns {}", second.namespace()));
    for (host, address) in [(first, "10.78.0.1"), (second, "10.78.0.2")] {
        ip(host, &format!("address add {address}/24 dev eth1"));
        ip(host, "link set dev eth1 up");
    }
    let mut second = second.clone();
    second.address = Ipv4Addr::new(10, 78, 0, 2);
    second
}

#[test]
fn browsing_an_interface_returns_only_the_devices_on_that_interface() {
    let network = Network::with_hosts(3);
    let folder = tempfile::tempdir().unwrap();
    let host = network.host(0);
    let devices = [("eth0", network.host(1).clone()), ("eth1", add_second_link(host, network.host(2)))];
    let mut config = format!(
        r#"plugin "mdns" {{ path = {:?} allow {{ multicast = ["224.0.0.251:5353"] }} limits {{ cpu = "2s" }} }}"#,
        precompiled_component_path("mdns")
    );
    let _responders = devices.each_ref().map(|(interface, device)| {
        config += &format!(
            r#"
            discover "{interface}" {{
              plugin = "mdns" interval = "1s"
              config = {{ interface = "{interface}" services = [{{ type = "_ipp._tcp", name = "on-{interface}" }}] }}
            }}"#
        );
        let mut responder = Responder::start(device);
        responder.publish_or_withdraw_instance(&format!("Printer {interface}"), "_ipp._tcp", 631);
        responder
    });
    let config = format!("-config-file={}", write_config_file(folder.path(), "agent.hcl", &config));
    let mut agent = Agent::start_on_host(host, &[], &["-dev".to_owned(), config]);
    agent.wait_for_leadership();
    host.enter();
    for (interface, device) in devices {
        let services = poll_until(2 * AGENT_TIMEOUT, "discovered printer", || {
            let services = get(host.address, "/v1/agent/services");
            let found =
                services.as_object()?.values().filter(|service| service["Service"] == format!("on-{interface}"));
            Some(json!(found.map(|service| &service["Address"]).collect::<Vec<_>>()))
                .filter(|all| json_array_len(all) > 0)
        });
        assert_eq!(services, json!([device.address]), "{interface}");
    }
}

#[test]
fn a_device_is_discovered_even_if_it_sends_a_malformed_record() {
    let network = Network::with_hosts(2);
    let host = network.host(0);
    let device = network.host(1);
    let record = |name: &[u8], record_type: u8, data: &[u8]| {
        [name, &[0, record_type, 0, 1, 0, 0, 0, 120, 0, u8::try_from(data.len()).unwrap()], data].concat()
    };
    let instance = b"\x05Lobby\x04_ipp\x04_tcp\x05local\0";
    let target = b"\x05lobby\x05local\0";
    let response = [
        vec![0, 0, 0x84, 0, 0, 0, 0, 5, 0, 0, 0, 0],
        record(&instance[6..], 12, instance),
        // An NSEC record with a damaged name pointer, and a TXT record whose second string is cut off.
        record(target, 47, b"\xff\xff\0\x01\x40"),
        record(instance, 16, b"\x08note=top\x20ty="),
        record(instance, 33, &[&[0, 0, 0, 0, 2, 119], &target[..]].concat()),
        record(target, 1, &device.address.octets()),
    ];
    let mut command = host.command(&Binary::Lictor.path());
    command
        .args(["plugin", "run", "-cpu=2s", "-allow-multicast=224.0.0.251:5353"])
        .arg(precompiled_component_path("mdns"));
    command.arg(r#"-config={"interface": "eth0", "wait_seconds": 2, "services": [{"type": "_ipp._tcp"}]}"#);
    let mut browser = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    device.enter();
    let socket = UdpSocket::bind((device.address, 5353)).unwrap();
    poll_until(2 * AGENT_TIMEOUT, "end of the run", || {
        socket.send_to(&response.concat(), "224.0.0.251:5353").unwrap();
        browser.try_wait().unwrap()
    });
    let found = expect_success(browser.wait_with_output().unwrap());
    assert!(["10.77.0.2", "631", "txt-note"].iter().all(|part| found.contains(part)), "{found}");
}
