//! Modbus RTU in the `modbus` plugin, against pymodbus on a pseudo-terminal. `plugins_checks.rs` covers Modbus TCP.

use std::time::Duration;

use real::check_plugin_agent::{CheckPluginAgent, readme_example_config};
use real::devices::Device;
use real::plugins::lictor_command;
use real::pool::poll_until;
use serde_json::json;

#[test]
fn registers_of_several_modbus_devices_are_read_over_one_serial_port() {
    let bus = Device::start_modbus_rtu(0.0);
    let port = bus.path("port");
    let configuration = readme_example_config("modbus", 1, &[("/dev/ttyUSB0", &port), (r#""10s""#, r#""1s""#)]);
    let agent = CheckPluginAgent::start(lictor_command(&[]), "modbus", &configuration);
    agent.wait_for("service:meter", "passing", "voltage is 230.5");
    assert_eq!(agent.gauge("service:meter", "value", &[]), Some(230.5));

    let serial = json!({"port": port});
    agent.assert_check_results(&[
        (json!({"serial": serial, "register": 0}), "passing", "register 0 is 258"),
        (json!({"serial": serial, "register": 0, "unit": 2}), "passing", "register 0 is 3338"),
        (json!({"serial": serial, "register": 1, "type": "i16", "critical_below": 0}), "critical", "is -2, below 0"),
        (json!({"serial": serial, "register": 2, "type": "f32", "warning_above": 12}), "warning", "is 12.5, above 12"),
        (json!({"serial": serial, "register": 900}), "critical", "no such register"),
        (json!({"serial": serial, "register": 0, "unit": 9}), "critical", "did not respond within 1 s"),
        (json!({"serial": serial, "register": 0, "unit": 0}), "critical", "broadcast address"),
        (json!({"serial": serial, "register": 0, "address": "127.0.0.1:502"}), "critical", "but not both"),
        (json!({"serial": {"port": bus.path("other")}, "register": 0}), "critical", "allow.serial"),
    ]);
    drop(bus);
    agent.wait_for("service:meter", "critical", &port);
}

#[test]
fn two_checks_can_share_one_serial_bus() {
    // Each request takes longer than the interval, so the two checks always compete for the bus.
    let bus = Device::start_modbus_rtu(1.2);
    let port = bus.path("port");
    let configuration = readme_example_config("modbus", 1, &[("/dev/ttyUSB0", &port)]);
    let (plugin_block, _) = configuration.split_once("\nservice").unwrap();
    let agent = CheckPluginAgent::start(lictor_command(&[]), "modbus", plugin_block);
    let checks = [("first", 0, "register 0 is 258"), ("second", 1, "register 1 is 65534")];
    for (id, register, _) in checks {
        let serial = json!({"port": port, "timeout_seconds": 20, "wait_seconds": 30});
        agent.register_check(id, &json!({"serial": serial, "register": register}));
    }
    poll_until(Duration::from_secs(120), "eighth request", || {
        assert!(!bus.output().contains("collision"), "{}", bus.output());
        for (id, _, expected) in checks {
            let (_, output) = agent.result(id);
            assert!(output.is_empty() || output == expected, "{id}: {output}");
        }
        (bus.output().matches("request").count() >= 8).then_some(())
    });
    for (id, _, expected) in checks {
        assert_eq!(agent.result(id), ("passing".to_owned(), expected.to_owned()));
    }
}
