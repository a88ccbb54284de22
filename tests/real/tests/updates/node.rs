//! Tests a node's supervisor, and the rules that decide whether a node accepts a release.

use rustix::process::Signal;

use super::*;

pub(super) const QUICK_ROLLOUT_FLAGS: [&str; 3] = ["-stages=1", "-wait=1s", "-timeout=20s"];

pub(super) fn start_hub_and_site() -> (Hub, Node) {
    let hub = Hub::start();
    let node = hub.start_site("shop", 1, 0, true).remove(0);
    hub.wait_until_healthy(1);
    (hub, node)
}

/// Assigns arbitrary text as a release, as a compromised hub could. Writes the KV key directly, because an assignment's
/// `release` field would reject the text.
fn assign_raw_release(hub: &Hub, text: &str) {
    let keys = format!(r#"assignment "all" {{ keys "lictor-release/" {{ values = {{ config = {text:?} }} }} }}"#);
    let (code, output) = hub.apply_text(&keys, &["-detach"]);
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn a_node_installs_only_newer_releases_signed_with_a_currently_trusted_key() {
    let (hub, mut node) = start_hub_and_site();
    let successor = Publisher::generate();
    let fragment = |name: &str| format!("node_meta {{ release = {name:?} }}");
    let text_of = |directory: PathBuf| fs::read_to_string(directory.join("release.json")).unwrap();
    let old = text_of(hub.publish("old", hub.publisher.release().add_config_fragment(&fragment("old"))));
    let foreign = text_of(hub.publish("foreign", successor.release().add_config_fragment(&fragment("foreign"))));
    let elsewhere = hub.publisher.release().add_config_fragment(&fragment("elsewhere")).argument("-sites=depot-*");
    let elsewhere = text_of(hub.publish("elsewhere", elsewhere));
    let mut unsigned: Value = serde_json::from_str(&old).unwrap();
    unsigned["Signatures"] = Value::Array(Vec::new());
    for (text, problem) in [
        (unsigned.to_string(), "release old is not signed: "),
        (old.replace("\\\"old\\\"", "\\\"new\\\""), "release new was altered"),
        (foreign, "release foreign is not signed with a trusted key"),
        (elsewhere, "release elsewhere is signed only for other sites"),
    ] {
        assign_raw_release(&hub, &text);
        hub.wait_for_problem("shop", problem);
    }
    assert_eq!(node.count_output_lines_with("restarting the agent"), 0);

    let trust = |publisher: &Publisher| format!("-trust={}", publisher.public_key());
    let both = hub.publisher.release().add_config_fragment(&fragment("both")).argument(&trust(&hub.publisher));
    hub.publish("both", both.argument(&trust(&successor)));
    assert_eq!(hub.apply("both", &QUICK_ROLLOUT_FLAGS).0, Some(0));
    node.wait_for_confirmation("both");
    hub.apply("old", &["-detach"]);
    hub.wait_for_problem("shop", "release old is not newer than the confirmed one");

    hub.publish("rotated", successor.release().add_config_fragment(&fragment("rotated")).argument(&trust(&successor)));
    assert_eq!(hub.apply("rotated", &QUICK_ROLLOUT_FLAGS).0, Some(0));
    node.wait_for_confirmation("rotated");
    hub.publish("stolen", hub.publisher.release().add_config_fragment(&fragment("stolen")));
    hub.apply("stolen", &["-detach"]);
    hub.wait_for_problem("shop", "release stolen is not signed with a trusted key");

    // Withdraw the confirmed release by applying an assignment without a release. This must not downgrade the node.
    hub.apply_text("assignment \"all\" { keys \"a/\" { values = { b = \"c\" } } }", &["-detach"]);
    hub.wait_for_problem("shop", "release rotated is confirmed and cannot be withdrawn");
    node.wait_for_release("rotated");
    assert_eq!(node.count_output_lines_with("restarting the agent"), 2);
}

#[test]
fn a_node_without_a_release_key_installs_nothing() {
    let hub = Hub::start();
    let node = hub.start_site("shop", 1, 0, false).remove(0);
    hub.wait_until_healthy(1);
    hub.publish("next", hub.publisher.release().script(&lictor_wrapper_script()));
    let (code, output) = hub.apply("next", &QUICK_ROLLOUT_FLAGS);
    assert!(code == Some(2) && output.contains("set fleet.release_keys"), "{output}");
    assert!(!node.releases_dir().join("record.json").exists());
}

#[test]
fn a_config_only_release_can_be_undone_and_applied_again() {
    let (hub, node) = start_hub_and_site();
    hub.publish("permit", hub.publisher.release().add_config_fragment(r#"fleet { commands { probe = "true" } }"#));
    hub.apply("permit", &["-stages=1", "-wait=1h", "-timeout=20s", "-detach"]);
    node.wait_for_release("permit");
    hub.wait_until_healthy(1);
    assert!(hub.agent.run_cli(&["rollout", "undo"]).0);
    node.wait_for_release("");
    hub.wait_until_healthy(1);

    assert_eq!(hub.apply("permit", &QUICK_ROLLOUT_FLAGS).0, Some(0));
    let check = r#"assignment "all" { release = "permit" check { name = "probe" args = ["probe"] interval = "1s" } }"#;
    let (code, output) = hub.apply_text(check, &QUICK_ROLLOUT_FLAGS);
    assert_eq!(code, Some(0), "{output}");
    assert_eq!(node.try_get("/v1/agent/checks").unwrap()["probe"]["Status"], "passing");
}

#[test]
fn the_supervisor_forwards_signals() {
    let (hub, node) = start_hub_and_site();
    hub.publish("next", hub.publisher.release().script(&lictor_wrapper_script()));
    assert_eq!(hub.apply("next", &QUICK_ROLLOUT_FLAGS).0, Some(0));
    node.wait_for_confirmation("next");

    let mut node = node.restart();
    node.wait_for_release("next");
    node.agent.signal(Signal::USR1);
    node.agent.signal(Signal::HUP);
    node.agent.wait_for_line("Configuration reload complete");

    node.agent.signal(Signal::TERM);
    let (code, output) = node.agent.wait();
    assert!(code == 1 && output.contains("shutdown complete"), "{output}");
}

#[test]
fn a_node_postpones_its_restart_if_the_maintenance_window_closes_during_an_update() {
    let (hub, mut node) = start_hub_and_site();
    let waiting = hub.root.path().join("waiting");
    let gate = hub.root.path().join("gate");
    let script = format!(
        "#!/bin/sh\ntouch {waiting:?}\nuntil [ -e {gate:?} ]; do sleep 0.1; done\nexec {:?} \"$@\"\n",
        Binary::Lictor.path()
    );
    hub.publish("slow", hub.publisher.release().script(&script));
    let write_window = |start: &str, end: &str| {
        let (succeeded, output) =
            hub.agent.run_cli(&["site", "window", "write", start, end, "-time-zone=UTC", "nights"]);
        assert!(succeeded, "{output}");
    };
    let (_, output) = hub.apply("slow", &["-stages=1", "-wait=1s", "-timeout=40s", "-detach"]);
    assert!(output.contains("-timeout=40s may be too short for a site with 3 servers"), "{output}");
    poll_until(WAIT_TIMEOUT, "the validation", || waiting.exists().then_some(()));
    let hour = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 + 12) % 24;
    write_window(&format!("-start={hour:02}:00"), &format!("-end={hour:02}:30"));
    fs::write(&gate, "").unwrap();

    node.agent.wait_for_line("release: waiting for the maintenance window");
    poll_until(WAIT_TIMEOUT, "the wait at the hub", || {
        hub.agent.run_cli(&["rollout", "status"]).1.contains("1 site waits for its maintenance window").then_some(())
    });
    assert_eq!(node.count_output_lines_with("restarting the agent"), 0);
    assert_eq!(real::http::get(hub.agent.address, "/v1/sites")[0]["Window"]["Waiting"], true);

    write_window("-start=00:00", "-end=24:00");
    node.wait_for_release("slow");
    poll_until(WAIT_TIMEOUT, "the end of the rollout", || {
        hub.agent.run_cli(&["rollout", "status"]).1.contains("is the stable revision").then_some(())
    });
    let (_, output) = hub.agent.run_cli(&["rollout", "undo"]);
    assert!(output.contains("Nodes that have confirmed it keep running it"), "{output}");
}

#[test]
fn a_pending_release_still_waits_for_the_maintenance_window_after_an_emergency_rollout() {
    let (hub, mut node) = start_hub_and_site();
    let hour = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 + 12) % 24;
    let start = format!("-start={hour:02}:00");
    let end = format!("-end={hour:02}:30");
    assert!(hub.agent.run_cli(&["site", "window", "write", &start, &end, "-time-zone=UTC", "nights"]).0);
    hub.publish("next", hub.publisher.release().add_config_fragment(r#"node_meta { release = "next" }"#));
    assert_eq!(hub.apply("next", &["-detach"]).0, Some(0));

    let price = r#"assignment "all" { release = "next" keys "config/" { values = { price = "2" } } }"#;
    let (code, output) = hub.apply_text(price, &["-emergency", "-detach"]);
    assert_eq!(code, Some(0), "{output}");

    node.agent.wait_for_line("release: waiting for the maintenance window");
    poll_until(WAIT_TIMEOUT, "the wait at the hub", || {
        let sites = get(hub.agent.address, "/v1/sites");
        (sites[0]["Report"]["AppliedRevision"] == 2 && sites[0]["Window"]["Waiting"] == true).then_some(())
    });
    assert_eq!(node.try_get("/v1/kv/config/price?raw").unwrap(), 2);
    assert_eq!(node.count_output_lines_with("restarting the agent"), 0);
}

#[test]
fn a_node_ignores_a_release_that_is_older_than_its_installed_version() {
    let (hub, mut node) = start_hub_and_site();
    hub.publish("ancient", hub.publisher.release().script("#!/bin/sh\nexit 1\n").version("0.1.0"));
    let (code, output) = hub.apply("ancient", &QUICK_ROLLOUT_FLAGS);
    assert_eq!(code, Some(0), "{output}");
    assert_eq!(node.count_output_lines_with("release: "), 0);
}
