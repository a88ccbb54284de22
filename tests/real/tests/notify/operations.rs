//! Notifiers from the operator's view: payloads, `notify test`, `notify status`, metrics, `doctor` and reloads.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use real::http::request;
use real::pool::poll_until;
use serde_json::{Value, json};

use super::receiver::Receiver;
use super::{
    OUTPUT_WITH_MARKUP, Server, TIMEOUT, notifier_status, notify_block, plugin_block, set_check_status,
    try_set_check_status,
};
use crate::authorization::api::Api;

#[test]
fn markup_in_check_output_is_escaped_in_every_webhook_format() {
    let receiver = Receiver::start();
    let base = format!("http://{}", receiver.address);
    let config = [
        plugin_block("webhook", &format!(r#"urls = ["{base}/"] environment = ["TOKEN", "PASSWORD", "URL"]"#)),
        notify_block(
            "generic",
            "webhook",
            format!(r#"url = "{base}/generic" token_env = "TOKEN" labels = {{ team = "ops" }}"#),
        ),
        notify_block("slack", "webhook", r#"url_env = "URL" format = "slack""#),
        notify_block(
            "ntfy",
            "webhook",
            format!(r#"url = "{base}/ntfy" format = "ntfy" username = "a" password_env = "PASSWORD""#),
        ),
    ];
    let environment = [("TOKEN", "t0ken".to_owned()), ("PASSWORD", "b".to_owned()), ("URL", format!("{base}/slack"))];
    let server = Server::start(&config.concat(), &environment);
    assert!(try_set_check_status(&server.agent, OUTPUT_WITH_MARKUP, "critical", OUTPUT_WITH_MARKUP));

    let generic = receiver.wait_for("/generic", 1).remove(0);
    let body = generic.json();
    assert_eq!((&body["checks"][0]["output"], &body["severity"]), (&json!(OUTPUT_WITH_MARKUP), &json!("critical")));
    let labels = json!({"datacenter": "dc1", "node": "device", "service": "pump", "check": "pressure", "team": "ops"});
    assert_eq!((&body["labels"], &body["id"]), (&labels, &json!(generic.headers["idempotency-key"])));
    assert_eq!(generic.headers["authorization"], "Bearer t0ken");

    let slack = receiver.wait_for("/slack", 1).remove(0);
    assert!(!slack.body.contains(['<', '>']) && !slack.body.contains(":\"mrkdwn\""), "{}", slack.body);
    let output = &slack.json()["blocks"][1]["text"];
    assert_eq!(output["type"], "plain_text");
    assert_eq!(output["text"], OUTPUT_WITH_MARKUP.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"));

    let ntfy = receiver.wait_for("/ntfy", 1).remove(0);
    assert!(ntfy.body.starts_with(OUTPUT_WITH_MARKUP) && !ntfy.headers.contains_key("x-injected"), "{ntfy:?}");
    let title = ntfy.headers["title"].strip_prefix("=?UTF-8?B?").unwrap().strip_suffix("?=").unwrap();
    assert_eq!(body["title"], String::from_utf8(STANDARD.decode(title).unwrap()).unwrap());
    assert_eq!([&ntfy.headers["authorization"], &ntfy.headers["priority"]], ["Basic YTpi", "high"]);
}

#[test]
fn a_failing_notifier_is_reported_without_its_secrets() {
    const SECRET: &str = "XXSECRETXX";
    let receiver = Receiver::start();
    let base = format!("http://{}", receiver.address);
    let plugin = plugin_block("webhook", &format!(r#"urls = ["{base}/ok", "{base}/missing"]"#));
    let block = |name: &str, path: &str| notify_block(name, "webhook", format!("url = \"{base}{path}\""));
    let rejected = block("rejected", &format!("/missing/{SECRET}"));
    let denied = block("denied", &format!("/{SECRET}"));
    let mut server = Server::start(&[plugin.clone(), block("ok", "/ok"), rejected, denied].concat(), &[]);
    let agent = &server.agent;
    set_check_status(agent, "critical", "");
    receiver.wait_for("/ok", 1);
    let error = |name| {
        poll_until(TIMEOUT, "error", || {
            Some(notifier_status(agent, name)["LastError"].as_str()?.to_owned()).filter(|text| !text.is_empty())
        })
    };
    assert!(error("rejected").contains("status 404") && error("denied").contains("allow.urls"));

    let (is_ok, tested) = agent.run_cli(&["notify", "test"]);
    assert!(!is_ok && tested.contains("could not deliver the test message") && tested.lines().count() == 3, "{tested}");
    assert!(agent.run_cli(&["notify", "test", "ok"]).0);
    assert_eq!(receiver.wait_for("/ok", 2)[1].json()["event"], "test");
    assert!(agent.run_cli(&["notify", "test", "other"]).1.contains("no notify block named \"other\""));
    let (_, shown) = agent.run_cli(&["notify", "status"]);
    assert!(
        shown.contains("check \"pressure\" of service pump on node device") && shown.contains("status 404"),
        "{shown}"
    );
    let (_, diagnosis) = agent.run_cli(&["doctor"]);
    assert!(diagnosis.contains("Notifier rejected cannot deliver messages (1 queued)"), "{diagnosis}");
    let metrics = request(agent.address, "GET", "/v1/agent/metrics?format=prometheus", b"").text();
    assert!(metrics.contains("notify_queued{notifier=\"rejected\"} 1"), "{metrics}");
    let own = request(agent.address, "GET", "/v1/agent/self", b"").text();
    for text in [tested, shown, diagnosis, metrics, own, server.agent.output_lines().join("\n")] {
        assert!(!text.contains(SECRET), "{text}");
    }

    // A corrected notifier delivers its queued messages, and a removed notifier loses its state.
    server.reload(&[plugin, block("rejected", "/ok/fixed")].concat());
    assert_eq!(receiver.wait_for("/ok/fixed", 1)[0].json()["event"], "failure");
    poll_until(TIMEOUT, "deleted state", || (notifier_status(&server.agent, "denied") == Value::Null).then_some(()));
}

#[test]
fn maintenance_mode_silences_a_local_check() {
    let receiver = Receiver::start();
    let url = format!("http://{}/hook", receiver.address);
    let notify = format!("notify \"ops\" {{ plugin = \"webhook\" for = \"0s\" config = {{ url = {url:?} }} }}\n");
    let service = |name| format!("service {{ name = {name:?} check {{ ttl = \"1h\" status = \"passing\" }} }}\n");
    let config = [plugin_block("webhook", &format!("urls = [{url:?}]")), notify, service("db"), service("web")];
    let server = Server::start(&config.concat(), &[]);
    let put = |path: &str| assert_eq!(request(server.agent.address, "PUT", path, b"").status, 200, "{path}");
    let wait_for_critical = |id: &str| {
        real::http::get_until(server.agent.address, "/v1/health/state/critical", |all| all.to_string().contains(id))
    };
    put("/v1/agent/service/maintenance/db?enable=true");
    wait_for_critical("_service_maintenance:db");
    put("/v1/agent/check/fail/service:db");
    wait_for_critical("\"service:db");
    put("/v1/agent/check/fail/service:web");
    assert_eq!(receiver.wait_for("/hook", 1)[0].json()["labels"]["service"], "web");
    put("/v1/agent/service/maintenance/db?enable=false");
    assert_eq!(receiver.wait_for("/hook", 2)[1].json()["labels"]["service"], "db");
}

#[test]
fn acls_filter_the_alert_list_but_do_not_block_notifications() {
    const ROOT_TOKEN: &str = "0c5bd3a4-56f1-4d0a-9d2e-7b1f3a9c8e42";
    let receiver = Receiver::start();
    let url = format!("http://{}/hook", receiver.address);
    let config = [
        format!(
            "acl {{ enabled = true default_policy = \"deny\" tokens {{ initial_management = {ROOT_TOKEN:?} }} }}\n"
        ),
        plugin_block("webhook", &format!("urls = [{url:?}]")),
        notify_block("ops", "webhook", format!("url = {url:?}")),
    ];
    let server = Server::start(&config.concat(), &[]);
    let call = |method: &str, path: &str, token: &str, body: Value| -> Value {
        poll_until(TIMEOUT, path, || {
            let response =
                request(server.agent.address, method, &format!("{path}?token={token}"), body.to_string().as_bytes());
            (response.status == 200).then(|| serde_json::from_str(&response.text()).unwrap())
        })
    };
    let check = json!({"Name": "pressure", "ServiceID": "pump", "Status": "critical"});
    let node = json!({"Node": "device", "Address": "192.0.2.1", "Service": {"Service": "pump"}, "Check": check});
    call("PUT", "/v1/catalog/register", ROOT_TOKEN, node);
    receiver.wait_for("/hook", 1);
    let node = r#"node "device" { policy = "read" }"#;
    let service = r#"service "pump" { policy = "read" }"#;
    for (name, rules, listed) in [("node", &[node][..], 0), ("service", &[service], 0), ("both", &[node, service], 1)] {
        let rules = format!("operator = \"read\"\n{}", rules.join("\n"));
        call("PUT", "/v1/acl/policy", ROOT_TOKEN, json!({"Name": name, "Rules": rules}));
        let token = call("PUT", "/v1/acl/token", ROOT_TOKEN, json!({"Policies": [{"Name": name}]}));
        let status = &call("GET", "/v1/notify/status", token["SecretID"].as_str().unwrap(), Value::Null)[0];
        assert_eq!((&status["OpenAlerts"], status["Alerts"].as_array().unwrap().len()), (&json!(1), listed), "{name}");
    }
}

#[test]
fn a_misconfigured_notifier_is_reported_before_any_check_fails() {
    let config = plugin_block("ping", "") + &notify_block("ops", "ping", r#"host = "127.0.0.1""#);
    let server = Server::start(&config, &[]);
    let error = poll_until(TIMEOUT, "error of the notifier", || {
        notifier_status(&server.agent, "ops")["LastError"]
            .as_str()
            .filter(|error| error.contains("not a notifier"))
            .map(String::from)
    });
    let (_, output) = server.agent.run_cli(&["doctor"]);
    assert!(output.contains("Notifier ops cannot deliver messages"), "{error}: {output}");
}

#[test]
fn the_alert_of_a_dead_node_stays_open_until_an_operator_removes_the_node() {
    let receiver = Receiver::start();
    let url = format!("http://{}/alerts", receiver.address);
    let plugin = plugin_block("webhook", &format!("urls = [{url:?}]"));
    let server = Server::start(&(plugin + &notify_block("ops", "webhook", format!("url = {url:?}"))), &[]);
    let api = Api::of(&server.agent, "");
    // To the leader, these are failed agents that gossip has reaped. The notifier selects only `device`.
    for node in ["device", "unwatched"] {
        let check = json!({"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "critical"});
        let register =
            format!("PUT catalog/register {}", json!({"Node": node, "Address": "192.0.2.1", "Check": check}));
        poll_until(TIMEOUT, "registration", || (api.call_for_status(&register) == 200).then_some(()));
    }
    receiver.wait_for("/alerts", 1);

    poll_until(TIMEOUT, "the reaping", || api.list("health/node/unwatched").is_empty().then_some(()));

    assert_eq!((api.list("health/node/device").len(), receiver.requests("/alerts").len()), (1, 1));
    server.agent.run_cli_ok(&["force-leave", "device"]);
    assert_eq!(
        receiver.wait_for("/alerts", 2)[1].json()["title"],
        "RESOLVED: node device is unreachable (deregistered)"
    );
}
