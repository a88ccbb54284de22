//! Checks on a host with its own network and mounts. Needs root.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::thread;

use hickory_proto::rr::{RData, Record};
use real::address::unique_address;
use real::agent::{Binary, write_config_file};
use real::namespaces::{Host, Network};
use real::plugins::precompiled_component_path;
use real::tools::expect_success;
use serde_json::json;

use super::*;

/// Starts an agent in its own mount namespace, after the shell commands in `setup`.
fn start_after(setup: &str, config: &str) -> Agent {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", &format!("{setup}; exec \"$0\" \"$@\"")]).arg(Binary::Lictor.path());
    let mut agent = Agent::spawn(command, unique_address(), &["-dev", "-log-level=info", &format!("-hcl={config}")]);
    agent.wait_for_leadership();
    agent
}

fn plugin_block(name: &str, allow: &str) -> String {
    let path = precompiled_component_path(name);
    format!(r#"plugin "{name}" {{ path = {path:?} limits {{ cpu = "10s" }} allow {{ {allow} }} }}"#)
}

fn wait_for_check_on(host: &Host, id: &str, status: &str, part: &str) {
    poll_until(AGENT_TIMEOUT, id, || {
        let checks = host.connect().ok()?.request("GET", "/v1/agent/checks", b"").ok()?.text();
        has_result(&serde_json::from_str::<Value>(&checks).ok()?[id], status, part).then_some(())
    });
}

fn run_ip(host: &Host, words: &str) {
    expect_success(host.command(Path::new("ip")).args(words.split(' ')).output().expect("ip can be started"));
}

/// The C library of the static binary finds none of these names.
#[test]
fn a_check_resolves_the_names_that_the_host_resolves() {
    let device = TcpListener::bind((unique_address(), 0)).unwrap();
    let target = device.local_addr().unwrap();
    let name_server = UdpSocket::bind((unique_address(), 53)).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let hosts = write_config_file(directory.path(), "hosts", &format!("{} PLC7.shop.test\n", target.ip()));
    let resolver = format!("nameserver {}\nsearch shop.test\n", name_server.local_addr().unwrap().ip());
    let resolver = write_config_file(directory.path(), "resolv.conf", &resolver);
    thread::spawn(move || {
        let mut packet = [0; 512];
        while let Ok((length, client)) = name_server.recv_from(&mut packet) {
            let mut message = Message::from_vec(&packet[..length]).unwrap().into_response();
            let name = message.queries[0].name().clone();
            match (&*name.to_ascii(), message.queries[0].query_type()) {
                ("meter.hall.shop.test." | "old.shop.test.", RecordType::A) => {
                    message.add_answer(Record::from_rdata(name, 0, RData::from(target.ip())));
                }
                ("meter.hall.shop.test.", _) => {}
                ("old.shop.test.", _) => message.metadata.response_code = ResponseCode::ServFail,
                _ => message.metadata.response_code = ResponseCode::NXDomain,
            }
            name_server.send_to(&message.to_vec().unwrap(), client).unwrap();
        }
    });
    let agent = start_after(&format!("mount --bind {hosts} /etc/hosts; mount --bind {resolver} /etc/resolv.conf"), "");

    for (name, status, part) in [
        ("plc7.shop.test", "passing", "Success"),
        ("meter.hall", "passing", "Success"),
        ("old.shop.test", "passing", "Success"),
        ("missing.shop.test", "critical", "no such host"),
    ] {
        register(&agent, "check", json!({"Name": name, "TCP": format!("{name}:{}", target.port()), "Interval": "1s"}));
        wait_for_check(&agent, name, status, part);
    }
}

#[test]
fn a_mount_that_hangs_fails_only_its_own_checks() {
    let directory = tempfile::tempdir().unwrap();
    let top = directory.path().display();
    // A FUSE mount whose server never answers, and ends with the agent.
    let setup = format!(
        "mkdir {top}/nas {top}/local; exec 7<>/dev/fuse
         mount -i -t fuse -o fd=7,rootmode=40000,user_id=0,group_id=0 nas {top}/nas
         tail --pid=$$ -f /dev/null >/dev/null 2>&1 & exec 7>&-"
    );
    let plugin = plugin_block("script", &format!(r#"directories = ["{top}/nas", "{top}/local"]"#));
    let template = format!(r#"template {{ contents = "{{{{ key \"color\" }}}}" destination = "{top}/color" }}"#);
    let agent = start_after(&setup, &format!(r#"profile = "edge" enable_script_checks = true {plugin} {template}"#));
    let register_reader = |name: &str, mount: &str, timeout: &str| {
        let source = format!("files.exists('{top}/{mount}/alarm') ? critical('raised') : passing('quiet')");
        let config = json!({"source": source});
        register(
            &agent,
            "check",
            json!({"Name": name, "Plugin": "script", "Config": config, "Interval": "1s", "Timeout": timeout}),
        );
    };
    for number in 0..20 {
        register_reader(&format!("nas{number}"), "nas", "1s");
        let script = json!({"Name": format!("script{number}"), "Args": [format!("{top}/nas/check")], "Interval": "1s", "Timeout": "1s"});
        register(&agent, "check", script);
    }
    for number in 0..20 {
        wait_for_check(&agent, &format!("nas{number}"), "critical", "did not finish");
        wait_for_check(&agent, &format!("script{number}"), "critical", "did not respond");
    }

    register_reader("local", "local", "10s");
    agent.run_cli_ok(&["kv", "put", "color", "blue"]);

    wait_for_check(&agent, "local", "passing", "quiet");
    poll_until(AGENT_TIMEOUT, "the file", || {
        std::fs::read(directory.path().join("color")).ok().filter(|it| it == b"blue")
    });
}

#[test]
fn a_disk_check_is_critical_while_its_file_system_is_not_mounted() {
    let directory = tempfile::tempdir().unwrap();
    let top = directory.path().display();
    let fstab = format!("none {top}/data tmpfs nofail 0 0\nnone {top}/mounted tmpfs defaults 0 0\n");
    let fstab = write_config_file(directory.path(), "fstab", &fstab);
    let setup = format!(
        "mkdir {top}/data {top}/mounted {top}/etc; mount -t tmpfs none {top}/mounted
         cp {fstab} {top}/etc; mount -t overlay -o lowerdir={top}/etc:/etc none /etc"
    );
    let agent = start_after(&setup, &plugin_block("host", &format!(r#"disks = ["{top}/data", "{top}/mounted"]"#)));

    for (name, status, part) in [("data", "critical", "is not mounted"), ("mounted", "passing", "used")] {
        let config = json!({"disks": [{"path": format!("{top}/{name}")}]});
        register(&agent, "check", json!({"Name": name, "Plugin": "host", "Config": config, "Interval": "1s"}));
        wait_for_check(&agent, name, status, part);
    }
}

#[test]
fn a_udp_check_of_a_lan_device_that_is_off_is_critical() {
    let network = Network::with_hosts(2);
    let off = network.host(1).address;
    run_ip(network.host(1), "address flush dev eth0");
    let check = format!(r#"-hcl=check {{ name = "meter" udp = "{off}:502" interval = "1s" timeout = "1s" }}"#);

    let _agent = Agent::start_on_host(network.host(0), &[], &["-dev".to_owned(), check]);

    wait_for_check_on(network.host(0), "meter", "critical", "no route to host");
}

#[test]
fn an_agent_waits_for_its_bind_address_while_another_interface_has_one() {
    let network = Network::with_hosts(1);
    let host = network.host(0);
    run_ip(host, "address flush dev eth0");
    run_ip(host, "address add 192.168.77.2/24 dev eth0");
    let mut agent = Agent::start_on_host(host, &[], &["-dev".to_owned()]);
    agent.wait_for_line(&format!("waiting until this host has the address {}", host.address));

    run_ip(host, &format!("address add {}/24 dev eth0", host.address));

    agent.wait_for_leadership();
}

#[test]
fn snmp_reads_a_device_that_answers_from_another_address() {
    let asked = UdpSocket::bind((unique_address(), 161)).unwrap();
    let address: SocketAddr = asked.local_addr().unwrap();
    let answering = UdpSocket::bind((unique_address(), 161)).unwrap();
    thread::spawn(move || {
        let mut packet = [0; 512];
        while let Ok((length, client)) = asked.recv_from(&mut packet) {
            // The request is short enough for one-byte lengths, and ends with the NULL of its only binding.
            let mut response = packet[..length - 2].to_vec();
            response.extend([0x41, 4, 0x80, 0, 0, 1]);
            let pdu = 7 + usize::from(response[6]);
            let bindings = pdu + 4 + usize::from(response[pdu + 3]) + 6;
            response[pdu] = 0xa2;
            [0, pdu, bindings, bindings + 2].into_iter().for_each(|element| response[element + 1] += 4);
            answering.send_to(&response, client).unwrap();
        }
    });
    let agent = start_after(":", &plugin_block("snmp", &format!(r#"network = ["{address}"]"#)));

    let config = json!({"address": address.to_string(), "oids": [{"oid": "1.3.6.1.2.1.2.2.1.10.1"}]});
    register(&agent, "check", json!({"Name": "switch", "Plugin": "snmp", "Config": config, "Interval": "1s"}));

    wait_for_check(&agent, "switch", "passing", "2147483649");
}
