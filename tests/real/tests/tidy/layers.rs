//! The crates and modules under `agent/` follow the layers in ARCHITECTURE.md.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use super::{PURE_CRATES, repository_root};

/// Returns the dependencies of a crate, including its transitive dependencies through other crates under `agent/`.
fn dependencies(name: &str) -> BTreeSet<String> {
    let manifest =
        fs::read_to_string(repository_root().join(format!("agent/{name}/Cargo.toml"))).expect("the crate exists");
    let section = manifest.lines().skip_while(|line| *line != "[dependencies]").skip(1);
    let names = section.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split(['.', ' ']).next());
    let mut all = BTreeSet::new();
    for dependency in names {
        if all.insert(dependency.to_owned()) {
            all.extend(dependency.strip_prefix("agent-").map(dependencies).unwrap_or_default());
        }
    }
    all
}

fn assert_independent(crates: &[&str], banned: &[&str]) {
    let of_daemon = dependencies("daemon");
    for name in crates {
        let found = dependencies(name);
        for banned in banned {
            assert!(of_daemon.contains(*banned), "{banned} is not a dependency of any crate");
            assert!(!found.contains(*banned), "agent/{name} must not depend on {banned}");
        }
    }
}

#[test]
fn the_pure_crates_have_no_runtime_or_storage_dependency() {
    assert_independent(&PURE_CRATES, &["tokio", "hyper", "redb", "openraft", "wasmtime"]);
}

#[test]
fn api_clients_build_without_raft_and_wasmtime() {
    assert_independent(&["api", "cli", "template", "proxy"], &["openraft", "wasmtime"]);
}

#[test]
fn the_cluster_and_dns_crates_build_without_wasmtime() {
    assert_independent(&["cluster", "dns"], &["wasmtime"]);
}

#[test]
fn an_edit_to_a_fleet_rule_rebuilds_neither_the_lower_crates_nor_the_real_tests() {
    assert_independent(&["api", "raft", "tls", "wasm", "proxy", "cluster", "local"], &["agent-fleet-rules"]);
    assert!(!include_str!("../../Cargo.toml").replace("agent-fleet-records", "").contains("agent-fleet"));
}

#[test]
fn the_base_agent_names_the_fleet_only_where_it_carries_its_messages() {
    assert_independent(&["raft", "http", "runtime", "tls", "wasm", "uplink"], &["agent-fleet-records"]);
    let search = ["-rl", "^use agent_fleet", "cluster", "local", "dns", "proxy", "template"];
    let found = Command::new("grep").args(search).current_dir(repository_root().join("agent")).output().unwrap();
    let expected = [
        "cluster/src/ca/site_client/device.rs",
        "cluster/src/ca/site_client/exchange.rs",
        "cluster/src/rpc/server.rs",
        "cluster/src/rpc/tunnel.rs",
        "cluster/src/wan/exchange.rs",
    ];
    assert_eq!(String::from_utf8_lossy(&found.stdout).lines().collect::<BTreeSet<_>>(), expected.into());
}

#[test]
fn a_crate_depends_only_on_those_that_the_architecture_lists_before_it() {
    let architecture = fs::read_to_string(repository_root().join("ARCHITECTURE.md")).unwrap();
    let table = architecture.lines().skip_while(|line| !line.starts_with("| Crate |")).skip(2);
    let order: Vec<&str> = table.map_while(|row| row.strip_prefix("| `")?.split('`').next()).collect();
    let crates = fs::read_dir(repository_root().join("agent")).unwrap().flatten();
    assert_eq!(order.len(), crates.filter(|entry| entry.path().join("Cargo.toml").exists()).count());
    for (row, name) in order.iter().enumerate() {
        for dependency in dependencies(name).iter().filter_map(|dependency| dependency.strip_prefix("agent-")) {
            assert!(order[..row].contains(&dependency), "{name} depends on {dependency}");
        }
    }
}
