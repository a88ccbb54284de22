//! A hub's alerts about its sites.

use real::agent::{Agent, Binary};
use real::http::request;
use rustix::process::Signal;

use super::receiver::Receiver;
use super::{Server, plugin_block, set_check_status};

#[test]
fn a_hub_sends_a_notification_when_a_site_becomes_unhealthy_or_goes_offline() {
    let receiver = Receiver::start();
    let url = format!("http://{}/", receiver.address);
    let notify = format!(
        r#"notify "fleet" {{
          plugin = "webhook" config = {{ url = "{url}fleet" }} sources = ["offline-sites", "unhealthy-sites"]
          for = "0s" flap_window = "0s" offline_after = "5s"
        }}"#
    );
    let hub = Server::start(&format!("{}{notify}", plugin_block("webhook", &format!("urls = [{url:?}]"))), &[]);
    let (_, invitation) = hub.agent.run_cli(&["invite", "-site"]);
    let invitation = invitation.lines().next().expect("an invitation");
    let arguments = ["-dev", "-datacenter=shop", "-retry-join-wan", invitation, r#"-hcl=wan { keep_alive = "5s" }"#];
    let mut shop = Agent::start(Binary::Lictor, &arguments);
    shop.wait_for_line("site connection established");

    set_check_status(&hub.agent, "critical", "not selected");
    set_check_status(&shop, "critical", "too high");
    let unhealthy = receiver.wait_for("/fleet", 1)[0].json();
    assert_eq!(unhealthy["title"], "CRITICAL: site shop is unhealthy: pump is failing");
    assert_eq!((&unhealthy["labels"]["site"], &unhealthy["checks"][0]["output"]), (&"shop".into(), &"too high".into()));

    shop.signal(Signal::TERM);
    assert_eq!(receiver.wait_for("/fleet", 2)[1].json()["title"], "CRITICAL: site shop is offline");
}

#[test]
fn a_hub_sends_a_notification_when_a_site_exceeds_its_traffic_budget() {
    let receiver = Receiver::start();
    let url = format!("http://{}/", receiver.address);
    let notify = format!(
        r#"notify "fleet" {{
          plugin = "webhook" config = {{ url = "{url}fleet" }} sources = ["site-traffic"] traffic_budget_mb = 1 for = "0s"
        }}"#
    );
    let hub = Server::start(&format!("{}{notify}", plugin_block("webhook", &format!("urls = [{url:?}]"))), &[]);
    let (_, invitation) = hub.agent.run_cli(&["invite", "-site"]);
    let invitation = invitation.lines().next().expect("an invitation");
    let mut shop = Agent::start(Binary::Lictor, &["-dev", "-datacenter=shop", "-retry-join-wan", invitation]);
    shop.wait_for_line("site connection established");

    for _ in 0..3 {
        assert_eq!(request(hub.agent.address, "PUT", "/v1/kv/large?dc=shop", &vec![b'x'; 400_000]).status, 200);
    }
    // Change a check to trigger a site report, which updates the traffic count immediately.
    set_check_status(&shop, "critical", "too high");
    let alert = receiver.wait_for("/fleet", 1)[0].json();
    assert_eq!(alert["title"], "CRITICAL: site shop is over its monthly traffic budget of 1.0 MB");
    assert_eq!(alert["labels"]["site"], "shop");
}
