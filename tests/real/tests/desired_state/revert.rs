//! A site reverts by itself when a revision cuts its uplink or crashes its agent.

use std::sync::Arc;

use super::relay::Relay;
use super::*;

/// A hub, and a site behind a relay. The site has confirmed revision 1, which renders `out/firewall`.
struct Scene {
    lab: Lab,
    relay: Arc<Relay>,
    hub: Agent,
    site: Agent,
}

fn firewall_assignment(rule: &str) -> String {
    format!(r#"assignment "all" {{ template {{ contents = "{rule}" destination = "$LAB/out/firewall" }} }}"#)
}

impl Scene {
    fn start() -> Scene {
        let (lab, relay) = (Lab::new(), Relay::new());
        let hub = lab.start_hub("hub", &relay.hub_config());
        relay.forward_to(hub.address);
        fs::create_dir(lab.path("out")).expect("the directory is writable");
        let limits = r#"fleet { template_directories = ["$LAB/out"] commands = { crash = "kill -9 $PPID" } }"#;
        let site = lab.start("site", unique_address(), &[], &format!("{}{limits}", site_config(&[&hub], 1)));
        wait_until_converged(&hub, 0);
        let mut scene = Scene { lab, relay, hub, site };
        scene.roll_out(&firewall_assignment("accept"), "-wait=1s");
        poll_until(WAIT_TIMEOUT, "complete rollout", || {
            let phase = get_json(&scene.hub, "/v1/fleet/rollout")["Rollout"]["Phase"].take();
            // A busy machine may exceed the short timeout.
            if phase == "halted" {
                run(&scene.hub, &["rollout", "resume"]);
            }
            (phase == "complete").then_some(())
        });
        scene.site.wait_for_line("confirmed the revision");
        scene
    }

    /// Starts a rollout that the hub never undoes.
    fn roll_out(&self, text: &str, wait: &str) {
        self.lab.write("fleet/fleet.hcl", text);
        let directory = self.lab.path("fleet").display().to_string();
        let flags = ["-detach", "-stages=1", wait, "-timeout=10s", "-on-failure=halt"];
        run(&self.hub, &[&["fleet", "apply"][..], &flags, &[&directory]].concat());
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
fn a_revision_that_cuts_the_uplink_is_reverted_across_a_power_cut() {
    let mut scene = Scene::start();
    // No test connection may succeed between the rendering of the file and the cut.
    scene.relay.block_new_flows();
    scene.roll_out(&firewall_assignment("drop"), "-wait=1h");
    scene.lab.wait_for_file_content("out/firewall", "drop");
    scene.relay.cut_after(0);
    scene.site.signal(rustix::process::Signal::KILL);
    poll_until(WAIT_TIMEOUT, "end of the agent", || scene.site.has_exited().then_some(()));
    scene.restart_site();

    scene.lab.wait_for_file_content("out/firewall", "accept");
    scene.relay.restore();
    wait_for_json(&scene.hub, "/v1/site/shop", has_reverted);
    let details = run(&scene.hub, &["site", "read", "shop"]);
    assert!(details.contains("revision 2: reverted because the site could not open a connection"), "{details}");

    run(&scene.hub, &["rollout", "undo"]);
    wait_for_json(&scene.hub, "/v1/site/shop", |site| site["Health"] == "passing");
    let list = run(&scene.hub, &["site", "list"]);
    assert!(list.contains("reverted revision 2") && !list.contains("rejected"), "{list}");
}

#[test]
fn a_revision_that_blocks_only_new_connections_is_reverted() {
    let scene = Scene::start();
    scene.relay.block_new_flows();
    scene.roll_out(&firewall_assignment("established only"), "-wait=1h");
    let site = wait_for_json(&scene.hub, "/v1/site/shop", has_reverted);
    assert_eq!(site["Report"]["CanRevert"], true);
}

#[test]
fn a_revision_that_crashes_the_agent_at_every_start_is_reverted() {
    let mut scene = Scene::start();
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
