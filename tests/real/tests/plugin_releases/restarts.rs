//! A plugin's last good version and its last rejected version are remembered across a restart.

use std::fs;

use real::plugins::built_component_path;
use rustix::process::Signal;

use super::*;

/// A plugin block for the file `local.wasm`, with further settings.
fn local_plugin_block(site: &Site, settings: &str) -> String {
    format!("plugin \"trivial\" {{ path = {:?} {settings} }}", site.path("local.wasm"))
}

fn install(site: &Site, file: impl AsRef<Path>) {
    fs::copy(file, site.path("draft")).expect("the directory is writable");
    fs::rename(site.path("draft"), site.path("local.wasm")).expect("the directory is writable");
}

/// Starts a server that runs `good` from a path and has rejected `broken`. Returns the server, `good` and `broken`.
fn start_with_rejected_version(site: &Site) -> (Agent, String, String) {
    let good = site.write_working_version(1);
    let broken = site.write_broken_version();
    install(site, &good);
    let mut server = site.start_server(&[&local_plugin_block(site, ""), SERVICE_WITH_PLUGIN_CHECK]);
    wait_until_running(&server, &good);
    install(site, &broken);
    wait_until_rejected(&mut server, &broken, &good);
    (server, good, broken)
}

#[test]
fn a_rejected_plugin_version_is_not_tested_again_until_the_operator_retries_it() {
    let site = Site::new();
    let (server, good, broken) = start_with_rejected_version(&site);
    server.kill();
    let modified = || fs::metadata(site.path("server/plugins/state/trivial.json")).unwrap().modified().unwrap();
    let before = modified();

    let mut server = site.start_server(&[&local_plugin_block(&site, ""), SERVICE_WITH_PLUGIN_CHECK]);

    assert_eq!(wait_until_rejected(&mut server, &broken, &good)["Refusals"], 0);
    assert_eq!(modified(), before, "a restart does not write the state again");
    site.run(&["plugin", "retry", "trivial"]);
    server.wait_for_line("refused a new version of a plugin");
    wait_until_rejected(&mut server, &broken, &good);
    site.run(&["plugin", "retry", "trivial", "-force"]);
    wait_for_plugin_status(&server, "/Serving/Digest", &sha256_of_file(&broken));
    assert!(site.try_run(&["plugin", "retry", "trivial"]).unwrap_err().contains("has no rejected version"));
}

#[test]
fn an_untested_plugin_version_gets_its_trial_runs_after_a_restart() {
    let site = Site::new();
    let good = site.write_working_version(1);
    let broken = site.write_broken_version();
    let block = local_plugin_block(&site, "");
    install(&site, &good);
    let server = site.start_server(&[&block, SERVICE_WITH_PLUGIN_CHECK]);
    wait_until_running(&server, &good);
    // Killing the agent here leaves the same state on disk as a crash during the trial runs of a new version, because
    // the agent saves nothing during trial runs.
    server.kill();
    install(&site, &broken);

    let mut server = site.start_server(&[&block, SERVICE_WITH_PLUGIN_CHECK]);

    assert_eq!(wait_until_rejected(&mut server, &broken, &good)["Refusals"], 1);
}

#[test]
fn a_rejected_version_is_tested_again_after_its_plugin_block_changes() {
    let site = Site::new();
    let (server, good, broken) = start_with_rejected_version(&site);
    server.kill();

    let mut server = site.start_server(&[&local_plugin_block(&site, "trials = 2"), SERVICE_WITH_PLUGIN_CHECK]);
    assert_eq!(wait_until_rejected(&mut server, &broken, &good)["Refusals"], 1);
    server.kill();

    let server =
        site.start_server(&[&format!("plugin \"trivial\" {{ path = {broken:?} }}"), SERVICE_WITH_PLUGIN_CHECK]);
    assert_eq!(wait_for_plugin_status(&server, "/Serving/Digest", &sha256_of_file(&broken))["Swapped"], 0);

    site.write_config("server", &[]);
    server.signal(Signal::HUP);
    let saved =
        || [files_in(&site.path("server/plugins/state")), files_in(&site.path("server/plugins/active"))].concat();
    poll_until(WAIT_TIMEOUT, "deletion of the saved files", || saved().is_empty().then_some(()));
}

#[test]
fn a_rejected_plugin_version_does_not_run_even_if_the_last_good_version_is_damaged() {
    let site = Site::new();
    let (server, good, _) = start_with_rejected_version(&site);
    server.kill();
    fs::write(&files_in(&site.path("server/plugins/active/trivial"))[0], b"damaged").unwrap();

    let server = site.start_server(&[&local_plugin_block(&site, ""), SERVICE_WITH_PLUGIN_CHECK]);

    assert!(
        wait_for_plugin_status(&server, "/Refused/Reason", "run `lictor plugin retry trivial`")["Serving"].is_null()
    );
    install(&site, &good);
    wait_until_running(&server, &good);
}

#[test]
fn a_damaged_copy_of_a_published_version_is_downloaded_again() {
    let site = Site::new();
    let good = site.write_working_version(1);
    let broken = site.write_broken_version();
    let mut server = site.start_server(&[PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK]);
    site.run(&["plugin", "push", &good]);
    wait_until_running(&server, &good);
    site.run(&["plugin", "push", &broken]);
    wait_until_rejected(&mut server, &broken, &good);
    server.kill();
    let saved = files_in(&site.path("server/plugins/active/trivial")).remove(0);
    fs::write(&saved, b"damaged").unwrap();
    fs::remove_dir_all(site.path("server/plugins/files")).unwrap();

    let mut server = site.start_server(&[PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK]);

    wait_until_rejected(&mut server, &broken, &good);
    assert_eq!(fs::read(saved).unwrap(), fs::read(good).unwrap());
}

#[test]
fn a_restarted_agent_does_not_run_a_plugin_that_was_removed_during_its_downtime() {
    let site = Site::new();
    let config = [site.trust.as_str(), PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK];
    let _server = site.start_server(&[]);
    let edge = site.start_edge_client(&config);
    let good = site.write_working_version(1);
    site.push(&good);
    wait_until_running(&edge, &good);
    edge.kill();
    site.run(&["plugin", "remove", "trivial"]);

    let edge = site.start_edge_client(&config);

    assert!(wait_for_plugin_status(&edge, "/SourceError", "no plugin is published")["Serving"].is_null());
}

#[test]
fn a_new_plugin_version_is_rejected_if_it_no_longer_implements_the_health_check() {
    let site = Site::new();
    let good = site.write_working_version(1);
    install(&site, &good);
    let server = site.start_server(&[&local_plugin_block(&site, "trials = 0")]);
    wait_for_plugin_status(&server, "/Serving/Digest", &sha256_of_file(&good));

    install(&site, built_component_path("nginx-upstreams"));

    let status = wait_for_plugin_status(
        &server,
        "/Refused/Reason",
        "the active version is a health check, but the new version is not",
    );
    assert_eq!(status["Serving"]["Digest"], sha256_of_file(&good));
}

/// Writes a copy of `component` whose schema requires a field that no config has.
fn write_plugin_with_broken_schema(site: &Site, component: &[u8], field: &str) -> String {
    let required = format!("\"required\": [\"{field}\"");
    let start = component.windows(required.len()).position(|window| window == required.as_bytes());
    let mut changed = component.to_vec();
    changed[start.expect("the schema") + required.len() - 2] = b'X';
    write_file(site.directory.path(), "broken.wasm", &changed)
}

#[test]
fn a_broken_discoverer_is_rejected() {
    let site = Site::new();
    let good = write_file(site.directory.path(), "good.wasm", &guest_component("inventory"));
    install(&site, &good);
    let file = write_file(site.directory.path(), "devices.json", br#"[["a", "printer", "10.0.0.9", 631]]"#);
    let plugin = local_plugin_block(&site, &format!("allow {{ directories = [{:?}] }}", site.directory.path()));
    let block = format!(r#"discover "lan" {{ plugin = "trivial" config = {{ file = {file:?} }} }}"#);
    let server = site.start_server(&[&plugin, &block]);
    wait_for_plugin_status(&server, "/Serving/Digest", &sha256_of_file(&good));

    install(&site, write_plugin_with_broken_schema(&site, &guest_component("inventory"), "file"));

    let status = wait_for_plugin_status(&server, "/Refused/Reason", "a trial run of the discover block \"lan\" failed");
    assert_eq!(status["Serving"]["Digest"], sha256_of_file(&good));
}

#[test]
fn a_broken_notifier_version_is_rejected_without_sending_a_notification() {
    let site = Site::new();
    let receiver = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = receiver.local_addr().expect("its address");
    let mqtt = fs::read(built_component_path("mqtt")).expect("the plugin is built");
    install(&site, built_component_path("mqtt"));
    let plugin = local_plugin_block(&site, &format!(r#"allow {{ network = ["{address}"] }} limits {{ cpu = "2s" }}"#));
    let block = format!(r#"notify "ops" {{ plugin = "trivial" config = {{ address = "{address}" topic = "a" }} }}"#);
    let server = site.start_server(&[&plugin, &block]);
    wait_for_plugin_status(&server, "/Serving/Digest", "sha256:");

    let good = write_file(site.directory.path(), "good.wasm", &with_different_digest(&mqtt, 1));
    install(&site, &good);
    wait_for_plugin_status(&server, "/Serving/Digest", &sha256_of_file(&good));
    install(&site, write_plugin_with_broken_schema(&site, &mqtt, "address"));

    let status = wait_for_plugin_status(&server, "/Refused/Reason", "a trial run of the notify block \"ops\" failed");
    assert_eq!(status["Serving"]["Digest"], sha256_of_file(&good));
    receiver.set_nonblocking(true).expect("a valid socket");
    assert!(receiver.accept().is_err(), "a trial run connected to the receiver");
}

#[test]
fn the_validate_command_warns_when_a_check_uses_an_undeclared_plugin() {
    let site = Site::new();
    let warning = "uses the plugin \"trivial\", which has no plugin block";
    assert!(site.run(&["validate", &site.write_config("server", &[SERVICE_WITH_PLUGIN_CHECK])]).contains(warning));
    assert!(
        !site
            .run(&["validate", &site.write_config("server", &[PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK])])
            .contains(warning)
    );
}
