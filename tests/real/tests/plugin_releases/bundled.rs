//! Bundled plugins are found by name, and a published plugin of the same name takes precedence.

use std::env::consts::ARCH;

use super::*;

/// Installs the plugin `trivial` in the same way as a system package would. Returns the precompiled file.
fn install_bundled_plugin(site: &Site) -> String {
    std::fs::create_dir(site.path("bundled")).expect("the directory is writable");
    let component = site.path("bundled/trivial.wasm").display().to_string();
    std::fs::copy(site.write_working_version(1), &component).expect("the directory is writable");
    site.run(&["plugin", "compile", &component, "-target", ARCH]);
    component.replace(".wasm", &format!(".{ARCH}.cwasm"))
}

#[test]
fn a_bundled_plugin_runs_until_a_published_version_passes_its_trial_runs() {
    let site = Site::new();
    let bundled = install_bundled_plugin(&site);
    let broken = site.write_broken_version();
    let published = site.write_working_version(2);
    let config = [PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK];
    let mut server = site.start_server(&config);
    let status = wait_until_running(&server, &bundled);
    assert_eq!((&status["Serving"]["Source"], &status["SourceError"]), (&"bundled".into(), &Value::Null));
    site.wait_for_node_status_line("server", &[" active ", " bundled "]);

    site.run(&["plugin", "push", &broken]);
    wait_until_rejected(&mut server, &broken, &bundled);
    server.kill();
    let mut server = site.start_server(&config);
    wait_until_rejected(&mut server, &broken, &bundled);

    site.run(&["plugin", "push", &published]);
    assert_eq!(wait_until_running(&server, &published)["Serving"]["Source"], "published");
    server.kill();
    let server = site.start_server(&config);
    assert_eq!(wait_until_running(&server, &published)["Swapped"], 0, "the bundled plugin did not start first");

    site.run(&["plugin", "remove", "trivial"]);
    wait_for_plugin_status(&server, "/SourceError", "no plugin is published");
    server.kill();
    wait_until_running(&site.start_server(&config), &bundled);
}

#[test]
fn an_agent_runs_the_bundled_plugin_until_it_can_download_the_published_one() {
    let site = Site::new();
    // The `published` version is broken, and would fail a trial run. It still replaces the bundled plugin. The agent
    // runs the bundled plugin only as a fallback, and does not test new versions against a fallback.
    let bundled = install_bundled_plugin(&site);
    let published = site.write_broken_version();
    let server = site.start_server(&[]);
    site.push(&published);
    server.kill();

    let edge = site.start_edge_client(&[&site.trust, PUBLISHED_PLUGIN_BLOCK, SERVICE_WITH_PLUGIN_CHECK]);
    wait_until_running(&edge, &bundled);
    wait_for_plugin_status(&edge, "/SourceError", "set `bundled = true`");

    let _server = site.start_server(&[]);
    wait_for_plugin_status(&edge, "/Serving/Digest", &sha256_of_file(&published));
}

#[test]
fn setting_bundled_to_true_selects_the_bundled_plugin_over_a_published_one() {
    let site = Site::new();
    let (bundled, block) = (install_bundled_plugin(&site), r#"plugin "trivial" { bundled = true }"#);
    let server = site.start_server(&[PUBLISHED_PLUGIN_BLOCK]);
    site.run(&["plugin", "push", &site.write_working_version(2)]);
    wait_for_plugin_status(&server, "/Serving/Source", "published");
    server.kill();

    assert_eq!(
        wait_until_running(&site.start_server(&[block, SERVICE_WITH_PLUGIN_CHECK]), &bundled)["Origin"],
        "bundled"
    );

    // Damage the precompiled code in a way that wasmtime does not detect. An agent with a compiler falls back to the
    // component.
    let mut code = std::fs::read(&bundled).unwrap();
    code[20_000..24_000].fill(0);
    std::fs::write(&bundled, code).unwrap();
    wait_until_running(&site.start_server(&[block, SERVICE_WITH_PLUGIN_CHECK]), &site.write_working_version(1));
    let warnings =
        site.run(&["validate", &site.write_config("edge", &[block, r#"plugin "absent" { bundled = true }"#])]);
    assert!(warnings.contains("could not use the bundled plugin"), "{warnings}");
    assert!(warnings.contains("there is no bundled plugin \"absent\""), "{warnings}");
}

#[test]
fn the_plugin_run_command_finds_a_bundled_plugin_by_name() {
    let site = Site::new();
    install_bundled_plugin(&site);
    let directory = format!("-plugin-dir={}", site.path("bundled").display());
    assert!(site.run(&["plugin", "run", "trivial", &directory, "-cpu=5s"]).starts_with("passing\nok\n"));
    let error = site.try_run(&["plugin", "run", "absent", &directory]).unwrap_err();
    assert!(error.starts_with("absent is neither a file nor a bundled plugin"), "{error}");
}

#[test]
fn a_source_build_finds_the_plugins_in_the_home_directory() {
    let home = tempfile::tempdir().unwrap();
    let plugin = real::plugins::precompiled_component_path("script");
    let directory = home.path().join(".local/share/lictor/plugins");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::copy(&plugin, directory.join(plugin.file_name().unwrap())).unwrap();
    let mut command =
        real::plugins::lictor_command(&["plugin", "run", "script", "-cpu=5s", r#"-config={"source": "passing()"}"#]);

    let output = command.env("HOME", home.path()).env_remove("XDG_DATA_HOME").output().unwrap();

    assert!(output.status.success(), "{output:?}");
}
