//! The hub shows warnings, missing nodes and unknown health, and no failure goes without an alert.

use std::net::TcpListener;

use real::machines::{Machine, SimulatedInternet};

use super::getting_started::receive_alerts;
use super::{SET_TOKEN_ENV_COMMAND, TIMEOUT, disk_image_with_lictor, kill_agent, retry_script_until_success as until};

const WRITE_NOTIFIER: &str = r#"echo '
    plugin "webhook" { bundled = true allow { urls = ["http://10.88.0.2/"] } }
    notify "ops" {
      plugin = "webhook" config = { url = "http://10.88.0.2/" } for = "0s"
      sources = ["checks", "site-warnings", "unhealthy-sites"]
      filter = "shops in ServiceTags"
    }' >/etc/lictor.d/alerts.hcl"#;

const DEFINE_PUT: &str = r#"put() { curl -sf -XPUT -H "X-Consul-Token: ${3:-$(cat $CONSUL_HTTP_TOKEN_FILE)}" localhost:8500/v1/agent/$1 -d "${2:-}"; }"#;

#[test]
fn the_hub_shows_missing_tills_a_warning_and_unknown_health() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, shop, till] =
        [("hub", 2), ("shop", 3), ("till", 4)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    let alerts = receive_alerts(hub.open_socket(|| TcpListener::bind("10.88.0.2:80")).unwrap());
    hub.run_ok(&format!("{WRITE_NOTIFIER}; lictor init -start; {SET_TOKEN_ENV_COMMAND}"));
    let join = format!("lictor init -start -join={}", hub.run_ok("lictor invite -site -clients=1"));
    shop.run_ok(&format!("{join}; {SET_TOKEN_ENV_COMMAND}"));
    till.run_ok(&format!("{join} -role=client"));
    until(&shop, r#"lictor snapshot save all.snap && zcat all.snap | grep -c '"Name":"till","Meta"'"#);
    till.run_ok("lictor leave -token-file=/etc/lictor.d/agent.token");
    until(&hub, "lictor site list | grep 'incomplete.*till missing since 20'");

    shop.run_ok(&format!(r#"{DEFINE_PUT}; put check/register '{{"Name": "ups", "TTL": "1h", "Status": "passing"}}'; put check/warn/ups?note=on+battery"#));
    let alert = alerts.recv_timeout(TIMEOUT).unwrap();
    assert!(alert.contains("WARNING: site shop: check ups"), "{alert}");
    hub.run_ok("lictor site read shop | grep 'check ups on shop.*on battery'");

    shop.run_ok("kill -INT $(cat /var/lib/lictor/agent.pid)");
    until(&hub, "lictor site list | grep 'offline.*unknown (was warning)'");
    hub.run_ok(r#"lictor site list -filter='Health == warning and CurrentHealth == unknown' | grep shop"#);
}

#[test]
fn a_service_that_fails_without_its_token_raises_an_alert() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, shop] = [("hub", 2), ("shop", 3)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    let alerts = receive_alerts(hub.open_socket(|| TcpListener::bind("10.88.0.2:80")).unwrap());
    hub.run_ok(&format!("{WRITE_NOTIFIER}; lictor init -start; {SET_TOKEN_ENV_COMMAND}"));
    shop.run_ok(&format!("lictor init -start -join={}; {SET_TOKEN_ENV_COMMAND}", hub.run_ok("lictor invite -site")));
    for (machine, title) in [(&hub, "of service pos on node hub"), (&shop, "site shop is unhealthy: pos is failing")] {
        machine.run_ok(&format!(
            r#"{DEFINE_PUT}; lictor acl token create -service-identity=pos >token
               service='{{"Name": "pos", "Tags": ["shops"], "Check": {{"TTL": "1h", "Status": "passing"}}}}'
               put service/register "$service" $(awk '/^SecretID/ {{ print $2 }}' token)"#
        ));
        until(machine, "lictor catalog services | grep pos");
        machine.run_ok(&format!("{DEFINE_PUT}; lictor acl token delete -id=$(awk '/^AccessorID/ {{ print $2 }}' token); put check/fail/service:pos"));
        let alert = alerts.recv_timeout(TIMEOUT).unwrap();
        assert!(alert.contains(title), "{alert}");
        machine.run_ok("! lictor catalog services | grep pos");
    }

    shop.run_ok(&format!("{DEFINE_PUT}; put check/pass/service:pos?note=recovered"));
    kill_agent(&shop);
    shop.run_ok("lictor init -start");
    shop.run_ok(&format!(
        r#"{DEFINE_PUT}; put check/register '{{"Name": "restarted", "TTL": "1h", "Status": "warning"}}'"#
    ));
    until(&hub, "lictor site read shop >site && grep restarted site && grep 'pos.*out of the catalog' site");
}
