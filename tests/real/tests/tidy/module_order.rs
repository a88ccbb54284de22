//! The modules of `agent-daemon` import only those below them, so that none is understood only together with all others.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::root;

/// The modules, the lowest first: each may import those before it. Tests may import anything.
const ORDER: &[&str] = &[
    // Another crate, agent-http.
    "message",
    // The outside world.
    "env",
    "durable_file",
    "draft_file",
    "dns_exchange",
    "template_state",
    "catalog",
    "api_call",
    "dial",
    "file_watch",
    "process_group",
    "reexec",
    "accept",
    "accounts",
    "telemetry",
    "notify",
    "tls",
    // What users write.
    "goflag",
    "definition",
    "persist",
    "access",
    // This agent's own services, checks and plugins.
    "control",
    "plugin",
    "container_engine",
    "checks",
    "levels",
    "propose",
    "sync",
    "containers",
    // The other agents.
    "load_shedding",
    "gossip",
    "roster",
    "retry_join",
    "leader",
    "servers",
    "rpc",
    "client",
    "wan",
    "dns",
    "replicate",
    // The API, and what asks it.
    "http",
    "memory",
    "enrolment",
    "agent_requests",
    "own_api",
    "lock_keys",
    "plugin_updates",
    "watch",
    "template",
    "backup",
    "sidecar",
    // The whole.
    "config",
    "agent",
    "cli",
];

fn source() -> PathBuf {
    root().join("agent/daemon/src")
}

fn place(module: &str) -> usize {
    let found = ORDER.iter().position(|known| *known == module);
    found.unwrap_or_else(|| panic!("give the module {module} its place in ORDER"))
}

/// Source files without those of tests, with the top module that each belongs to.
fn files(folder: &Path, module: Option<&str>, found: &mut Vec<(String, PathBuf)>) {
    for entry in fs::read_dir(folder).expect("the folder is there") {
        let path = entry.expect("the folder is readable").path();
        let stem = path.file_stem().expect("entries have names").to_string_lossy().into_owned();
        let is_test = stem == "tests" || stem.ends_with("_tests");
        if is_test || module.is_none() && matches!(stem.as_str(), "lib" | "main") {
            continue;
        }
        let module = module.unwrap_or(&stem);
        match path.is_dir() {
            true => files(&path, Some(module), found),
            false => found.push((module.to_owned(), path)),
        }
    }
}

/// The top modules that a text names after `crate::`, tests and comments aside.
fn imported(text: &str) -> BTreeSet<String> {
    let code = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: String =
        code.lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n");
    code.split("crate::").skip(1).flat_map(first_names).collect()
}

/// The first part of a path, or of each path in braces.
fn first_names(path: &str) -> Vec<String> {
    let name =
        |text: &str| text.trim().chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect();
    let Some(list) = path.strip_prefix('{') else { return vec![name(path)] };
    let mut depth = 0;
    let mut names = vec![String::new()];
    for letter in list.chars() {
        match letter {
            '}' if depth == 0 => break,
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => names.push(String::new()),
            _ if depth == 0 => names.last_mut().expect("it has one").push(letter),
            _ => {}
        }
    }
    names.iter().map(|text| name(text)).filter(|text: &String| !text.is_empty()).collect()
}

/// The modules that a file of `module` must not import, and does.
fn against_the_order(module: &str, text: &str) -> Vec<String> {
    let own = place(module);
    let is_module = |name: &String| name.starts_with(|letter: char| letter.is_lowercase());
    imported(text).into_iter().filter(is_module).filter(|name| place(name) > own).collect()
}

#[test]
fn modules_import_only_those_below_them() {
    let mut found = Vec::new();
    files(&source(), None, &mut found);
    assert!(found.len() > 100, "only {} files found: looking in the wrong place", found.len());
    let mut wrong = Vec::new();
    for (module, path) in found {
        let text = fs::read_to_string(&path).expect("source is text");
        let file = path.strip_prefix(source()).expect("it is below").display().to_string();
        wrong.extend(against_the_order(&module, &text).into_iter().map(|above| format!("{file} imports {above}")));
    }
    assert!(wrong.is_empty(), "move what is needed to a lower module, or to agent-core: {wrong:#?}");
}

#[test]
fn an_import_of_a_higher_module_is_found_however_it_is_written() {
    for text in [
        "use crate::http::Api;",
        "use crate::{\n    env::{Env, Clock},\n    http,\n};",
        "fn f() { crate::http::handle(); }",
    ] {
        assert_eq!(against_the_order("gossip", text), ["http"], "{text}");
    }
    for text in [
        "use crate::env::Env;",
        "// crate::http is above",
        "use crate::gossip::Roster;\n#[cfg(test)]\nmod tests {\n    use crate::http;\n}",
    ] {
        assert_eq!(against_the_order("gossip", text), [""; 0], "{text}");
    }
}
