//! The `ping` plugin in a private network, against loopback and a host that drops packets.

use std::path::Path;

use real::check_plugin_agent::{CheckPluginAgent, readme_example_config};
use real::namespaces::Network;
use real::plugins::lictor_command;
use real::tools::expect_success;
use serde_json::json;

/// Starts an agent on the first host. The agent runs the README's example check, which pings the second host.
fn start(network: &Network) -> CheckPluginAgent {
    network.host(0).enter();
    let grants = r#""10.77.0.0/24", "10.78.0.1", "127.0.0.1", "::1", "localhost""#;
    let replacements = [(r#""10.0.4.0/24""#, grants), ("10.0.4.1", "10.77.0.2"), (r#""10s""#, r#""1s""#)];
    CheckPluginAgent::start(lictor_command(&[]), "ping", &readme_example_config("ping", 0, &replacements))
}

#[test]
fn the_ping_check_accepts_ip_addresses_and_host_names() {
    let network = Network::with_hosts(2);
    start(&network).assert_check_results(&[
        (json!({"host": "127.0.0.1"}), "passing", "127.0.0.1: 3 of 3 replies, 0% packet loss"),
        (json!({"host": "::1", "count": 1}), "passing", "::1: 1 of 1 replies"),
        (json!({"host": "localhost", "count": 5, "interval_seconds": 0}), "passing", "): 5 of 5 replies"),
        (json!({"host": "10.77.0.2", "payload_bytes": 9000}), "passing", "3 of 3 replies"),
        (json!({"host": "127.0.0.1", "rtt_seconds": {"warning_above": 0}}), "warning", "ms, above 0 s"),
        (json!({"host": "127.0.0.1", "rtt_seconds": {"critical_above": 0}}), "critical", "ms, above 0 s"),
        (json!({"host": "10.77.0.2", "interface": "eth0"}), "passing", "via eth0: 3 of 3 replies"),
        (json!({"host": "10.77.0.2", "interface": "lo", "count": 1}), "critical", "10.77.0.2"),
        (json!({"host": "10.77.0.2", "interface": "wwan0"}), "critical", "could not use the interface"),
        (json!({"host": "10.78.0.1"}), "critical", "unreachable"),
        (json!({"host": "127.0.0.2"}), "critical", "allow.icmp"),
    ]);
}

#[test]
fn packet_loss_is_measured_and_a_silent_host_is_critical() {
    let network = Network::with_hosts(2);
    let agent = start(&network);
    agent.wait_for("gateway", "passing", "5 of 5 replies");
    assert!(agent.gauge("gateway", "rtt_seconds", &[]).is_some_and(|rtt| rtt > 0.0 && rtt < 1.0));

    // Drop every second large ping. Only the check below sends large pings, so it loses exactly 50% of its requests.
    let rules = "add table ip loss; add chain ip loss input { type filter hook input priority 0; }; \
                 add rule ip loss input icmp type echo-request ip length > 500 numgen inc mod 2 == 0 drop";
    expect_success(network.host(1).command(Path::new("nft")).arg(rules).output().unwrap());
    let loss_percent = json!({"warning_above": 20, "critical_above": 60});
    agent.register_check(
        "lossy",
        &json!({"host": "10.77.0.2", "count": 4, "payload_bytes": 600, "loss_percent": loss_percent}),
    );
    agent.wait_for("lossy", "warning", "2 of 4 replies, 50% packet loss, above 20%");
    assert_eq!(agent.gauge("lossy", "loss_percent", &[]), Some(50.0));

    network.cut_off(&[1]);
    agent.wait_for("gateway", "critical", "0 of 5 replies, 100% packet loss");
    assert_eq!(agent.gauge("gateway", "loss_percent", &[]), Some(100.0));
    network.heal();
    agent.wait_for("gateway", "passing", "5 of 5 replies");
}

#[test]
fn a_hundred_ping_checks_of_unreachable_hosts_run_within_the_default_memory_limit() {
    let network = Network::with_hosts(2);
    let agent = start(&network);
    network.cut_off(&[1]);
    let ids: Vec<String> = (0..100).map(|number| format!("silent-{number}")).collect();
    for id in &ids {
        agent.register_check(id, &json!({"host": "10.77.0.2", "count": 1, "timeout_seconds": 5}));
    }
    agent.wait_for(&ids[99], "critical", "0 of 1 replies");
    for id in ids.iter().step_by(3) {
        let output = agent.wait_for(id, "critical", " ");
        assert!(output.contains("0 of 1 replies"), "{id}: {output}");
    }
}
