//! Source tree conventions, such as a module comment in every file and no vague file names.

mod layers;

use std::fs;
use std::path::{Path, PathBuf};

const PURE_CRATES: [&str; 11] = [
    "compat",
    "render",
    "gossip",
    "core",
    "mesh-rules",
    "query-rules",
    "wan-rules",
    "node-rules",
    "monitor-rules",
    "fleet-records",
    "fleet-rules",
];

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("the tree is there")
}

fn collect_files(folder: &Path, ending: &str, found: &mut Vec<PathBuf>) {
    let entries = fs::read_dir(folder).expect("the tree is readable");
    for path in entries.map(|entry| entry.expect("the tree is readable").path()) {
        let name = path.file_name().expect("entries have names").to_string_lossy().into_owned();
        if path.is_dir() && name != "target" && !name.starts_with('.') {
            collect_files(&path, ending, found);
        } else if name.ends_with(ending) {
            found.push(path);
        }
    }
}

fn all_rust_files() -> Vec<PathBuf> {
    let mut found = Vec::new();
    for folder in ["agent", "plugins", "sdk", "tests"] {
        collect_files(&repository_root().join(folder), ".rs", &mut found);
    }
    assert!(found.len() > 50, "only {} files found: looking in the wrong place", found.len());
    found
}

#[test]
fn every_file_has_a_module_comment() {
    let silent: Vec<_> = all_rust_files()
        .into_iter()
        .filter(|path| !fs::read_to_string(path).expect("source is text").trim_start().starts_with("//!"))
        .filter(|path| !path.to_string_lossy().contains("/fuzz/fuzz_targets/"))
        .collect();
    assert!(silent.is_empty(), "these do not open with `//!`: {silent:#?}");
}

#[test]
fn no_file_has_a_vague_name() {
    let vague: Vec<_> = all_rust_files()
        .into_iter()
        .filter(|path| {
            matches!(
                path.file_stem().and_then(|stem| stem.to_str()),
                Some("util" | "utils" | "helper" | "helpers" | "common" | "manager" | "misc")
            )
        })
        .collect();
    assert!(vague.is_empty(), "name these after what they hold: {vague:#?}");
}

#[test]
fn cargo_can_read_every_manifest() {
    let mut manifests = Vec::new();
    collect_files(&repository_root(), "Cargo.toml", &mut manifests);
    // No `Cargo.toml` may contain template placeholders, because Cargo parses all manifests when it installs from a
    // repository.
    let is_template = |path: &PathBuf| fs::read_to_string(path).expect("a manifest is text").contains("{{");
    let templates: Vec<_> = manifests.into_iter().filter(is_template).collect();
    assert!(templates.is_empty(), "name these otherwise, see `plugin new`: {templates:#?}");
}

#[test]
fn the_pure_crates_do_no_io() {
    let mut rules = Vec::new();
    for name in PURE_CRATES {
        collect_files(&repository_root().join("agent").join(name).join("src"), ".rs", &mut rules);
    }
    for path in rules {
        let text = fs::read_to_string(&path).expect("source is text");
        // An injected random number generator is allowed; a self-seeding generator is not.
        let seeded = ["rand::rng()", "SysRng", "ThreadRng"];
        let outside = ["std::fs", "std::net::Tcp", "std::net::Udp", "SystemTime::now", "std::time::Instant"];
        for banned in outside.into_iter().chain(seeded) {
            assert!(!text.contains(banned), "{} uses {banned}", path.display());
        }
    }
}

#[test]
fn every_test_file_is_part_of_the_suite() {
    let declared = include_str!("../main.rs");
    for entry in fs::read_dir(repository_root().join("tests/real/tests")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_string_lossy();
        let is_module = path.is_dir() || path.extension().is_some_and(|extension| extension == "rs");
        let is_root = name == "main" || name == "basic";
        assert!(!is_module || is_root || declared.contains(&format!("mod {name};")), "add {name} to main.rs");
    }
}
