//! What a hub reports in three cases: another check fails at a site that is already unhealthy, a revision fails after
//! its rollout has completed, or a new label changes a site's desired state.

use std::net::Ipv4Addr;

use real::address::unique_address;
use real::agent::{Agent, Binary};
use real::http::{get, request};
use real::pool::poll_until;
use serde_json::{Value, json};

use super::receiver::Receiver;
use super::{Server, TIMEOUT, plugin_block};

struct Hub {
    server: Server,
    receiver: Receiver,
    invitation: String,
}

impl Hub {
    fn start(source: &str) -> Hub {
        let receiver = Receiver::start();
        let url = format!("http://{}/", receiver.address);
        let notify = format!(
            r#"notify "fleet" {{
              plugin = "webhook" config = {{ url = "{url}fleet" }} sources = ["{source}"]
              for = "0s" flap_window = "0s" offline_after = "1s"
            }}"#
        );
        let server = Server::start(&format!("{}{notify}", plugin_block("webhook", &format!("urls = [{url:?}]"))), &[]);
        Hub { invitation: server.agent.invite(&["-site"]), server, receiver }
    }

    /// Starts a node of the site `shop`, which keeps its data across restarts.
    fn start_node(&self, name: &str, address: Ipv4Addr, more: &[&str]) -> Agent {
        let data = format!("-data-dir={}", self.server.directory.path().join(name).display());
        Agent::start_at(address, Binary::Lictor, &[&["-datacenter=shop", "-node", name, &data], more].concat())
    }

    fn start_site_server(&self, address: Ipv4Addr) -> Agent {
        let keep_alive = r#"-hcl=wan { keep_alive = "5s" }"#;
        let shop = self.start_node(
            "box",
            address,
            &["-server", "-bootstrap", "-retry-join-wan", &self.invitation, keep_alive],
        );
        self.wait_for_site("a report", |site| site["Status"] == "online" && site["Report"]["Converged"] == true);
        shop
    }

    fn stop_site_server(&self, shop: Agent) {
        shop.signal(rustix::process::Signal::TERM);
        self.wait_for_site("an offline site", |site| site["Status"] == "offline");
    }

    fn run(&self, words: &[&str]) -> String {
        self.server.agent.run_cli_ok(words)
    }

    fn apply_fleet_config(&self, text: &str) {
        self.server.agent.apply_fleet_ok(self.server.directory.path(), text, &[]);
    }

    fn wait_for_site(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        poll_until(TIMEOUT, what, || condition(&get(self.server.agent.address, "/v1/sites")[0]).then_some(()));
    }

    /// Waits for the message with this number, counted from 1.
    fn message(&self, number: usize) -> Value {
        self.receiver.wait_for("/fleet", number)[number - 1].json()
    }
}

#[test]
fn a_second_failure_at_an_already_unhealthy_site_triggers_another_notification() {
    let hub = Hub::start("unhealthy-sites");
    let shop = hub.start_site_server(unique_address());
    for (number, service) in [(1, "printer"), (2, "till")] {
        let body = json!({"Name": service, "Check": {"TTL": "1h", "Status": "critical"}}).to_string();
        assert_eq!(request(shop.address, "PUT", "/v1/agent/service/register", body.as_bytes()).status, 200);
        let message = hub.message(number);
        assert_eq!((&message["labels"]["site"], &message["checks"][0]["service"]), (&"shop".into(), &service.into()));
    }
}

#[test]
fn an_alert_is_raised_when_a_fully_rolled_out_revision_fails_on_a_new_node() {
    let hub = Hub::start("rollouts");
    let shop = hub.start_site_server(unique_address());
    hub.apply_fleet_config(
        r#"assignment "all" {
          service { nodes = { name = "till" } name = "drawer" check { ttl = "1s" } }
        }"#,
    );
    hub.wait_for_site("revision 1", |site| site["Report"]["AppliedRevision"] == 1);
    let _till = hub.start_node("till", unique_address(), &["-retry-join", &shop.address.to_string()]);

    let message = hub.message(1);
    assert_eq!(message["title"], "CRITICAL: revision 1 is failing at shop");
    assert_eq!((&message["labels"]["source"], &message["labels"]["revision"]), (&"rollouts".into(), &"1".into()));
    let status = hub.run(&["rollout", "status"]);
    assert!(status.contains("shop: drawer is failing on node till") && status.contains("rollout undo"), "{status}");
    hub.run(&["rollout", "undo"]);
    assert_eq!(hub.message(2)["title"], "RESOLVED: revision 1 is failing at shop (undone)");
}

#[test]
fn an_offline_site_is_listed_as_behind_after_a_relevant_label_change() {
    let hub = Hub::start("rollouts");
    let address = unique_address();
    let shop = hub.start_site_server(address);
    hub.apply_fleet_config(
        r#"assignment "all" {}
        assignment "large" { sites = { size = "large" } keys "config/" { values = { tills = "9" } } }"#,
    );
    hub.wait_for_site("revision 1", |site| site["Report"]["AppliedRevision"] == 1);
    hub.stop_site_server(shop);
    for (label, is_behind) in [("owner=kim", false), ("size=large", true), ("size=small", false), ("size=large", true)]
    {
        hub.run(&["site", "label", "shop", label]);
        assert_eq!(hub.run(&["site", "list", "-behind"]).contains("shop"), is_behind, "{label}");
    }
    let shop = hub.start_site_server(address);
    hub.wait_for_site("the new items", |site| site["Behind"] == false);
    poll_until(TIMEOUT, "the key", || {
        (request(shop.address, "GET", "/v1/kv/config/tills", b"").status == 200).then_some(())
    });
}
