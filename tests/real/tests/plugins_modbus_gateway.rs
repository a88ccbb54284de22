//! Modbus TCP in the `modbus` plugin, against pymodbus behind a gateway that serves one connection at a time.

use std::net::SocketAddr;
use std::time::Duration;

use real::check_plugin_agent::{CheckPluginAgent, readme_example_config};
use real::devices::Device;
use real::plugins::lictor_command;
use real::pool::poll_until;
use real::servers::free_address;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a gateway and an agent. The agent runs the README's example check that reads several values.
fn start_gateway_and_agent() -> (SocketAddr, Device, CheckPluginAgent) {
    let address = free_address();
    let gateway = Device::start_modbus_gateway(address);
    let configuration = readme_example_config("modbus", 2, &[("10.0.4.7:502", &address.to_string()), ("10s", "1s")]);
    (address, gateway, CheckPluginAgent::start(lictor_command(&[]), "modbus", &configuration))
}

/// Waits until the gateway has received `count` requests for `unit`, and asserts that the check never fails meanwhile.
fn assert_check_keeps_passing(gateway: &Device, agent: &CheckPluginAgent, id: &str, unit: u8, count: usize) {
    poll_until(TIMEOUT, "requests of the check", || {
        let (status, output) = agent.result(id);
        assert!(status == "passing" || output.is_empty(), "{id} is {status}: {output}");
        (gateway.output().matches(&format!("unit {unit}\n")).count() >= count).then_some(())
    });
}

#[test]
fn a_modbus_check_can_read_registers_coils_and_discrete_inputs() {
    let (address, _gateway, agent) = start_gateway_and_agent();
    agent.wait_for("service:pump", "passing", "pressure is 12.5\noverheated is 0\nrunning is 1");
    assert_eq!(agent.gauge("service:pump", "value", &[("name", "pressure")]), Some(12.5));

    let with = |mut config: Value| {
        config["address"] = address.to_string().into();
        config
    };
    let one_is_missing = "register 4: the device rejected the request: no such register\nregister 3 is 0";
    agent.assert_check_results(&[
        (with(json!({"table": "discrete", "register": 9, "equals": 0})), "critical", "discrete input 9 is 1, not 0"),
        (with(json!({"register": 0, "bytes": "little"})), "passing", "register 0 is 513"),
        (with(json!({"register": 0, "bit": 8})), "passing", "register 0 bit 8 is 1"),
        (with(json!({"values": [{"register": 3}, {"register": 4}]})), "critical", one_is_missing),
        (with(json!({"values": [{"register": 3}], "scale": 2})), "critical", "scale has no effect beside values"),
    ]);
}

#[test]
fn several_checks_can_share_a_modbus_gateway_that_allows_only_one_connection() {
    let (address, gateway, agent) = start_gateway_and_agent();
    for unit in 2..=8 {
        let config = json!({"address": address.to_string(), "unit": unit, "register": 1, "wait_seconds": 30});
        agent.register_check(&format!("meter-{unit}"), &config);
    }
    for unit in 2..=8 {
        assert_check_keeps_passing(&gateway, &agent, &format!("meter-{unit}"), unit, 3);
        agent.wait_for(&format!("meter-{unit}"), "passing", &format!("register 1 is {unit}"));
    }
    assert!(!gateway.output().contains("refused"), "{}", gateway.output());
}

#[test]
fn dead_devices_behind_a_gateway_do_not_starve_the_check_of_a_healthy_device() {
    let (address, gateway, agent) = start_gateway_and_agent();
    let config = |unit: u8, timeout: u8, wait: u8| {
        let address = address.to_string();
        json!({"address": address, "unit": unit, "register": 1, "timeout_seconds": timeout, "wait_seconds": wait})
    };
    let dead_units = 20..27;
    dead_units.clone().for_each(|unit| agent.register_check(&format!("dead-{unit}"), &config(unit, 1, 30)));
    for unit in dead_units {
        agent.wait_for(&format!("dead-{unit}"), "critical", &format!("at {address} did not respond within 1 s"));
    }
    // The `healthy` check waits at most 4 seconds for its turn at the gateway. The 7 dead devices each take 1 second to
    // time out, so the check would fail if it had to wait for all of them.
    agent.register_check("healthy", &config(2, 10, 4));
    assert_check_keeps_passing(&gateway, &agent, "healthy", 2, 3);
}
