//! A single plugin push reaches both a server that has the plugin compiler and an edge client agent that does not.
//! `tests/edge` also runs these tests with the edge build.

use std::env::consts::ARCH;
use std::io::Read;

use agent_node_rules::plugin::release::EngineVersion;

use super::*;

#[test]
fn a_server_and_an_edge_agent_run_a_pushed_plugin_but_reject_a_broken_version() {
    let site = Site::new();
    let config = [site.trust.as_str(), PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK];
    let mut server = site.start_server(&config);
    let mut edge = site.start_edge_client(&config);
    let good = site.write_working_version(1);
    let broken = site.write_broken_version();

    site.run(&["plugin", "push", &good, "-key", &site.key]);

    assert_eq!(wait_until_running(&server, &good)["Serving"]["Code"], "component");
    wait_for_plugin_status(&edge, "/Serving/Code", &format!("{ARCH}/"));
    wait_until_running(&edge, &good);
    for agent in ["server", "edge"] {
        assert_eq!(files_in(&site.path(agent).join("plugins/files")).len(), 1, "{agent} downloads one file");
    }
    let shown = site.run(&["plugin", "show", "trivial"]);
    assert!(["x86_64/", "aarch64/", "portable/"].iter().all(|variant| shown.contains(variant)), "{shown}");
    assert_eq!(
        site.run(&["kv", "get", "lictor/plugins/trivial"]).trim(),
        sha256_of_file(&good),
        "as agents of 0.6 expect"
    );

    site.push(&broken);
    wait_until_rejected(&mut server, &broken, &good);
    wait_until_rejected(&mut edge, &broken, &good);

    edge.kill();
    server.kill();
    let mut edge = site.start_edge_client(&config);
    wait_until_rejected(&mut edge, &broken, &good);
    let mut server = site.start_server(&config);
    for (name, agent) in [("server", &mut server), ("edge", &mut edge)] {
        site.wait_for_node_status_line(name, &[" rejected ", &sha256_of_file(&good)[7..19], "a trial run of check"]);
        assert_eq!(wait_until_rejected(agent, &broken, &good)["Refusals"], 0, "{name} did not test the version again");
        assert!(
            !agent.output_lines().iter().any(|line| line.contains("Check is now critical")),
            "{:?}",
            agent.output_lines()
        );
    }
}

#[test]
fn the_hub_shows_the_next_cause_of_a_missing_plugin_with_its_remedy() {
    let site = Site::new();
    let hub = Agent::start_datacenter(site.directory.path(), "hub", &[]);
    let invitation = hub.run_cli_ok(&["invite", "-site"]);
    let _server = site.start_server(&[&format!("retry_join_wan = [{:?}]", invitation.lines().next().unwrap())]);
    let edge = site.start_edge_client(&[&site.trust, PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK]);
    let wait_for_problem = |text: &str| {
        poll_until(WAIT_TIMEOUT, &format!("problem with {text:?}"), || {
            let sites = get(hub.address, "/v1/sites");
            let problem = sites[0]["Report"]["Problems"].as_array()?.iter().find(|it| it["Kind"] == "plugin")?;
            problem["Detail"].as_str()?.contains(text).then_some(())
        })
    };
    let good = site.write_working_version(1);
    let (foreign_key, _) = site.keygen("foreign.key");

    site.run(&["plugin", "push", &good]);
    wait_for_problem("run `lictor plugin push -variants-only -key KEY FILE` with the full binary");
    site.run(&["plugin", "push", &good, "-variants-only", "-target=portable", "-key", &foreign_key]);
    wait_for_plugin_status(&edge, "/SourceError", "plugin_trust");
    wait_for_problem("must be signed by a key in plugin_trust");
}

#[test]
fn an_edge_agent_runs_a_plugin_only_once_it_is_precompiled_and_signed_by_a_trusted_key() {
    let site = Site::new();
    let _server = site.start_server(&[]);
    let edge = site.start_edge_client(&[&site.trust, PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK]);
    let good = site.write_working_version(1);
    let (foreign_key, _) = site.keygen("foreign.key");

    assert!(site.run(&["plugin", "push", &good]).contains("If the cluster has edge agents, push again with -key"));
    wait_for_plugin_status(&edge, "/SourceError", &format!("has no precompiled variant for {ARCH}: run `lictor"));
    site.run(&["plugin", "push", &good, "-variants-only", "-target=portable", "-key", &foreign_key]);
    wait_for_plugin_status(&edge, "/SourceError", "must be signed by a key in plugin_trust: add the signing key");
    assert!(files_in(&site.path("edge/plugins/files")).is_empty());

    site.run(&["plugin", "push", &good, "-variants-only", "-target=portable", "-key", &site.key]);
    wait_until_running(&edge, &good);
    wait_for_plugin_status(&edge, "/Serving/Code", "portable/");
    let unknown = site.try_run(&[
        "plugin",
        "push",
        &site.write_working_version(2),
        "-variants-only",
        "-target",
        ARCH,
        "-key",
        &site.key,
    ]);
    assert!(unknown.unwrap_err().contains("the servers store no version with the digest"));
}

#[test]
fn a_cached_precompiled_plugin_does_not_run_once_its_signing_key_is_untrusted() {
    let site = Site::new();
    let server = site.start_server(&[]);
    let edge = site.start_edge_client(&[&site.trust, PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK]);
    let good = site.write_working_version(1);
    let (new_key, new_trust) = site.keygen("new.key");
    site.push(&good);
    wait_until_running(&edge, &good);
    edge.kill();
    server.kill();

    for trust in ["", &new_trust] {
        let warnings = site.run(&["validate", &site.write_config("edge", &[trust, PUBLISHED_PLUGIN_BLOCK])]);
        assert!(warnings.contains("is not trusted"), "{warnings}");
    }
    let mut edge = site.start_edge_client(&[&new_trust, PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK]);
    let is_distrust = |line: &String| line.contains("which is not one of the keys of plugin_trust");
    poll_until(WAIT_TIMEOUT, "warning about the key", || edge.output_lines().iter().any(is_distrust).then_some(()));
    let _server = site.start_server(&[]);
    assert!(
        wait_for_plugin_status(&edge, "/SourceError", "must be signed by a key in plugin_trust")["Serving"].is_null()
    );

    site.run(&["plugin", "push", &good, "-target", ARCH, "-key", &new_key]);
    wait_until_running(&edge, &good);
}

#[test]
fn an_old_plugin_version_keeps_its_precompiled_code_after_a_rollback() {
    let site = Site::new();
    let _server = site.start_server(&[]);
    let versions = [1, 2, 3, 4].map(|number| site.write_working_version(number));
    versions[..3].iter().for_each(|file| site.push(file));
    let roll_back = || site.run(&["kv", "put", "lictor/plugins/trivial", &sha256_of_file(&versions[0])]);
    roll_back();
    site.push(&versions[3]);
    roll_back();

    wait_until_running(
        &site.start_edge_client(&[&site.trust, PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK]),
        &versions[0],
    );
    let shown = site.run(&["plugin", "show", "trivial"]);
    assert_eq!(shown.lines().filter(|line| line.contains("sha256:") && line.contains(ARCH)).count(), 3, "{shown}");
    assert_eq!(site.run(&["plugin", "list"]).lines().count(), 2, "the release is not listed as a plugin");
    site.run(&["plugin", "remove", "trivial"]);
    assert_eq!(get(site.server, "/v1/plugins"), serde_json::json!([]));
}

#[test]
fn a_signed_precompiled_plugin_runs_on_a_server_and_an_edge_agent_after_a_push() {
    let site = Site::new();
    let config = [site.trust.as_str(), PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK];
    let server = site.start_server(&config);
    let edge = site.start_edge_client(&config);
    let file = site.path("trivial.cwasm").display().to_string();
    site.run(&["plugin", "compile", &site.write_working_version(1), "-target=portable", "-out", &file]);
    site.run(&["plugin", "sign", &file, "-key", &site.key]);
    site.run(&["plugin", "push", "-name=trivial", &file]);
    for agent in [&server, &edge] {
        assert_eq!(wait_until_running(agent, &file)["Serving"]["Code"], "precompiled");
    }
}

/// Writes `FILE.release` with fake precompiled code for another major version of wasmtime. An `offset` of 1 selects the
/// version after this binary's, and -1 selects the version before it.
fn write_release_for_other_wasmtime(site: &Site, file: &str, offset: i32) -> EngineVersion {
    let path = format!("{file}.release");
    site.run(&["plugin", "sign", file, "-key", &site.key, "-release", "-target", ARCH]);
    let engine = variants::replace_variants(file, &site.key, offset, b"code for another engine");
    site.run(&["plugin", "sign", &path, "-key", &site.key]);
    engine
}

#[test]
fn a_variant_for_this_engine_replaces_converted_code_at_once_which_stays_saved_for_a_rollback() {
    let site = Site::new();
    let config = [site.trust.as_str(), PUBLISHED_PLUGIN_BLOCK];
    let server = site.start_server(&[]);
    let edge = site.start_edge_client(&config);
    let file = write_file(site.directory.path(), "old.wasm", include_bytes!("../../../cases/data/devices-0.7.wasm"));
    let previous = &include_bytes!("../../../cases/data/devices-0.9.cwasm")[..];
    let mut code = Vec::new();
    flate2::read::DeflateEncoder::new(previous, flate2::Compression::fast()).read_to_end(&mut code).unwrap();
    site.run(&["plugin", "sign", &file, "-key", &site.key, "-release", "-target=portable"]);
    variants::replace_variants_with(&file, &site.key, |ours| EngineVersion { revision: 1, ..ours }, "portable", &code);
    site.run(&["plugin", "sign", &format!("{file}.release"), "-key", &site.key]);
    site.run(&["plugin", "push", &file, "-name=trivial"]);
    wait_for_plugin_status(&edge, "/Serving/Code", "portable/48.1");
    let reports = || {
        let validate = ["validate", &site.write_config("edge", &config)];
        let doctor = ["doctor"];
        [edge.run_cli(&validate).1, edge.run_cli(&doctor).1].map(|output| output.contains("precompiled by"))
    };
    assert_eq!(reports(), [true; 2]);

    site.run(&["plugin", "push", &file, "-name=trivial", "-variants-only", "-target=portable", "-key", &site.key]);

    assert_eq!(wait_for_plugin_status(&edge, "/Serving/Code", "portable/48.2")["Swapped"], 0);
    assert_eq!(reports(), [false; 2]);
    edge.kill();
    server.kill();
    wait_for_plugin_status(&site.start_edge_client(&config), "/Serving/Code", "portable/48.2");
    let saved = files_in(&site.path("edge/plugins/active/trivial"));
    assert!(saved.iter().any(|path| std::fs::read(path).unwrap() == code), "{saved:?}");
}

#[test]
fn a_file_with_outdated_code_is_reported_by_the_name_of_its_block() {
    let site = Site::new();
    let file = write_file(site.directory.path(), "old.cwasm", include_bytes!("../../../cases/data/devices-0.9.cwasm"));
    let block = format!("plugin \"trivial\" {{ path = {file:?} }}");
    let _server = site.start_server(&[]);
    let mut edge = site.start_edge_client(&[&block]);
    wait_for_plugin_status(&edge, "/Serving/Code", "precompiled");

    let is_warning = |line: &String| line.contains("precompiled by lictor 0.10") && line.contains("trivial");
    poll_until(WAIT_TIMEOUT, "warning in the log", || edge.output_lines().iter().any(is_warning).then_some(()));
    let validate = edge.run_cli(&["validate", &site.write_config("edge", &[&block])]).1;
    assert!(validate.contains("plugin \"trivial\": the code was precompiled by"), "{validate}");
    assert!(validate.contains("Configuration is valid!"), "{validate}");
    let doctor = edge.run_cli(&["doctor"]).1;
    assert!(doctor.contains("Plugin trivial is running, but the code was"), "{doctor}");
}

#[test]
fn an_agent_prefetches_plugin_code_for_the_next_wasmtime_version() {
    let site = Site::new();
    let config = [site.trust.as_str(), PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK];
    let _server = site.start_server(&config);
    let mut edge = site.start_edge_client(&config);
    let good = site.write_working_version(1);
    site.push(&good);
    let before = wait_until_running(&edge, &good);

    let next = write_release_for_other_wasmtime(&site, &good, 1);
    let incomplete = site.try_run(&["plugin", "push", &good, "-variants-only"]).unwrap_err();
    assert!(
        incomplete.contains("the local .release file lacks precompiled variants that are already published"),
        "{incomplete}"
    );
    site.run(&["plugin", "sign", &good, "-key", &site.key, "-release", "-target", ARCH]);
    site.run(&["plugin", "push", &good, "-variants-only"]);

    let saved = site.path("edge/plugins/active/trivial");
    let is_next = |path: &PathBuf| std::fs::read(path).is_ok_and(|code| code == b"code for another engine");
    poll_until(WAIT_TIMEOUT, "saved variant", || files_in(&saved).iter().any(is_next).then_some(()));
    assert_eq!(wait_until_running(&edge, &good), before);
    assert_eq!(edge.output_lines().iter().filter(|line| line.contains("activated a plugin version")).count(), 1);
    site.push(&good);
    assert!(
        site.run(&["plugin", "show", "trivial"]).contains(&format!("{ARCH}/{next}")),
        "a push keeps other variants"
    );
}

#[test]
fn the_validate_command_warns_about_an_unloadable_plugin() {
    let site = Site::new();
    let config = [site.trust.as_str(), PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK];
    let _server = site.start_server(&config);
    let edge = site.start_edge_client(&config);
    let good = site.write_working_version(1);
    let validate = |lines: &[&str]| edge.run_cli(&["validate", &site.write_config("edge", lines)]).1;
    write_release_for_other_wasmtime(&site, &good, -1);
    site.run(&["plugin", "push", &good]);
    wait_for_plugin_status(&edge, "/SourceError", "has no precompiled variant");

    let warnings = validate(&config);
    let expected = format!("has no precompiled variant for {ARCH}: run `lictor plugin push -variants-only");
    assert!(warnings.contains(&expected) && warnings.contains(&sha256_of_file(&good)), "{warnings}");
    assert!(warnings.contains("WebAssembly engine"), "{warnings}");
    site.push(&good);
    wait_until_running(&edge, &good);
    assert_eq!(validate(&config), "Configuration is valid!\n");

    let other = if ARCH == "x86_64" { "aarch64" } else { "x86_64" };
    let file = site.path("local.cwasm").display().to_string();
    for (target, expected) in [(other, "the precompiled plugin is incompatible"), (ARCH, "Configuration is valid!")] {
        site.run(&["plugin", "compile", &good, "-target", target, "-out", &file]);
        let output = validate(&[&format!("plugin \"local\" {{ path = {file:?} }}")]);
        assert!(output.contains(expected) && output.contains("plugin \"local\"") == (target == other), "{output}");
    }
    let output = validate(&[&format!("plugin \"local\" {{ path = {good:?} }}")]);
    assert!(output.contains("this agent does not compile plugins"), "{output}");
}
