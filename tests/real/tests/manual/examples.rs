//! Runs the shell blocks of each page as one script, and compares their output with the page. Needs root.
//!
//! Each page has its own network and PID namespace, so the default ports are free and no process outlives the test.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::{env, fs};

use real::agent::Binary;
use real::plugins::precompiled_component_path;
use real::readme::{blocks, contains_lines};
use real::tools::target_dir;

use super::{read_page, repository_root, user_guide_pages};

/// Shell functions that set up what the examples on each documentation page need.
const FIXTURES: &str = include_str!("fixtures.sh");

/// The line that is printed before each shell code block runs, so that the script's output can be split by block.
const SEPARATOR: &str = "=== next block ===";

/// The time limit for a page's script. It stops a page whose `until` loop never finishes.
const PAGE_SCRIPT_TIMEOUT: &str = "180s";

/// The variables with which an example finds the Rust toolchain and the downloaded crates.
const RUST_LOCATION_VARIABLES: [&str; 3] = ["CARGO_HOME", "RUSTUP_HOME", "RUSTUP_TOOLCHAIN"];

macro_rules! pages {
    ($($test:ident: $page:literal, $fixture:literal;)*) => {
        const TESTED_PAGES: &[&str] = &[$($page),*];
        $(#[test]
        fn $test() {
            check_page_examples($page, $fixture);
        })*
    };
}

pages! {
    readme: "README.md", "bundled_plugins; prebuilt_checkout";
    guide_backup: "docs/guide/backup.md", "running_agent -dev";
    guide_beside_consul: "docs/guide/beside-consul.md", "bundled_plugins; consul_cluster";
    guide_change_fleet: "docs/guide/change-fleet.md", "";
    guide_checks: "docs/guide/checks.md", "bundled_plugins";
    guide_first_service: "docs/guide/first-service.md", "";
    guide_mesh: "docs/guide/mesh.md", "";
    guide_migrate: "docs/guide/migrate.md", "running_consul; running_agent -dev";
    guide_monitor: "docs/guide/monitor.md", "bundled_plugins";
    guide_repair_site: "docs/guide/repair-site.md", "";
    guide_services: "docs/guide/services.md", "";
    guide_templates: "docs/guide/templates.md", "running_agent -dev";
    guide_upgrade: "docs/guide/upgrade.md", "running_agent -dev";
    access: "docs/security/access.md", "agent_with_acls; signed_jwt";
    caching: "docs/services/caching.md", "running_agent -dev";
    certificates: "docs/security/certificates.md", "";
    clusters: "docs/cluster/clusters.md", "";
    gateways: "docs/mesh/gateways.md", "";
    installation: "docs/hosts/installation.md", "";
    peering: "docs/cluster/peering.md", "";
    plugin_releases: "docs/plugins/plugin-releases.md", "";
    plugin_tests: "docs/plugins/plugin-tests.md", "";
    plugins: "docs/plugins/plugins.md", "";
    scripts: "docs/plugins/scripts.md", "bundled_plugins; ups_script";
    services: "docs/services/services.md", "running_agent -dev";
    fleet: "docs/fleet/fleet.md", "";
    measured_values: "docs/fleet/measured-values.md", "";
    federation: "docs/cluster/federation.md", "";
    storage: "docs/cluster/storage.md", "stopped_server";
    streams: "docs/services/streams.md", "running_agent -dev";
    troubleshooting: "docs/monitoring/troubleshooting.md", "running_agent -dev";
}

/// The pages whose blocks that start with `# On MACHINE` run in the modules `init` and `installed`.
const PAGES_WITH_MACHINES: [&str; 11] = [
    "docs/cluster/federation.md",
    "docs/guide/change-fleet.md",
    "docs/guide/checks-everywhere.md",
    "docs/guide/checks.md",
    "docs/guide/cluster.md",
    "docs/guide/federation.md",
    "docs/guide/fleet.md",
    "docs/guide/install.md",
    "docs/guide/repair-site.md",
    "docs/guide/small-devices.md",
    "docs/guide/templates.md",
];

#[test]
fn every_page_with_an_example_is_tested() {
    // Skip the page whose example the module `secure_example` runs.
    for page in user_guide_pages().iter().filter(|page| *page != "docs/security/security.md") {
        assert_eq!(
            TESTED_PAGES.contains(&page.as_str()),
            !extract_examples(page).is_empty(),
            "update `pages!` for {page}"
        );
        assert_eq!(
            PAGES_WITH_MACHINES.contains(&page.as_str()),
            blocks(&read_page(page)).iter().any(|block| block.text.starts_with("# On ")),
            "run {page} in the module `init`, and update `PAGES_WITH_MACHINES`"
        );
    }
}

/// A shell block, and the output that the page shows for it.
struct Example {
    commands: String,
    expected: String,
}

/// Skips the blocks that name their machine, because the module `init` runs those.
fn extract_examples(page: &str) -> Vec<Example> {
    let mut blocks = blocks(&read_page(page)).into_iter().peekable();
    let mut examples = Vec::new();
    while let Some(block) = blocks.find(|block| block.language == "sh" && !block.text.starts_with("# On ")) {
        let expected = blocks.next_if(|next| next.language == "text").map(|next| next.text).unwrap_or_default();
        examples.push(Example { commands: block.text, expected });
    }
    examples
}

fn check_page_examples(page: &str, fixture: &str) {
    if fixture.contains("prebuilt_checkout") {
        precompiled_component_path("script");
    }
    let examples = extract_examples(page);
    let steps: Vec<_> = examples.iter().map(|example| format!("echo '{SEPARATOR}'\n{}", example.commands)).collect();
    let output = run(&format!("{FIXTURES}\n{fixture}\n{}", steps.concat()));
    let outputs: Vec<_> = output.split(SEPARATOR).skip(1).collect();
    assert_eq!(outputs.len(), examples.len(), "{page} ended early:\n{output}");
    for (Example { commands, expected }, output) in examples.iter().zip(outputs) {
        assert!(contains_lines(output, expected), "{page}:\n{commands}\nprinted:{output}\nexpected:\n{expected}");
    }
}

/// Runs a script in a directory that looks like a built checkout, and returns its output.
fn run(script: &str) -> String {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let binaries = directory.path().join("target/trial");
    fs::create_dir_all(&binaries).expect("the directory is writable");
    symlink(Binary::Lictor.path(), binaries.join("lictor")).expect("a link");
    for name in ["plugins", "precompiled"] {
        symlink(target_dir().join(name), directory.path().join("target").join(name)).expect("a link");
    }
    let done = Command::new("unshare")
        .args([
            "--net",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "timeout",
            PAGE_SCRIPT_TIMEOUT,
            "bash",
            "-ec",
            script,
        ])
        .current_dir(&directory)
        .env_clear()
        .envs(env::vars_os().filter(|(name, _)| RUST_LOCATION_VARIABLES.iter().any(|kept| name == kept)))
        .env("PATH", format!("{}:{}:/usr/sbin:/sbin", binaries.display(), env::var("PATH").expect("PATH is set")))
        .env("TMPDIR", directory.path())
        .env("MANUAL", repository_root().join("docs"))
        .env("REAL_CONSUL", Binary::Consul.path())
        .output()
        .expect("unshare is installed");
    let output = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    if !done.status.success() {
        let logs = Command::new("sh").args(["-c", "tail -n 30 ./*.log ./*/*.log"]).current_dir(&directory).output();
        panic!("{}:\n{output}\n{}", done.status, String::from_utf8_lossy(&logs.expect("sh runs").stdout));
    }
    output
}

#[test]
fn expected_output_matches_only_whole_lines_in_order() {
    assert!(contains_lines("a  1 x\nb\nc\n", "a ... x\nc\n"));
    assert!(!contains_lines("a\nb\n", "b\na\n"));
    assert!(!contains_lines("not passing\n", "passing\n"));
}

#[test]
#[should_panic(expected = "failed: lictor members")]
fn a_documentation_example_fails_if_any_of_its_commands_fails() {
    run(&format!("{FIXTURES}\nlictor members\ntrue"));
}
