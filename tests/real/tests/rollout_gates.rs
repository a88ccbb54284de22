//! Tests when the stages of a rollout pass or fail. Covers nodes that are shut down or unplugged, sites that are
//! removed, and sites at which the stable revision is already failing.

use std::time::Duration;

use real::address::unique_address;
use real::agent::Agent;
use real::http::{get, request};
use real::pool::poll_until;
use rustix::process::Signal;
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// A TTL check on the site's server. It lets a test decide when the site finishes applying a revision: the site does
/// not report `Converged` until [`Fleet::mark_site_as_ready`] sets this check to passing.
const PENDING_CHECK: &str = r#"check { nodes = { name = "shop-*" } id = "ready" name = "ready" ttl = "1h" }"#;

/// A hub, and the servers of the sites `shop-0`, `shop-1` and so on.
struct Fleet {
    root: tempfile::TempDir,
    hub: Agent,
    shops: Vec<Agent>,
}

impl Fleet {
    fn start(shops: usize) -> Fleet {
        let root = tempfile::tempdir().expect("a temporary directory");
        let hub = Agent::start_datacenter(root.path(), "hub", &[]);
        let invitation = hub.invite(&["-site", &format!("-uses={shops}")]);
        let start_shop =
            |number| Agent::start_datacenter(root.path(), &format!("shop-{number}"), &["-retry-join-wan", &invitation]);
        let shops = (0..shops).map(start_shop).collect();
        let fleet = Fleet { root, hub, shops };
        fleet.wait_for_reports("all sites to connect", |report| report["Converged"] == true);
        fleet
    }

    /// Starts the client agent `till` at the site `shop-0`.
    fn start_client(&self) -> Agent {
        let arguments = ["-datacenter=shop-0", "-node-meta=role:till"];
        Agent::start_member(self.root.path(), "till", unique_address(), &[self.shops[0].address], &arguments)
    }

    /// Starts the till (a client agent) of `shop-0`, and applies a first revision that gives the till a healthy
    /// service.
    fn start_client_with_healthy_service(&self) -> Agent {
        let till = self.start_client();
        self.apply(&self.client_service_block(8500), &[]);
        self.wait_for_reports("a healthy till", |report| {
            report["Converged"] == true && report["Services"][0]["Passing"] == 1
        });
        till
    }

    /// Returns a `service` block for the client agents with `role = "till"`. The service's check connects to `port` on
    /// the hub.
    fn client_service_block(&self, port: u16) -> String {
        let check = format!(r#"check {{ tcp = "{}:{port}" interval = "1s" }}"#, self.hub.address);
        format!(r#"service {{ nodes = {{ role = "till" }} name = "pos" {check} }}"#)
    }

    fn apply(&self, items: &str, flags: &[&str]) {
        let text = format!("assignment \"all\" {{\n{items}\n}}");
        self.hub.apply_fleet_ok(self.root.path(), &text, &[&["-detach"], flags].concat());
    }

    fn mark_site_as_ready(&self, shop: usize) {
        poll_until(WAIT_TIMEOUT, "the site's TTL check", || {
            (request(self.shops[shop].address, "PUT", "/v1/agent/check/pass/ready", b"").status == 200).then_some(())
        });
    }

    fn wait_for_reports(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        poll_until(WAIT_TIMEOUT, what, || {
            let report = |number| get(self.hub.address, &format!("/v1/site/shop-{number}"))["Report"].take();
            let are_listed = get(self.hub.address, "/v1/sites").as_array()?.len() == self.shops.len();
            (are_listed && (0..self.shops.len()).all(|number| condition(&report(number)))).then_some(())
        });
    }

    /// Returns the rollout once it has ended or meets the condition.
    fn wait_for_rollout(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        poll_until(WAIT_TIMEOUT, what, || {
            let rollout = get(self.hub.address, "/v1/fleet/rollout")["Rollout"].take();
            (rollout["Phase"] != "running" || condition(&rollout)).then_some(rollout)
        })
    }

    fn assert_rollout_ends_as(&self, phase: &str) {
        let rollout = self.wait_for_rollout("the end of the rollout", |_| false);
        assert_eq!(rollout["Phase"], phase, "{rollout}");
    }
}

#[test]
fn a_rollout_stage_waits_while_its_target_nodes_are_shut_down() {
    let fleet = Fleet::start(1);
    let till = fleet.start_client_with_healthy_service();
    till.signal(Signal::TERM);
    till.wait();
    fleet.wait_for_reports("the till to leave", |report| report["ServiceCount"] == 0);

    fleet.apply(&fleet.client_service_block(9), &["-stages=1", "-wait=1s"]);
    let is_untested = |rollout: &Value| rollout["Stages"][0]["Untested"] == 1 && rollout["WaitingFor"].is_string();
    fleet.wait_for_rollout("an untested site", is_untested);
    let (_, status) = fleet.hub.run_cli(&["rollout", "status"]);
    assert!(status.contains("shop-0 has not, because its nodes with role=till are absent"), "{status}");

    let _till = fleet.start_client();
    fleet.assert_rollout_ends_as("undone");
}

#[test]
fn a_stage_waits_for_an_already_failing_service_only_if_the_revision_changes_that_service() {
    let fleet = Fleet::start(1);
    let _till = fleet.start_client();
    fleet.apply(&fleet.client_service_block(9), &[]);
    fleet.wait_for_reports("a failing till", |report| {
        report["Converged"] == true && report["Problems"][0]["Service"] == "pos"
    });
    let with_menu = |port| format!("{}\nservice {{ name = \"menu\" }}", fleet.client_service_block(port));
    let staged = ["-stages=1", "-wait=1s"];
    fleet.apply(&with_menu(9), &staged);
    fleet.assert_rollout_ends_as("complete");

    fleet.apply(&with_menu(10), &staged);
    let is_untested = |rollout: &Value| rollout["Stages"][0]["Untested"] == 1 && rollout["WaitingFor"].is_string();
    fleet.wait_for_rollout("an untested site", is_untested);
    let (_, status) = fleet.hub.run_cli(&["rollout", "status"]);
    assert!(status.contains("shop-0 has not, because pos is failing, as before the update"), "{status}");
}

#[test]
fn a_rollout_completes_even_if_an_unaffected_node_fails() {
    let fleet = Fleet::start(1);
    let till = fleet.start_client_with_healthy_service();
    fleet.apply(&format!("{}\n{PENDING_CHECK}", fleet.client_service_block(8500)), &["-stages=1", "-wait=1s"]);
    fleet.wait_for_reports("the update", |report| report["AppliedRevision"] == 2);
    till.kill();
    fleet.wait_for_reports("the failure of the till", |report| report["Problems"][0]["Kind"] == "node");
    fleet.mark_site_as_ready(0);
    fleet.assert_rollout_ends_as("complete");
}

#[test]
fn a_rollout_adds_a_one_site_stage_for_a_change_that_its_first_stage_cannot_test() {
    let fleet = Fleet::start(3);
    let _kiosks = [1, 2].map(|shop| {
        let arguments = [&format!("-datacenter=shop-{shop}"), "-node-meta=role:kiosk"];
        let name = format!("kiosk-{shop}");
        let server = fleet.shops[shop].address;
        Agent::start_member(fleet.root.path(), &name, unique_address(), &[server], &arguments)
    });
    let kiosk_service = |port| fleet.client_service_block(port).replace("till", "kiosk");
    fleet.apply(&kiosk_service(8500), &[]);
    poll_until(WAIT_TIMEOUT, "healthy kiosks", || {
        let report = |shop| get(fleet.hub.address, &format!("/v1/site/shop-{shop}"))["Report"].take();
        let is_healthy = |report: &Value| report["Converged"] == true && report["Services"][0]["Passing"] == 1;
        [1, 2].map(report).iter().all(is_healthy).then_some(())
    });

    let items = format!("{}\nservice {{ name = \"harmless\" }}", kiosk_service(9));
    fleet.apply(&items, &["-stages=name=shop-0", "-wait=1s"]);
    let rollout = fleet.wait_for_rollout("the end of the rollout", |_| false);
    let failure = rollout["Failure"].as_str().unwrap_or_default();
    let expected = "1 of 2 updated sites failed in stage 2 (1 site with role=kiosk nodes);";
    assert!(failure.starts_with(expected), "{rollout}");
}

#[test]
fn removing_a_site_does_not_undo_a_rollout() {
    let fleet = Fleet::start(2);
    fleet.apply(PENDING_CHECK, &["-stages=2", "-wait=1s"]);
    fleet.wait_for_reports("the update", |report| report["AppliedRevision"] == 1);
    let (succeeded, output) = fleet.hub.run_cli(&["site", "remove", "shop-1"]);
    assert!(succeeded, "{output}");
    fleet.mark_site_as_ready(0);
    fleet.assert_rollout_ends_as("complete");
}

#[test]
fn a_staged_rollout_reaches_sites_that_rejected_the_previous_revision() {
    let fleet = Fleet::start(2);
    let forbidden = fleet.root.path().join("forbidden.conf");
    fleet.apply(&format!(r#"template {{ contents = "text" destination = {forbidden:?} }}"#), &[]);
    fleet.wait_for_reports("the rejection", |report| report["Rejected"]["Revision"] == 1);
    fleet.apply(r#"keys "config/" { values = { fixed = "yes" } }"#, &["-stages=1", "-wait=1s"]);
    fleet.assert_rollout_ends_as("complete");
    let rollout = get(fleet.hub.address, "/v1/fleet/rollout")["Rollout"].take();
    assert_eq!([0, 1].map(|stage| rollout["Stages"][stage]["Healthy"].as_u64()), [Some(1); 2], "{rollout}");
}
