//! The bundled notifiers against Alertmanager and Mosquitto.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::process::Output;

use real::http::Connection;
use real::pool::poll_until;
use real::servers::{self, Server as Peer};
use real::tools::{expect_success, faketime_library, installed_tool_command};
use serde_json::{Value, json};

use super::receiver::Receiver;
use super::{OUTPUT_WITH_MARKUP, Server, TIMEOUT, notifier_status, notify_block, plugin_block, set_check_status};

/// Starts an Alertmanager with clustering disabled. An alert that has no end time expires there after 2 seconds.
fn start_alertmanager() -> Peer {
    Peer::start(|directory, address| {
        let config = directory.join("alertmanager.yml");
        fs::write(&config, "global: {resolve_timeout: 2s}\nroute: {receiver: none}\nreceivers: [{name: none}]\n")
            .expect("the directory is writable");
        let mut command = installed_tool_command("prometheus-alertmanager");
        command.arg("--config.file").arg(config).arg("--storage.path").arg(directory);
        command.args([&format!("--web.listen-address={address}"), "--cluster.listen-address="]);
        command
    })
}

/// Waits until exactly the alerts with these values of `alertname` and `severity` are firing.
fn wait_for_firing_alerts(address: SocketAddr, expected: &[[&str; 2]]) -> Vec<Value> {
    poll_until(TIMEOUT, &format!("firing alerts {expected:?}"), || {
        let mut connection = Connection::from_stream(TcpStream::connect(address).ok()?).ok()?;
        let alerts: Vec<Value> =
            serde_json::from_str(&connection.request("GET", "/api/v2/alerts", b"").ok()?.text()).ok()?;
        let found: Vec<_> =
            alerts.iter().map(|alert| [&alert["labels"]["alertname"], &alert["labels"]["severity"]]).collect();
        (json!(found) == json!(expected)).then_some(alerts)
    })
}

fn alertmanager_config(peer: &Peer) -> String {
    let url = format!("http://{}/api/v2/alerts", peer.address);
    let plugin = plugin_block("webhook", &format!("urls = [{url:?}]"));
    plugin + &notify_block("am", "webhook", format!("url = {url:?} format = \"alertmanager\""))
}

#[test]
fn an_alertmanager_alert_keeps_firing_until_the_check_recovers() {
    let peer = start_alertmanager();
    let server = Server::start(&alertmanager_config(&peer), &[]);
    set_check_status(&server.agent, "warning", "low");
    wait_for_firing_alerts(peer.address, &[["LictorAlert", "warning"]]);
    set_check_status(&server.agent, "critical", OUTPUT_WITH_MARKUP);
    let alert = wait_for_firing_alerts(peer.address, &[["LictorAlert", "critical"]]).remove(0);
    assert_eq!(
        (&alert["annotations"]["description"], &alert["labels"]["service"]),
        (&json!(OUTPUT_WITH_MARKUP), &json!("pump"))
    );

    // This Alertmanager drops an alert without an end time after 2 seconds (`resolve_timeout`). The test must show that
    // the check's alert survives longer than that.
    //
    // Instead of sleeping, use a second alert as a timer. After the check's alert is delivered, send a sample alert
    // with `notify test`, and wait until Alertmanager drops it. By then, more than 2 seconds have passed.
    poll_until(TIMEOUT, "empty queue", || (notifier_status(&server.agent, "am")["Queued"] == 0).then_some(()));
    let (is_ok, output) = server.agent.run_cli(&["notify", "test"]);
    assert!(is_ok, "{output}");
    let later = wait_for_firing_alerts(peer.address, &[["LictorAlert", "critical"]]).remove(0);
    assert!(later["endsAt"].as_str().unwrap().starts_with("2200-"), "{later}");

    set_check_status(&server.agent, "passing", "");
    wait_for_firing_alerts(peer.address, &[]);
}

#[test]
fn an_alertmanager_alert_is_resolved_even_if_the_agent_clock_is_ahead() {
    let peer = start_alertmanager();
    let environment = [
        ("LD_PRELOAD", faketime_library()),
        ("FAKETIME", "+1h".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ];
    let server = Server::start(&alertmanager_config(&peer), &environment);
    set_check_status(&server.agent, "critical", "");
    let alert = wait_for_firing_alerts(peer.address, &[["LictorAlert", "critical"]]).remove(0);
    assert!(alert["startsAt"].as_str() > alert["updatedAt"].as_str(), "the clock is not ahead: {alert}");
    set_check_status(&server.agent, "passing", "");
    wait_for_firing_alerts(peer.address, &[]);
}

#[test]
fn open_alerts_are_resent_to_a_restarted_alertmanager_but_not_to_a_chat_webhook() {
    let mut peer = start_alertmanager();
    let chat = Receiver::start();
    let url = format!("http://{}/api/v2/alerts", peer.address);
    let chat_url = format!("http://{}/chat", chat.address);
    let settings = format!(r#"url = {url:?} format = "alertmanager" repeat_seconds = 1 labels = {{ team = "edge" }}"#);
    let config = [
        plugin_block("webhook", &format!("urls = [{url:?}, {chat_url:?}]")),
        notify_block("am", "webhook", settings),
        notify_block("chat", "webhook", format!("url = {chat_url:?} format = \"slack\"")),
    ];
    let server = Server::start(&config.concat(), &[]);
    set_check_status(&server.agent, "critical", "0.4 bar");
    let before = wait_for_firing_alerts(peer.address, &[["LictorAlert", "critical"]]).remove(0);
    poll_until(TIMEOUT, "empty queues", || {
        ["am", "chat"].iter().all(|name| notifier_status(&server.agent, name)["Queued"] == 0).then_some(())
    });

    peer.restart();

    let after = wait_for_firing_alerts(peer.address, &[["LictorAlert", "critical"]]).remove(0);
    for field in ["labels", "annotations", "startsAt", "endsAt"] {
        assert_eq!(after[field], before[field]);
    }
    assert_eq!(chat.all_requests().len(), 1);
    set_check_status(&server.agent, "passing", "");
    wait_for_firing_alerts(peer.address, &[]);
}

/// Runs a subscriber with a persistent session. While the subscriber is offline, the broker keeps only messages of QoS
/// 1 or higher for it.
fn subscribe(broker: &Peer, arguments: &[&str]) -> Output {
    let mut command = installed_tool_command("mosquitto_sub");
    command.args(["-h", &broker.address.ip().to_string(), "-p", &broker.address.port().to_string()]);
    command.args(["-u", "edge", "-P", "secret", "-c", "-i", "test", "-q", "1", "-t", "alerts/dc1", "-W", "60"]);
    command.args(arguments).output().expect("mosquitto_sub is installed")
}

#[test]
fn the_mqtt_notifier_publishes_failure_and_recovery_messages_with_qos_1() {
    let broker = servers::start_mosquitto();
    expect_success(subscribe(&broker, &["-E"]));
    let login = format!("address = \"{}\" username = \"edge\"", broker.address);
    let config = [
        plugin_block("mqtt", &format!("network = [\"{}\"] environment = [\"MQTT_PASSWORD\"]", broker.address)),
        notify_block("bus", "mqtt", format!("{login} password_env = \"MQTT_PASSWORD\" topic = \"alerts/dc1\"")),
        notify_block("wrong", "mqtt", format!("{login} password = \"wrong\" topic = \"alerts/dc1\"")),
        notify_block("incomplete", "mqtt", &login),
    ];
    let server = Server::start(&config.concat(), &[("MQTT_PASSWORD", "secret".to_owned())]);
    for (status_now, open_alerts) in [("critical", 1), ("passing", 0)] {
        set_check_status(&server.agent, status_now, OUTPUT_WITH_MARKUP);
        poll_until(TIMEOUT, "delivery", || {
            let status = notifier_status(&server.agent, "bus");
            (status["OpenAlerts"] == open_alerts && status["Queued"] == 0).then_some(())
        });
    }
    let received = expect_success(subscribe(&broker, &["-C", "2", "-F", "%q %p"]));
    let messages: Vec<Value> =
        received.lines().map(|line| serde_json::from_str(line.strip_prefix("1 ").unwrap()).unwrap()).collect();
    assert_eq!([&messages[0]["event"], &messages[1]["event"]], ["failure", "recovery"]);
    assert_eq!(messages[0]["checks"][0]["output"], OUTPUT_WITH_MARKUP);
    assert!(server.agent.run_cli(&["notify", "test", "wrong"]).1.contains("not authorized"));
    assert!(server.agent.run_cli(&["notify", "test", "incomplete"]).1.contains("a notifier needs a topic"));
}
