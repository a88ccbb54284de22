//! A site reverts by itself when a revision cuts its uplink or crashes its agent.

use std::sync::Arc;

use super::relay::Relay;
use super::*;

/// A hub, and a site behind a relay. The site has confirmed revision 1, which renders `out/firewall`.
struct HubAndRelayedSite {
    lab: Lab,
    relay: Arc<Relay>,
    hub: Agent,
    site: Agent,
}

fn firewall_assignment(rule: &str) -> String {
    format!(
        r#"assignment "all" {{
          keys "config/" {{ values = {{ rule = "{rule}" }} }}
          template {{ contents = "{{{{ key `config/rule` }}}}" destination = "$LAB/out/firewall" nodes = {{ name = "site" }} }}
          template {{ contents = "{{{{ key `config/rule` }}}}" destination = "$LAB/out/till" nodes = {{ name = "till" }} }}
        }}"#
    )
}

impl HubAndRelayedSite {
    fn start() -> HubAndRelayedSite {
        let mut scene = HubAndRelayedSite::start_without_revision();
        scene.confirm_first_revision();
        scene
    }

    fn start_without_revision() -> HubAndRelayedSite {
        let lab = Lab::new();
        let relay = Relay::new();
        let hub = lab.start_hub("hub", &relay.hub_config());
        relay.forward_to(hub.address);
        fs::create_dir(lab.path("out")).expect("the directory is writable");
        let limits = r#"fleet { template_directories = ["$LAB/out"] commands = { crash = "kill -9 $PPID" } }"#;
        let site = lab.start("site", unique_address(), &[], &format!("{}{limits}", site_config(&[&hub], 1)));
        wait_until_converged(&hub, 0);
        HubAndRelayedSite { lab, relay, hub, site }
    }

    fn confirm_first_revision(&mut self) {
        self.roll_out(&firewall_assignment("accept"), "-wait=1s");
        poll_until(WAIT_TIMEOUT, "complete rollout", || {
            let phase = get_json(&self.hub, "/v1/fleet/rollout")["Rollout"]["Phase"].take();
            // Resume a halted rollout, because a busy machine may exceed the rollout's short timeout.
            if phase == "halted" {
                self.hub.run_cli_ok(&["rollout", "resume"]);
            }
            (phase == "complete").then_some(())
        });
        self.site.wait_for_line("confirmed the revision");
    }

    /// Starts a rollout that the hub never undoes.
    fn roll_out(&self, text: &str, wait: &str) {
        self.lab.write("fleet/fleet.hcl", text);
        let directory = self.lab.path("fleet").display().to_string();
        let flags = ["-detach", "-stages=1", wait, "-timeout=10s", "-on-failure=halt"];
        self.hub.run_cli_ok(&[&["fleet", "apply"][..], &flags, &[&directory]].concat());
    }

    /// Defines a maintenance window that stays closed for the next several hours.
    fn define_closed_maintenance_window(&self) {
        let since = get_json(&self.hub, "/v1/site/shop")["Since"].take();
        let hour = (since.as_str().expect("a time")[11..13].parse::<u32>().expect("an hour") + 12) % 24;
        let start = format!("-start={hour}:00");
        let end = format!("-end={hour}:30");
        self.hub.run_cli_ok(&["site", "window", "write", &start, &end, "-time-zone=UTC", "nights"]);
    }

    /// Starts the site's agent again, after its process has ended.
    fn restart_site(&mut self) {
        let config = self.lab.path("site.hcl").display().to_string();
        self.site = Agent::start_member(self.lab.0.path(), "site", self.site.address, &[], &["-config-file", &config]);
    }
}

/// Whether the hub lists the site as online and back on revision 1, because the site has reverted revision 2.
fn has_reverted(site: &Value) -> bool {
    let report = &site["Report"];
    site["Status"] == "online"
        && report["AppliedRevision"] == 1
        && report["Reverted"]["Revision"] == 2
        && report["Rejected"]["Revision"] == 2
}

#[test]
fn a_revision_is_reverted_after_breaking_the_uplink_even_if_the_agent_is_killed() {
    let mut scene = HubAndRelayedSite::start();
    // The test cuts the uplink only after the site has rendered `out/firewall`. Until then, the site could open a new
    // connection to the hub, which would confirm the revision. Prevent that by blocking new connections before the
    // rollout starts.
    scene.relay.block_new_flows();
    scene.roll_out(&firewall_assignment("drop"), "-wait=1h");
    scene.lab.wait_for_file_content("out/firewall", "drop");
    scene.relay.cut_after(0);
    scene.site.signal(rustix::process::Signal::KILL);
    poll_until(WAIT_TIMEOUT, "end of the agent", || scene.site.has_exited().then_some(()));
    scene.restart_site();

    scene.lab.wait_for_file_content("out/firewall", "accept");
    scene.relay.restore_uplink();
    wait_for_json(&scene.hub, "/v1/site/shop", has_reverted);
    let details = scene.hub.run_cli_ok(&["site", "read", "shop"]);
    assert!(details.contains("revision 2: reverted because the site could not open a connection"), "{details}");

    scene.hub.run_cli_ok(&["rollout", "undo"]);
    wait_for_json(&scene.hub, "/v1/site/shop", |site| site["Health"] == "passing");
    let list = scene.hub.run_cli_ok(&["site", "list"]);
    assert!(list.contains("reverted revision 2") && !list.contains("rejected"), "{list}");
}

#[test]
fn a_revision_is_reverted_if_the_old_hub_connection_works_but_new_ones_fail() {
    let scene = HubAndRelayedSite::start();
    scene.relay.block_new_flows();
    scene.roll_out(&firewall_assignment("established only"), "-wait=1h");
    let site = wait_for_json(&scene.hub, "/v1/site/shop", has_reverted);
    assert_eq!(site["Report"]["CanRevert"], true);
}

#[test]
fn a_revision_is_reverted_if_new_connections_stall_after_their_handshake() {
    let scene = HubAndRelayedSite::start();
    scene.relay.stall_new_flows();
    scene.roll_out(&firewall_assignment("handshakes only"), "-wait=1h");
    wait_for_json(&scene.hub, "/v1/site/shop", has_reverted);
}

#[test]
fn a_revision_is_reverted_if_it_crashes_the_agent_at_every_start() {
    let mut scene = HubAndRelayedSite::start();
    scene.roll_out(r#"assignment "all" { check { id = "crash" args = ["crash"] interval = "1s" } }"#, "-wait=1h");
    let site = poll_until(WAIT_TIMEOUT, "revert", || {
        if scene.site.has_exited() {
            scene.restart_site();
        }
        Some(get_json(&scene.hub, "/v1/site/shop")).filter(has_reverted)
    });
    assert_eq!(site["Report"]["Reverted"]["Reason"], "on one node, the agent restarted repeatedly with this revision");
    scene.lab.wait_for_file_content("out/firewall", "accept");
}

#[test]
fn a_site_reverts_a_revision_after_repeated_restarts_and_retries_it_later() {
    let mut scene = HubAndRelayedSite::start();
    // Block new connections to the hub, so that the revision stays unconfirmed during the restarts.
    scene.relay.block_new_flows();
    scene.roll_out(&firewall_assignment("harmless"), "-wait=1h");
    scene.lab.wait_for_file_content("out/firewall", "harmless");
    for _ in 0..4 {
        scene.site.signal(rustix::process::Signal::TERM);
        poll_until(WAIT_TIMEOUT, "end of the agent", || scene.site.has_exited().then_some(()));
        scene.restart_site();
        scene.site.wait_for_line("agent running!");
    }
    scene.relay.restore_uplink();
    let site = wait_for_json(&scene.hub, "/v1/site/shop", has_reverted);
    assert_eq!(site["Report"]["Reverted"]["Reason"], "on one node, the agent restarted repeatedly with this revision");
    wait_until_converged(&scene.hub, 2);
    scene.lab.wait_for_file_content("out/firewall", "harmless");
}

#[test]
fn a_site_retries_a_reverted_revision_only_in_its_maintenance_window() {
    let mut scene = HubAndRelayedSite::start();
    scene.relay.block_new_flows();
    scene.roll_out(&firewall_assignment("established only"), "-wait=1h");
    wait_until_converged(&scene.hub, 2);
    scene.define_closed_maintenance_window();
    scene.site.wait_for_line("the site will try the revision again");

    // The site must stay on the old revision while its maintenance window is closed. To check this without sleeping,
    // edit a key locally, and wait until the site restores it.
    //
    // The site applies any revision that the hub offers before it restores a key. So the restored value shows which
    // revision the site has. "accept" is the value in the old revision.
    scene.site.run_cli_ok(&["kv", "put", "config/rule", "edited"]);
    let read_rule = || Some(read_key(&scene.site, "config/rule", "")).filter(|rule| rule != "edited");
    assert_eq!(poll_until(WAIT_TIMEOUT, "repair of the key", read_rule), "accept");
    scene.hub.run_cli_ok(&["site", "window", "delete", "nights"]);
    scene.lab.wait_for_file_content("out/firewall", "established only");
}

#[test]
fn a_node_reverts_an_unconfirmed_file_change_when_it_loses_its_server() {
    let mut scene = HubAndRelayedSite::start_without_revision();
    let config = r#"datacenter = "shop" fleet { template_directories = ["$LAB/out"] }"#;
    let _till = scene.lab.start("till", unique_address(), &[scene.site.address], config);
    wait_for_json(&scene.site, "/v1/catalog/node/till", Value::is_object);
    scene.confirm_first_revision();
    scene.lab.wait_for_file_content("out/till", "accept");
    let guard = scene.lab.path("till/hub-definitions-guard.json");
    poll_until(WAIT_TIMEOUT, "the till's trust in revision 1", || (!guard.exists()).then_some(()));

    scene.relay.block_new_flows();
    scene.roll_out(&firewall_assignment("drop"), "-wait=1h");
    scene.lab.wait_for_file_content("out/till", "drop");
    scene.site.signal(rustix::process::Signal::KILL);
    scene.lab.wait_for_file_content("out/till", "accept");
}

#[test]
fn a_site_marks_an_undone_revision_as_a_last_resort_fallback() {
    let mut scene = HubAndRelayedSite::start();
    scene.roll_out(&firewall_assignment("wrong"), "-wait=1h");
    scene.site.wait_for_line("confirmed the revision");
    scene.hub.run_cli_ok(&["rollout", "undo"]);
    let definitions = wait_for_json(&scene.site, "/v1/internal/hub-definitions/site", |it| it["Revision"] == 1);
    assert_eq!(definitions["Unconfirmed"]["IsLastResort"], true, "{definitions}");
}
