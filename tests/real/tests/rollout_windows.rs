//! Maintenance windows at a real hub and site.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use real::address::unique_address;
use real::agent::{Agent, Binary};
use real::http::{get, request};
use real::pool::poll_until;
use rustix::process::Signal;
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A hub and its site `shop`. The site runs revision 1, which sets the key `config/price` to `1`.
struct Fleet {
    hub: Agent,
    site: Agent,
    invitation: String,
    root: tempfile::TempDir,
}

fn start_server(root: &tempfile::TempDir, name: &str, address: Ipv4Addr, more: &[&str]) -> Agent {
    let data = format!("-data-dir={}", root.path().join(name).display());
    let common = ["-server", "-bootstrap", "-node=box", "-datacenter", name, &data];
    Agent::start_at(address, Binary::Lictor, &[&common, more].concat())
}

impl Fleet {
    fn start() -> Fleet {
        let root = tempfile::tempdir().expect("a temporary directory");
        let mut hub = start_server(&root, "hub", unique_address(), &[]);
        hub.wait_for_leadership();
        let invitation = hub.invite(&["-site", "-uses=2", "-label=tz=UTC"]);
        let site = start_server(&root, "shop", unique_address(), &["-retry-join-wan", &invitation]);
        let fleet = Fleet { hub, site, invitation, root };
        fleet.apply_price_key("1", &[]);
        fleet.wait_for_revision(1);
        fleet
    }

    fn run(&self, words: &[&str]) -> String {
        self.hub.run_cli_ok(words)
    }

    /// Applies a fleet directory that sets the key `config/price` to `price`. Sites with the label `sale=yes` get the
    /// value `0` instead.
    fn apply_price_key(&self, price: &str, flags: &[&str]) -> String {
        let text = format!(
            r#"assignment "all" {{ keys "config/" {{ values = {{ price = "{price}" }} }} }}
            assignment "sale" {{
              sites = {{ sale = "yes" }}
              override = true
              keys "config/" {{ values = {{ price = "0" }} }}
            }}"#
        );
        self.hub.apply_fleet_ok(self.root.path(), &text, flags)
    }

    /// Defines a maintenance window that stays closed for the next several hours.
    fn define_closed_maintenance_window(&self) {
        let since = self.get_site_from_hub()["Since"].as_str().expect("a time").to_owned();
        let hour: u32 = since[11..13].parse().expect("an hour");
        let start = format!("-start={}:00", (hour + 12) % 24);
        let end = format!("-end={}:30", (hour + 12) % 24);
        self.run(&["site", "window", "write", &start, &end, "-time-zone-label=tz", "nights"]);
    }

    fn define_open_maintenance_window(&self) {
        self.run(&["site", "window", "write", "-start=00:00", "-end=24:00", "-time-zone-label=tz", "nights"]);
    }

    fn get_site_from_hub(&self) -> Value {
        get(self.hub.address, "/v1/site/shop")
    }

    fn wait_for_revision(&self, revision: u64) {
        poll_until(WAIT_TIMEOUT, &format!("revision {revision}"), || {
            let report = get(self.hub.address, "/v1/sites")[0]["Report"].clone();
            (report["AppliedRevision"] == revision && report["Converged"] == true).then_some(())
        });
    }

    /// Waits until the site has downloaded a revision's content ahead of its maintenance window. A site does this only
    /// while the hub holds the revision back for that window.
    fn wait_for_prefetch(&mut self) {
        self.site.wait_for_line("downloaded content ahead of the maintenance window");
    }
}

fn read_price_key(site: &Agent) -> String {
    request(site.address, "GET", "/v1/kv/config/price?raw", b"").text()
}

fn wait_for_price_key(site: &Agent, price: &str) {
    poll_until(WAIT_TIMEOUT, "the new price", || (read_price_key(site) == price).then_some(()));
}

/// Returns a value of 100 kB. A site downloads only large values ahead of its maintenance window.
fn large_value(digit: &str) -> String {
    digit.repeat(100_000)
}

#[test]
fn a_site_prefetches_a_revision_and_applies_it_when_the_maintenance_window_opens() {
    let mut fleet = Fleet::start();
    fleet.define_closed_maintenance_window();
    let output = fleet.apply_price_key(&large_value("2"), &["-diff=false"]);
    assert!(output.contains("1 site waits for its maintenance window; the next window opens at"), "{output}");
    fleet.wait_for_prefetch();
    assert_eq!(read_price_key(&fleet.site), "1");
    let list = fleet.run(&["site", "list"]);
    assert!(list.contains("waiting: window nights opens at"), "{list}");

    let mut newcomer = start_server(&fleet.root, "shop-2", unique_address(), &["-retry-join-wan", &fleet.invitation]);
    newcomer.wait_for_leadership();
    wait_for_price_key(&newcomer, &large_value("2"));
    assert_eq!(read_price_key(&fleet.site), "1");

    fleet.define_open_maintenance_window();
    wait_for_price_key(&fleet.site, &large_value("2"));
}

#[test]
fn a_revision_for_other_sites_does_not_wait_for_the_maintenance_window() {
    let fleet = Fleet::start();
    fleet.define_closed_maintenance_window();
    let directory = fleet.root.path().join("fleet");
    let other = r#"assignment "other" { sites = { ring = "9" } keys "other/" { values = { a = "b" } } }"#;
    fs::write(directory.join("other.hcl"), other).unwrap();
    let output = fleet.apply_price_key("1", &[]);
    assert!(output.contains("Revision 2 is the stable revision") && !output.contains("maintenance window"), "{output}");
    fleet.wait_for_revision(2);
}

#[test]
fn a_site_keeps_its_old_revision_after_reconnecting_outside_the_maintenance_window() {
    let mut fleet = Fleet::start();
    fleet.define_closed_maintenance_window();
    let address = fleet.site.address;
    fleet.site.signal(Signal::TERM);
    poll_until(WAIT_TIMEOUT, "the site's exit", || fleet.site.has_exited().then_some(()));
    fleet.apply_price_key(&large_value("2"), &["-diff=false"]);
    fleet.site = start_server(&fleet.root, "shop", address, &["-retry-join-wan", &fleet.invitation]);
    fleet.wait_for_prefetch();
    assert_eq!(read_price_key(&fleet.site), "1");
}

#[test]
fn a_closed_maintenance_window_is_bypassed_only_to_apply_or_undo_an_emergency_rollout() {
    let mut fleet = Fleet::start();
    fleet.define_closed_maintenance_window();
    fleet.apply_price_key("2", &["-emergency"]);
    fleet.wait_for_revision(2);
    assert_eq!(get(fleet.hub.address, "/v1/fleet/rollout")["Rollout"]["Emergency"], true);
    fleet.run(&["rollout", "undo"]);
    fleet.wait_for_revision(1);

    fleet.define_open_maintenance_window();
    fleet.run(&["site", "label", "shop", "sale=yes"]);
    wait_for_price_key(&fleet.site, "0");
    fleet.apply_price_key(&large_value("3"), &["-diff=false", "-emergency"]);
    fleet.wait_for_revision(3);
    fleet.define_closed_maintenance_window();
    fleet.run(&["site", "label", "shop", "sale="]);
    fleet.wait_for_prefetch();
    assert_eq!(read_price_key(&fleet.site), "0");
}

#[test]
fn an_emergency_apply_warns_that_it_also_delivers_earlier_revisions() {
    let fleet = Fleet::start();
    fleet.define_closed_maintenance_window();
    fleet.apply_price_key("2", &[]);
    let output = fleet.apply_price_key("3", &["-emergency"]);
    assert!(output.contains("earlier changes still wait for a maintenance window at 1 site"), "{output}");
    fleet.wait_for_revision(3);
    let output = fleet.run(&["rollout", "undo"]);
    assert!(output.contains("closed maintenance window at 1 site"), "{output}");
    assert!(output.contains("gets revision 2 with its current labels"), "{output}");
    wait_for_price_key(&fleet.site, "2");
}

#[test]
fn an_emergency_label_change_bypasses_the_maintenance_window_once() {
    let fleet = Fleet::start();
    fleet.define_closed_maintenance_window();
    fleet.run(&["site", "label", "-emergency", "shop", "sale=yes"]);
    wait_for_price_key(&fleet.site, "0");
    let history = fleet.run(&["fleet", "history"]);
    assert!(history.contains("the relabeling is an emergency"), "{history}");

    poll_until(WAIT_TIMEOUT, "the site's report", || (fleet.get_site_from_hub()["Behind"] == false).then_some(()));
    fleet.run(&["site", "label", "shop", "sale="]);
    poll_until(WAIT_TIMEOUT, "the wait", || {
        fleet.run(&["site", "list"]).contains("waiting: window nights").then_some(())
    });
    assert_eq!(read_price_key(&fleet.site), "0");
}

#[test]
fn a_staged_rollout_waits_for_the_maintenance_window_unless_it_is_expedited() {
    let mut fleet = Fleet::start();
    fleet.define_closed_maintenance_window();
    fleet.apply_price_key(&large_value("2"), &["-diff=false", "-stages=name=shop", "-wait=1s", "-detach"]);
    fleet.wait_for_prefetch();
    poll_until(WAIT_TIMEOUT, "the reason for the wait", || {
        fleet.run(&["rollout", "status"]).contains("1 site waits for its maintenance window").then_some(())
    });
    assert_eq!(read_price_key(&fleet.site), "1");
    fleet.run(&["rollout", "expedite"]);
    fleet.run(&["rollout", "status", "-watch"]);
    assert_eq!(read_price_key(&fleet.site), large_value("2"));
}

#[test]
fn an_unknown_time_zone_keeps_a_maintenance_window_closed_and_is_reported_as_the_cause() {
    let mut fleet = Fleet::start();
    fleet.run(&["site", "label", "shop", "tz=Europe/Bern"]);
    fleet.define_open_maintenance_window();
    fleet.apply_price_key(&large_value("2"), &["-diff=false"]);
    fleet.wait_for_prefetch();
    let details = fleet.run(&["site", "read", "shop"]);
    assert!(details.contains("nights cannot open: the time zone \"Europe/Bern\" is unknown"), "{details}");
    assert_eq!(read_price_key(&fleet.site), "1");
    fleet.run(&["site", "label", "shop", "tz=Europe/Zurich"]);
    wait_for_price_key(&fleet.site, &large_value("2"));
}

#[test]
fn the_hub_withdraws_an_unapplied_revision_when_the_window_closes() {
    let mut fleet = Fleet::start();
    fleet.define_open_maintenance_window();
    let forbidden = fleet.root.path().join("fleet/forbidden.hcl");
    fs::write(&forbidden, r#"site "shop" { template { contents = "x" destination = "/till/till.conf" } }"#).unwrap();
    fleet.apply_price_key("2", &[]);
    poll_until(WAIT_TIMEOUT, "the rejection", || {
        (fleet.get_site_from_hub()["Report"]["Rejected"]["Revision"] == 2).then_some(())
    });
    fleet.define_closed_maintenance_window();

    // Now that the window is closed, the hub must withdraw the rejected revision 2, and assign revision 1 to the site
    // again.
    //
    // The test checks this through prefetching. A site prefetches the content of a future revision only if it already
    // runs its assigned revision. So apply a new, valid revision. If the site prefetches it, revision 2 was withdrawn.
    fs::remove_file(forbidden).unwrap();
    fleet.apply_price_key(&large_value("3"), &["-diff=false"]);
    fleet.wait_for_prefetch();
    assert_eq!(read_price_key(&fleet.site), "1");
    let log = fleet.site.output_lines().join("\n");
    assert!(!log.contains("could not receive"), "{log}");
}
