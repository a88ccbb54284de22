//! The `snmp` plugin, against Net-SNMP's snmpd.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::thread;

use real::agent::AGENT_TIMEOUT;
use real::check_plugin_agent::{CheckPluginAgent, readme_example_config};
use real::devices::Device;
use real::plugins::{CheckCase, built_component_path, lictor_command};
use real::pool::poll_until;
use real::servers::free_address;
use real::tools::expect_success;
use serde_json::{Value, json};

const SYS_LOCATION_OID: &str = "1.3.6.1.2.1.1.6.0";
/// `snmpInPkts`, which counts the requests that snmpd receives.
const IN_PACKETS_OID: &str = "1.3.6.1.2.1.11.1.0";
/// The subtree that Net-SNMP reserves for experiments.
const EXPERIMENTAL_OID: &str = "1.3.6.1.4.1.8072.9999";

const SECRETS: [(&str, &str); 4] = [
    ("SNMP_COMMUNITY", "community-secret"),
    ("SNMP_AUTH", "auth-secret"),
    ("SNMP_PRIVACY", "privacy-secret"),
    ("WRONG", "wrong-secret"),
];

/// The combinations of authentication and privacy protocols to test. The columns are: authentication in the plugin's
/// spelling, authentication in snmpd's, privacy in the plugin's spelling, and privacy in snmpd's.
const AUTH_AND_PRIVACY_PROTOCOLS: [(&str, &str, &str, &str); 8] = [
    ("md5", "MD5", "des", "DES"),
    ("sha", "SHA", "aes", "AES"),
    ("sha224", "SHA-224", "aes256", "AES-256"),
    ("sha384", "SHA-384", "aes192", "AES-192"),
    ("sha512", "SHA-512", "aes256", "AES-256"),
    ("md5", "MD5", "aes192", "AES-192"),
    ("sha", "SHA", "aes256c", "AES-256-C"),
    ("md5", "MD5", "aes192c", "AES-192-C"),
];

fn start_snmpd(address: SocketAddr) -> Device {
    let mut configuration = format!(
        "rocommunity community-secret\nsysLocation Pump room 4\noverride .{EXPERIMENTAL_OID}.1.0 integer -215\n\
         override .{EXPERIMENTAL_OID}.2.0 octet_str 12.5\noverride .{EXPERIMENTAL_OID}.3.0 uinteger 4000000000\n\
         createUser monitor SHA-256 auth-secret AES privacy-secret\nrouser monitor priv\n\
         createUser signed SHA auth-secret\nrouser signed auth\ncreateUser open\nrouser open noauth\n"
    );
    for (auth, auth_name, privacy, privacy_name) in AUTH_AND_PRIVACY_PROTOCOLS {
        configuration +=
            &format!("createUser {auth}-{privacy} {auth_name} auth-secret {privacy_name} privacy-secret\n");
        configuration += &format!("rouser {auth}-{privacy} priv\n");
    }
    Device::start_snmpd(address, &configuration)
}

/// Starts an agent that runs the example at position `index` in the plugin's README, pointed at `address`. The plugin
/// may access all addresses and environment variables that the tests use.
fn start(index: usize, address: SocketAddr) -> CheckPluginAgent {
    let address = address.to_string();
    let replacements = [
        ("10.0.4.0/24:161", "127.0.0.0/8:*"),
        ("10.0.4.2", &address),
        ("environment = [", r#"environment = ["WRONG", "#),
        ("60s", "1s"),
    ];
    let mut command = lictor_command(&[]);
    command.envs(SECRETS);
    CheckPluginAgent::start(command, "snmp", &readme_example_config("snmp", index, &replacements))
}

fn merge_config(mut config: Value, more: Value) -> Value {
    config.as_object_mut().expect("an object").extend(more.as_object().expect("an object").clone());
    config
}

/// Starts a UDP relay to `device` that drops every second request, and sends garbage before each response.
fn start_lossy_relay(device: SocketAddr) -> SocketAddr {
    let front = UdpSocket::bind("127.0.0.1:0").expect("a local port");
    let back = UdpSocket::bind("127.0.0.1:0").expect("a local port");
    let address = front.local_addr().expect("a local port");
    thread::spawn(move || -> std::io::Result<()> {
        let mut buffer = [0; 2048];
        loop {
            front.recv_from(&mut buffer)?;
            let (length, client) = front.recv_from(&mut buffer)?;
            back.send_to(&buffer[..length], device)?;
            let length = back.recv(&mut buffer)?;
            front.send_to(&buffer[..length / 2], client)?;
            front.send_to(&buffer[..length], client)?;
        }
    });
    address
}

#[test]
fn the_snmp_check_evaluates_values_and_rates_over_v1_and_v2c() {
    let address = free_address();
    let device = start_snmpd(address);
    let agent = start(0, address);
    let output = agent.wait_for("service:switch", "passing", "per second");
    assert!(output.contains("port 1 status is 1"), "{output}");

    let base =
        json!({"address": address.to_string(), "community_env": "SNMP_COMMUNITY", "oids": [{"oid": SYS_LOCATION_OID}]});
    let with = |more| merge_config(base.clone(), more);
    let read = |object| with(json!({"oids": [object]}));
    let test = |number| format!("{EXPERIMENTAL_OID}.{number}.0");
    let some_missing = json!([{"oid": test(9), "name": "a"}, {"oid": SYS_LOCATION_OID, "name": "b"}]);
    let only_a_is_missing = "a does not exist on the device, or is not readable\nb is \"Pump room 4\"";
    agent.assert_check_results(&[
        (with(json!({"version": "1"})), "passing", "is \"Pump room 4\""),
        (with(json!({"version": "1", "oids": some_missing})), "critical", only_a_is_missing),
        (with(json!({"oids": some_missing})), "critical", only_a_is_missing),
        (read(json!({"oid": SYS_LOCATION_OID, "equals": "Pump room 4", "contains": "room"})), "passing", "Pump"),
        (read(json!({"oid": SYS_LOCATION_OID, "equals": "Pump"})), "critical", "not \"Pump\""),
        (read(json!({"oid": SYS_LOCATION_OID, "contains": "Office"})), "critical", "does not contain \"Office\""),
        (read(json!({"oid": SYS_LOCATION_OID, "warning_above": 1})), "critical", "not a number"),
        (read(json!({"oid": SYS_LOCATION_OID, "rate": true})), "critical", "not a Counter32"),
        (read(json!({"oid": test(1), "scale": 0.1, "critical_below": -20})), "critical", "is -21.5, below -20"),
        (read(json!({"oid": test(2), "warning_above": 12})), "warning", "is 12.5, above 12"),
        (read(json!({"oid": test(3)})), "passing", "is 4000000000"),
        (read(json!({"oid": ".1.3.6.1.2.1.1.2.0", "contains": "1.3.6.1.4.1.8072"})), "passing", "8072"),
        (read(json!({"oid": "1.3.6.1.2.1.4.20.1.1.127.0.0.1", "equals": "127.0.0.1"})), "passing", "127"),
        (read(json!({"oid": "1.3.6.1.4.1.2021.10.1.6.1", "warning_above": -1})), "warning", "above -1"),
        (with(json!({"address": start_lossy_relay(address).to_string()})), "passing", "Pump room 4"),
        (with(json!({"community_env": "WRONG", "timeout_seconds": 0.2})), "critical", "no response"),
        (with(json!({"community_env": "SNMP_AUTH"})), "critical", "allow.environment"),
        (with(json!({"username": "monitor"})), "critical", "require version = \"3\""),
    ]);

    // The request rate at snmpd stays below 3 per second. Only `service:switch` and this new check are still running,
    // and each sends about one request per second.
    agent.register_check("rate", &read(json!({"oid": IN_PACKETS_OID, "name": "in", "rate": true, "warning_below": 3})));
    agent.wait_for("rate", "warning", "per second, below 3");
    assert!(agent.gauge("rate", "rate", &[("name", "in")]).is_some_and(|rate| rate > 0.0));
    drop(device);
    agent.wait_for("service:switch", "critical", &format!("SNMP request to {address} failed"));
}

#[test]
fn the_snmp_check_supports_v3_authentication_and_encryption() {
    let address = free_address();
    let device = start_snmpd(address);
    let agent = start(1, address);
    agent.wait_for("service:switch", "passing", "uptime is ");

    let open = json!({"address": address.to_string(), "version": "3", "username": "open", "oids": [{"oid": SYS_LOCATION_OID}]});
    let signed = json!({"username": "signed", "auth_protocol": "sha", "auth_password_env": "SNMP_AUTH"});
    let signed = merge_config(open.clone(), signed);
    let encrypted = |username: &str, auth, privacy| {
        let user = json!({"username": username, "auth_protocol": auth, "privacy_protocol": privacy});
        merge_config(merge_config(signed.clone(), user), json!({"privacy_password_env": "SNMP_PRIVACY"}))
    };
    let case = |(auth, _, privacy, _)| -> CheckCase {
        (encrypted(&format!("{auth}-{privacy}"), auth, privacy), "passing", "Pump")
    };
    agent.assert_check_results(&AUTH_AND_PRIVACY_PROTOCOLS.map(case));
    let monitor = |more| merge_config(encrypted("monitor", "sha256", "aes"), more);
    agent.assert_check_results(&[
        (open.clone(), "passing", "Pump room 4"),
        (signed.clone(), "passing", "Pump room 4"),
        (monitor(json!({"username": "stranger"})), "critical", "unknown username"),
        (monitor(json!({"auth_password_env": "WRONG"})), "critical", "authentication failed"),
        (monitor(json!({"privacy_password_env": "WRONG"})), "critical", "privacy_protocol"),
        (monitor(json!({"username": "signed", "auth_protocol": "sha"})), "critical", "unsupported security level"),
        (merge_config(open.clone(), json!({"username": "monitor"})), "critical", "denied access"),
        (
            merge_config(open, json!({"auth_protocol": "sha"})),
            "critical",
            "set both auth_protocol and auth_password_env",
        ),
    ]);

    // Replace the device: stop snmpd, and start a new one. The new one has another engine ID, so the SNMPv3 keys that
    // the plugin has saved no longer apply.
    drop(device);
    let output = agent.wait_for("service:switch", "critical", "failed");
    assert!(!output.contains("secret"), "{output}");
    let _device = start_snmpd(address);
    agent.wait_for("service:switch", "passing", "uptime is ");
}

/// Starts snmpd with a table of ports. Each port has an index, a name and a temperature. Column 1 holds the names.
fn start_snmpd_with_ports(address: SocketAddr, ports: impl IntoIterator<Item = (u32, String, i32)>) -> Device {
    let rows = ports.into_iter().map(|(index, name, temperature)| {
        format!(
            "override .{EXPERIMENTAL_OID}.1.{index} octet_str {name}\n\
             override .{EXPERIMENTAL_OID}.2.{index} integer {temperature}\n"
        )
    });
    Device::start_snmpd(address, &format!("rocommunity community-secret\n{}", rows.collect::<String>()))
}

#[test]
fn the_snmp_check_walks_a_table_and_finds_a_named_row_after_renumbering() {
    let address = free_address();
    let device = start_snmpd_with_ports(address, (1..=70).map(|index| (index, format!("port{index}"), index as i32)));
    let agent = start(2, address);
    let output = agent.wait_for("service:switch", "critical", "ifInErrors of lo is 0 per second");
    assert!(output.starts_with("ifOperStatus has no readable row that matches \"uplink\"\n"), "{output}");

    let read = |version: &str, more: Value| {
        let column = merge_config(json!({"oid": format!("{EXPERIMENTAL_OID}.2"), "name": "heat"}), more);
        json!({"address": address.to_string(), "version": version, "community_env": "SNMP_COMMUNITY", "oids": [column]})
    };
    let names = format!("{EXPERIMENTAL_OID}.1");
    let only_the_last = "heat of port70 is 70, above 69\nheat of port1 is 1\n";
    agent.assert_check_results(&[
        (read("1", json!({"row_names": names, "warning_above": 69})), "warning", only_the_last),
        (read("2c", json!({"row_names": names, "warning_above": 69})), "warning", only_the_last),
        (
            read("2c", json!({"rows": "6*", "critical_above": 68})),
            "critical",
            "69, above 68\nheat of 6 is 6\nheat of 60",
        ),
    ]);

    agent.register_check("port7", &read("2c", json!({"row_names": names, "rows": "port7"})));
    assert_eq!(agent.wait_for("port7", "passing", "heat"), "heat of port7 is 7");
    assert_eq!(agent.gauge("port7", "value", &[("name", "heat"), ("row", "port7")]), Some(7.0));
    drop(device);
    let _renumbered = start_snmpd_with_ports(address, [(7, "other".to_owned(), 1), (8, "port7".to_owned(), 30)]);
    agent.wait_for("port7", "passing", "heat of port7 is 30");
}

#[test]
fn a_reset_of_a_32_bit_counter_is_not_reported_as_a_high_rate() {
    let address = free_address();
    let directory = tempfile::tempdir().unwrap();
    let script = directory.path().join("counter");
    let reads = directory.path().join("reads");
    // The counter grows by 1,000 with each read, and is cleared at every third read.
    let count = format!("$(($(wc -l < {reads:?}) % 3 * 1000))");
    let answer = format!("read oid; echo >> {reads:?}; echo $oid; echo counter; echo {count}");
    let serve = format!("while read command; do if [ $command = PING ]; then echo PONG; else {answer}; fi; done\n");
    fs::write(&script, serve).unwrap();
    let configuration =
        format!("rocommunity community-secret\npass_persist .{EXPERIMENTAL_OID} /bin/sh {}\n", script.display());
    let _device = Device::start_snmpd(address, &configuration);
    let agent = start(0, address);
    let counter = json!({"oid": format!("{EXPERIMENTAL_OID}.1.0"), "rate": true, "warning_above": 1_000_000});
    agent.register_check(
        "rate",
        &json!({"address": address.to_string(), "community_env": "SNMP_COMMUNITY", "oids": [counter]}),
    );
    agent.wait_for("rate", "passing", "per second");
    let count_reads = || fs::read(&reads).unwrap().len();
    let after_next_clearing = count_reads() + 4;
    poll_until(AGENT_TIMEOUT, "cleared counter", || {
        let (_, output) = agent.result("rate");
        assert!(!output.contains("above"), "{output}");
        (count_reads() >= after_next_clearing).then_some(())
    });
}

#[test]
fn the_snmp_plugin_reads_a_v3_table_when_compiled_for_the_portable_target() {
    let address = free_address();
    let directory = tempfile::tempdir().unwrap();
    let _device = start_snmpd(address);
    let portable = directory.path().join("snmp.cwasm");
    let mut compile = lictor_command(&["plugin", "compile", "-target=portable", "-out"]);
    expect_success(compile.arg(&portable).arg(built_component_path("snmp")).output().unwrap());
    let config = json!({
        "address": address.to_string(), "version": "3", "username": "sha-aes256c",
        "auth_protocol": "sha", "auth_password_env": "SNMP_AUTH",
        "privacy_protocol": "aes256c", "privacy_password_env": "SNMP_PRIVACY",
        "oids": [{"oid": "ifOperStatus", "row_names": "ifName", "rows": "lo"}],
    });
    let mut run = lictor_command(&["plugin", "run", "-allow-state", &format!("-allow-network={address}")]);
    run.args(["-allow-environment=SNMP_AUTH", "-allow-environment=SNMP_PRIVACY", &format!("-config={config}")]);
    run.env("XDG_STATE_HOME", directory.path());
    let output = expect_success(run.arg(portable).envs(SECRETS).output().unwrap());
    assert!(output.contains("ifOperStatus of lo is 1"), "{output}");
}
