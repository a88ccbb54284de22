//! Plugins that are delivered to a site by a revision or by a `replicate` block.

use real::guests::{guest_component, sha256_of_file, status_of_only_plugin, with_different_digest, write_file};

use super::*;

/// Returns a plugin version that loads, but whose schema rejects the check's config.
fn broken_component() -> Vec<u8> {
    let from = br#""additionalProperties": false"#;
    let to = br#""required":       ["missing"]"#;
    let mut component = guest_component("trivial");
    let start = component.windows(from.len()).position(|window| window == from).expect("the schema");
    component[start..start + to.len()].copy_from_slice(to);
    component
}

/// Generates a signing key, and returns the key file and the setting that trusts the key.
fn generate_signing_key(lab: &Lab, hub: &Agent) -> (String, String) {
    let file = lab.path("release.key").display().to_string();
    let output = hub.run_cli_ok(&["plugin", "keygen", "-out", &file]);
    (file, format!("plugin_trust = [{:?}]\n", output.lines().next().expect("the public key")))
}

const FLEET_ASSIGNMENT: &str = r#"assignment "all" {
  plugin "trivial" { source = "files/trivial.wasm" trials = 1 }
  service { name = "till" check { plugin = "trivial" interval = "1h" } }
}"#;

#[test]
fn a_site_reports_check_results_from_the_active_version_of_a_delivered_plugin() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let site = lab.start("site", unique_address(), &[], &site_config(&[&hub], 1));
    let apply = |component: &[u8]| {
        let file = write_file(&lab.path("fleet/files"), "trivial.wasm", component);
        // Another site may have a version that accepts the config, so `fleet apply` only warns about a broken one.
        lab.apply(&hub, &format!(r#"{FLEET_ASSIGNMENT} site "other" {{ plugin "trivial" {{}} }}"#));
        sha256_of_file(&file)
    };
    let active = || status_of_only_plugin(site.address)["Serving"]["Digest"].take();
    let first = apply(&broken_component());
    assert_eq!(wait_until_converged(&hub, 1)["ChecksCritical"], 1);
    let good = apply(&guest_component("trivial"));
    assert_eq!((wait_until_converged(&hub, 2)["ProblemCount"].take(), active()), (0.into(), good.clone().into()));

    // `rollout undo` activates the first plugin version even though that version is broken and would fail a trial run.
    hub.run_cli_ok(&["rollout", "undo"]);
    assert_eq!((wait_until_converged(&hub, 1)["ChecksCritical"].take(), active()), (1.into(), first.into()));

    apply(&guest_component("trivial"));
    wait_until_converged(&hub, 3);
    apply(&with_different_digest(&broken_component(), 1));
    let problems = wait_until_converged(&hub, 4)["Problems"].to_string();
    assert!(problems.contains("a trial run of check"), "{problems}");
    assert_eq!(active(), good);

    // A local `plugin` block with the same name must not give its grants to the hub's plugin.
    let own = r#"plugin "trivial" { path = "$LAB/missing.wasm" allow { system = true } }"#;
    let config = fs::read_to_string(lab.path("site.hcl")).expect("it was written");
    lab.write("site.hcl", &(config + own));
    site.run_cli_ok(&["reload"]);
    assert_eq!(active(), Value::Null);
    wait_for_json(&hub, "/v1/site/shop", |site| {
        site["Report"]["Problems"].to_string().contains("fleet.usable_plugins")
    });
}

#[test]
fn a_signed_plugin_from_a_revision_or_from_kv_replication_runs_without_a_compiler() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let (key, trust) = generate_signing_key(&lab, &hub);
    let file = write_file(&lab.path("fleet/files"), "trivial.wasm", &guest_component("trivial"));
    let replicate = r#"replicate { datacenter = "hub" source = "lictor/plugins/" }"#;
    let config = format!("{} {trust} {replicate} plugin_compile = false", site_config(&[&hub], 1));
    let server = lab.start("server", unique_address(), &[], &config);
    lab.apply(&hub, FLEET_ASSIGNMENT);
    wait_for_json(&hub, "/v1/site/shop", |site| site["Report"]["Rejected"].to_string().contains("not signed"));

    // The variants exceed 16 MiB together, and the usable one comes last.
    let sign = || hub.run_cli_ok(&["plugin", "sign", &file, "-key", &key, "-release", "-target=portable"]);
    sign();
    crate::plugin_releases::variants::replace_variants(&file, &key, -1, &vec![0; 16 << 20]);
    assert!(sign().contains("Wrote 2 precompiled variants"));
    hub.run_cli_ok(&["plugin", "push", &file, "-name=pushed"]);
    lab.apply(&hub, FLEET_ASSIGNMENT);
    let own = r#"plugin "pushed" {} check { id = "pushed" plugin = "pushed" interval = "1s" }"#;
    let config = format!("datacenter = \"shop\" plugin_compile = false {trust} {own}");
    let client = lab.start("client", unique_address(), &[server.address], &config);
    let is_passing = |checks: &Value| ["pushed", "service:till"].iter().all(|id| checks[id]["Status"] == "passing");
    wait_for_json(&client, "/v1/agent/checks", is_passing);

    hub.run_cli_ok(&["plugin", "remove", "pushed"]);
    let names = |all: &Value| all.as_array().into_iter().flatten().map(|one| one["Name"].clone()).collect::<Vec<_>>();
    wait_for_json(&server, "/v1/plugins", |all| names(all) == ["trivial--hub", "trivial--hub--release"]);
}

#[test]
fn a_compressed_plugin_is_validated_and_runs_at_a_site() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let site = lab.start("site", unique_address(), &[], &site_config(&[&hub], 1));
    lab.write("fleet/fleet.hcl", &FLEET_ASSIGNMENT.replace(".wasm", ".wasm.gz"));
    for (component, expected) in
        [(broken_component(), "/missing: is missing"), (guest_component("trivial"), "Stored revision 1")]
    {
        let file = write_file(&lab.path("fleet/files"), "trivial.wasm", &component);
        assert!(std::process::Command::new("gzip").args(["-f", &file]).status().unwrap().success());
        let (_, output) = hub.run_cli(&["fleet", "apply", &lab.path("fleet").display().to_string()]);
        assert!(output.contains(expected), "{output}");
    }
    wait_for_json(&site, "/v1/agent/checks", |checks| checks["service:till"]["Status"] == "passing");
}
