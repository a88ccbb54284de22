//! Releases under ordinary faults: damaged files, late resources, old devices and closed windows.

use std::os::unix::fs::MetadataExt;

use super::node::{QUICK_ROLLOUT_FLAGS, start_hub_and_site};
use super::*;

fn confirm(hub: &Hub, node: &Node, name: &str, release: ReleaseBuilder<'_>) {
    hub.publish(name, release);
    let (code, output) = hub.apply(name, &QUICK_ROLLOUT_FLAGS);
    assert_eq!(code, Some(0), "{output}");
    node.wait_for_confirmation(name);
}

#[test]
fn a_new_site_takes_the_release_that_its_revision_needs() {
    let hub = Hub::start();
    let fragment = r#"fleet { commands { probe = "true" } } limits { kv_max_value_size = 64 }"#;
    hub.publish("permit", hub.publisher.release().add_config_fragment(fragment));
    let check = r#"assignment "all" { release = "permit" check { name = "probe" args = ["probe"] interval = "1s" } }"#;
    assert_eq!(hub.apply_text(check, &["-detach"]).0, Some(0));
    let nodes = hub.start_site("shop", 1, 1, true);
    hub.wait_until_healthy(1);
    for mut node in nodes {
        poll_until(WAIT_TIMEOUT, "the check", || {
            (node.try_get("/v1/agent/checks")?["probe"]["Status"] == "passing").then_some(())
        });
        assert_eq!(node.count_output_lines_with("restarting the agent"), 1);
    }
}

#[test]
fn a_revision_that_its_release_does_not_help_is_undone_with_that_release() {
    let (hub, node) = start_hub_and_site();
    hub.publish("other", hub.publisher.release().add_config_fragment(r#"fleet { commands { other = "true" } }"#));
    let check = r#"assignment "all" { release = "other" check { name = "probe" args = ["probe"] interval = "1s" } }"#;
    let (code, output) = hub.apply_text(check, &["-stages=1", "-wait=1s", "-timeout=60s"]);
    assert!(code == Some(2) && output.contains("was undone") && output.contains("rejected"), "{output}");
    node.wait_for_release("");
}

#[test]
fn damaged_files_of_a_confirmed_release_never_run_and_are_fetched_again() {
    let (hub, mut node) = start_hub_and_site();
    let release = hub.publisher.release().script(&lictor_wrapper_script());
    confirm(&hub, &node, "next", release.add_config_fragment(r#"node_meta { price = "1" }"#));
    for names in [&["config.hcl"][..], &["config.hcl", "config.hcl.copy"], &["lictor"]] {
        for name in names {
            fs::write(node.release_file(name), r#"node_meta { price = "9" }"#).unwrap();
        }
        node = node.restart();
        node.agent.wait_for_line("agent running!");
        poll_until(WAIT_TIMEOUT, "the repair", || {
            let price = node.try_get("/v1/agent/self")?["Meta"]["price"].take();
            assert_ne!(price, "9");
            let has_binary = fs::read_to_string(node.release_file("lictor")).unwrap() == lictor_wrapper_script();
            (price == "1" && has_binary && node.release_file("config.hcl.copy").exists()).then_some(())
        });
    }
}

#[test]
fn a_confirmed_release_outlasts_failed_starts_a_full_log_and_settings_that_the_supervisor_lacks() {
    let (hub, node) = start_hub_and_site();
    let [failures, newer] = ["failures", "newer.hcl"].map(|name| hub.root.path().join(name));
    // This release fails until it has counted six failures. It understands the newer setting, by removing it.
    let script = format!(
        "[ $(wc -c <{failures:?}) -ge 6 ] || {{ echo >>{failures:?}; exit 1; }}\n: >{newer:?}\nexec {:?} \"$@\"",
        Binary::Lictor.path()
    );
    fs::write(&failures, "123456").unwrap();
    confirm(&hub, &node, "next", hub.publisher.release().script(&fake_agent_script(&script)));
    let Node { name, directory, mut arguments, agent } = node;
    let address = agent.address;
    agent.kill();
    fs::write(&failures, "").unwrap();
    fs::write(&newer, "setting_of_a_later_version = true").unwrap();
    arguments.push(format!("-config-file={}", newer.display()));
    arguments.extend([format!("-node={name}"), format!("-data-dir={}", directory.join(&name).display())]);
    let mut command = std::process::Command::new("sh");
    command.args(["-c", "exec \"$0\" \"$@\" 2>/dev/full"]).arg(Binary::Lictor.path());
    let agent = Agent::spawn(command, address, &Vec::from_iter(arguments.iter().map(String::as_str)));
    Node { name, directory, arguments, agent }.wait_for_release("next");
    assert_eq!(fs::read(failures).unwrap().len(), 6);
}

#[test]
fn the_error_output_of_a_failed_release_reaches_the_hub() {
    let (hub, _node) = start_hub_and_site();
    let cases = [
        ("invalid", "#!/bin/sh\necho cannot validate >&2; exit 3\n".to_owned(), "cannot validate"),
        ("exits", fake_agent_script("echo lacks a library >&2; exit 127"), "and printed: lacks a library"),
    ];
    for (name, script, printed) in cases {
        hub.publish(name, hub.publisher.release().script(&script));
        assert_eq!(hub.apply(name, &QUICK_ROLLOUT_FLAGS).0, Some(2));
        hub.wait_until_healthy(1);
        let logs = hub.agent.run_cli_ok(&["site", "logs", "shop"]);
        assert!(logs.contains(printed), "{logs}");
    }
}

#[test]
fn nodes_download_a_release_ahead_of_the_window_without_stale_or_duplicate_files() {
    let hub = Hub::start();
    let mut nodes = hub.start_site("shop", 1, 1, true);
    hub.wait_until_healthy(1);
    let release = || hub.publisher.release().script(&lictor_wrapper_script());
    confirm(&hub, &nodes[0], "first", release());
    nodes[1].wait_for_confirmation("first");
    let stale = |node: &Node| node.releases_dir().join("files").join("a".repeat(64));
    nodes.iter().for_each(|node| fs::write(stale(node), "stale").unwrap());
    let hour = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 + 12) % 24;
    let start = format!("-start={hour:02}:00");
    let end = format!("-end={hour:02}:30");
    hub.agent.run_cli_ok(&["site", "window", "write", &start, &end, "-time-zone=UTC", "nights"]);
    hub.publish("second", release().add_config_fragment(r#"node_meta { a = "b" }"#));
    assert_eq!(hub.apply("second", &["-detach"]).0, Some(0));
    for node in &mut nodes {
        node.agent.wait_for_line("downloaded release second ahead of the maintenance window");
        assert_eq!(node.count_output_lines_with("restarting the agent with release second"), 0);
        assert_eq!(node.release_file("lictor").metadata().unwrap().nlink(), 2);
        assert!(!stale(node).exists());
    }
    hub.agent.run_cli_ok(&["site", "window", "delete", "nights"]);
    for node in &mut nodes {
        node.wait_for_release("second");
        assert_eq!(node.count_output_lines_with("downloading release second"), 1);
    }
}

#[test]
fn a_node_refuses_a_release_until_it_can_load_the_plugins_in_use() {
    let (hub, mut node) = start_hub_and_site();
    let original = real::plugins::precompiled_component_path("ping");
    let file = hub.root.path().join("own.cwasm");
    fs::copy(&original, &file).unwrap();
    node.arguments.push(format!(r#"-hcl=plugin "own" {{ path = {file:?} }}"#));
    let mut node = node.restart();
    let saved = node.releases_dir().with_file_name("plugins").join("active/own");
    let is_code = |path: &PathBuf| fs::read(path).ok() == fs::read(&original).ok();
    poll_until(WAIT_TIMEOUT, "the plugin", || (node.count_output_lines_with("activated a plugin") > 0).then_some(()));
    let copy =
        poll_until(WAIT_TIMEOUT, "its copy", || fs::read_dir(&saved).ok()?.flatten().map(|it| it.path()).find(is_code));
    // To the new binary, missing code is the same as code for another engine.
    [&copy, &file].iter().for_each(|path| fs::remove_file(path).unwrap());

    hub.publish("next", hub.publisher.release().script(&lictor_wrapper_script()));
    assert_eq!(hub.apply("next", &["-detach"]).0, Some(0));
    hub.wait_for_problem("shop", "cannot load precompiled plugins that are in use: own");
    assert_eq!(node.count_output_lines_with("restarting the agent"), 0);

    fs::copy(&original, &file).unwrap();
    node.wait_for_release("next");
}

#[test]
fn a_plan_warns_about_a_plugin_without_a_variant_for_the_engine_of_its_release() {
    let (hub, _node) = start_hub_and_site();
    let fleet = hub.root.path().join("fleet");
    let key = hub.root.path().join("key").display().to_string();
    let file = real::guests::write_file(&fleet, "own.wasm", &real::guests::guest_component("trivial"));
    hub.publish("next", hub.publisher.release().script(&lictor_wrapper_script()));
    fs::write(fleet.join("a.hcl"), r#"assignment "all" { release = "next" plugin "own" { source = "own.wasm" } }"#)
        .unwrap();
    let warns =
        || hub.agent.run_cli(&["fleet", "plan", fleet.to_str().unwrap()]).1.contains("is not precompiled for engine");
    hub.agent.run_cli_ok(&["plugin", "keygen", "-out", &key]);
    hub.agent.run_cli_ok(&["plugin", "sign", &file, "-key", &key, "-release", "-target=portable"]);
    assert!(!warns());
    crate::plugin_releases::variants::replace_variants(&file, &key, -1, b"old code");
    hub.agent.run_cli_ok(&["plugin", "sign", &format!("{file}.release"), "-key", &key]);
    assert!(warns());
}
