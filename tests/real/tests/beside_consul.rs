//! One lictor host beside a real Consul: script checks, templates that read from Consul, and a mistaken join.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::guests::{guest_component, write_file};
use real::http::request;
use real::plugins::{lictor_command, precompiled_component_path};
use real::pool::poll_until;
use serde_json::{Value, json};

const CONSUL_TOKEN: &str = "9d1c2b3a-4e5f-4a6b-8c7d-0e1f2a3b4c5d";

fn start_consul(more: &[&str]) -> Agent {
    let mut consul = Agent::start(Binary::Consul, &[&["-dev", "-hcl=ports { grpc = -1 }"], more].concat());
    consul.wait_for_leadership();
    consul
}

/// Starts Consul with default deny, a key and an instance of `web`.
fn start_consul_with_data() -> Agent {
    let acl =
        format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{CONSUL_TOKEN}" }} }}"#);
    let consul = start_consul(&[&acl]);
    put(&consul, "kv/color", &json!(1));
    register_web(&consul, "10.0.0.1");
    consul
}

fn put(consul: &Agent, path: &str, body: &Value) {
    let path = format!("/v1/{path}?token={CONSUL_TOKEN}");
    // Consul creates its first token a moment after the election.
    poll_until(AGENT_TIMEOUT, &path, || {
        (request(consul.address, "PUT", &path, body.to_string().as_bytes()).status == 200).then_some(())
    });
}

fn register_web(consul: &Agent, address: &str) {
    let service = json!({"Service": "web", "Port": 80});
    put(consul, "catalog/register", &json!({"Node": address, "Address": address, "Service": service}));
}

fn wait_for_file(path: &Path, part: &str) {
    poll_until(AGENT_TIMEOUT, part, || fs::read_to_string(path).ok().filter(|text| text.contains(part)));
}

#[test]
fn templates_and_renderers_read_from_consul_and_keep_their_files_while_it_is_down() {
    let consul = start_consul_with_data();
    let folder = tempfile::tempdir().unwrap();
    let [color, upstreams] = ["color", "upstreams"].map(|name| folder.path().join(name));
    let token_file = write_config_file(folder.path(), "token", CONSUL_TOKEN);
    let config = json!({
        "acl": {"enabled": true, "default_policy": "deny"},
        "consul": {"address": format!("{}:8500", consul.address), "token_file": token_file},
        "plugin": {"nginx": {"path": precompiled_component_path("nginx-upstreams")}},
        "template": [
            {"contents": r#"color {{ key "color" }}"#, "destination": color},
            {"renderer": "nginx", "config": {"services": [{"name": "web"}]}, "destination": upstreams},
        ],
    });
    let config = format!("-config-file={}", write_config_file(folder.path(), "agent.json", &config.to_string()));
    let agent = Agent::start(Binary::Lictor, &["-dev", &config]);
    wait_for_file(&color, "color 1");
    wait_for_file(&upstreams, "server 10.0.0.1:80");

    put(&consul, "kv/color", &json!(2));
    register_web(&consul, "10.0.0.2");
    wait_for_file(&color, "color 2");
    wait_for_file(&upstreams, "server 10.0.0.2:80");

    agent.kill();
    consul.kill();
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &config]);
    agent.wait_for_line("could not read from the agent at consul.address");
    assert!(fs::read_to_string(upstreams).unwrap().contains("server 10.0.0.2:80"));
    assert!(!agent.output_lines().concat().contains(CONSUL_TOKEN));
}

#[test]
fn consul_gets_the_token_of_a_template_but_never_that_of_the_agent() {
    let consul = start_consul_with_data();
    let folder = tempfile::tempdir().unwrap();
    let [denied, allowed] = ["denied", "allowed"].map(|name| folder.path().join(name));
    let contents = r#"color {{ key "color" }}"#;
    // Consul would accept the agent's tokens, so a rendered file would show that one was sent.
    let tokens = json!({"initial_management": CONSUL_TOKEN, "default": CONSUL_TOKEN, "agent": CONSUL_TOKEN});
    let config = json!({
        "acl": {"enabled": true, "tokens": tokens},
        "consul": {"address": format!("{}:8500", consul.address)},
        "template": [
            {"contents": contents, "destination": denied},
            {"contents": contents, "destination": allowed, "token": CONSUL_TOKEN},
        ],
    });
    let config = format!("-config-file={}", write_config_file(folder.path(), "agent.json", &config.to_string()));
    let variables = ["CONSUL_HTTP_TOKEN", "CONSUL_TOKEN"].map(|name| (name, CONSUL_TOKEN.to_owned()));
    let mut agent = Agent::start_with_env(Binary::Lictor, &variables, &["-dev", &config]);
    wait_for_file(&allowed, "color 1");
    agent.wait_for_line("Permission denied");
    assert!(!denied.exists());
}

#[test]
fn without_a_token_a_list_that_consul_has_filtered_replaces_no_file() {
    let consul = start_consul_with_data();
    let folder = tempfile::tempdir().unwrap();
    let start = |template: Value| {
        let config = json!({
            "consul": {"address": format!("{}:8500", consul.address)},
            "plugin": {"nginx": {"path": precompiled_component_path("nginx-upstreams")}},
            "template": [template],
        });
        let config = write_config_file(folder.path(), "agent.json", &config.to_string());
        Agent::start(Binary::Lictor, &["-dev", &format!("-config-file={config}")])
    };
    let file = write_config_file(folder.path(), "output", "working");
    let list = |query: &str| json!({"contents": format!("count {{{{ len ({query}) }}}}"), "destination": file});
    let renderer = json!({"renderer": "nginx", "config": {"services": [{"name": "web"}]}, "destination": file});
    for template in [list(r#"service "web""#), list("services"), list("nodes"), list(r#"ls "app""#), renderer] {
        let agent = start(template);
        poll_until(AGENT_TIMEOUT, "the denial", || {
            agent.run_cli(&["doctor"]).1.contains("ACLs hide the whole list").then_some(())
        });
        assert_eq!(fs::read_to_string(&file).unwrap(), "working");
    }

    let rules = ["node", "service", "key"].map(|kind| format!(r#"{kind}_prefix "" {{ policy = "read" }}"#));
    put(&consul, "acl/policy", &json!({"Name": "read", "Rules": rules.join("\n")}));
    put(&consul, "acl/token/00000000-0000-0000-0000-000000000002", &json!({"Policies": [{"Name": "read"}]}));
    for query in [r#"service "none""#, r#"ls "app""#] {
        fs::write(&file, "working").unwrap();
        let _agent = start(list(query));
        wait_for_file(Path::new(&file), "count 0");
    }
}

#[test]
fn a_join_at_the_gossip_port_of_consul_names_consul() {
    for flags in [&[][..], &["-encrypt=q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA="]] {
        let consul = start_consul(flags);
        let folder = tempfile::tempdir().unwrap();
        let data = format!("-data-dir={}", folder.path().display());
        let join = format!("-retry-join={}", consul.address);
        let mut agent = Agent::start(Binary::Lictor, &[&[data.as_str(), &join], flags].concat());
        let line = agent.wait_for_line("couldn't join");
        assert!(line.contains("the peer is a Consul agent") && line.contains("import-consul"), "{line}");
        let (_, report) = agent.run_cli(&["doctor"]);
        assert!(report.contains("belongs to a Consul agent") && !report.contains("same datacenter name"), "{report}");
    }
}

/// Returns `plugin run` for a user whose home and temporary directory are in `folder`.
fn plugin_run(folder: &Path, words: &[&str]) -> Command {
    let mut command = lictor_command(&[&["plugin", "run", "-cpu=5s"], words].concat());
    command.current_dir(folder).env_remove("XDG_CACHE_HOME");
    command.env("HOME", folder.join("home")).env("TMPDIR", folder.join("tmp"));
    command
}

/// Returns a directory with `home`, `tmp`, and a check that passes, `check.wasm`.
fn folder_with_check() -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for name in ["", "home", "tmp"] {
        fs::create_dir_all(folder.path().join(name)).expect("the folder is writable");
        fs::set_permissions(folder.path().join(name), fs::Permissions::from_mode(0o755))
            .expect("the folder is writable");
    }
    write_file(folder.path(), "check.wasm", &guest_component("trivial"));
    folder
}

#[test]
fn a_check_that_could_not_run_is_critical() {
    let folder = folder_with_check();
    write_file(folder.path(), "damaged.wasm", b"\0asm");
    let renderer = precompiled_component_path("nginx-upstreams");
    for (words, code) in [
        (&["check.wasm"][..], 0),
        (&[], 2),
        (&["missing.js"], 2),
        (&["missing.wasm"], 2),
        (&["missing", "-plugin-dir=home"], 2),
        (&["damaged.wasm"], 2),
        (&["check.wasm", "-config=@missing.json"], 2),
        (&["check.wasm", "-config={"], 2),
        (&["check.wasm", "-allow-network=:"], 2),
        (&["check.wasm", "-unknown-flag"], 2),
        (&["check.wasm", "-kind=chek"], 2),
        (&["check.wasm", "-token-file=missing"], 2),
        // Other kinds of plugins have no status, and keep the usual code of a failure.
        (&["missing.wasm", "-kind=notifier"], 1),
        (&[renderer.to_str().unwrap(), "-config={"], 1),
    ] {
        let done = plugin_run(folder.path(), words).output().unwrap();
        assert_eq!(done.status.code(), Some(code), "{words:?}: {done:?}");
    }
}

/// Returns the inodes of the compiled code below `directory`.
fn cached_code(directory: &Path) -> Vec<u64> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let inodes = entries.flat_map(|entry| match entry.path().extension() {
        Some(extension) if extension == "cwasm" => vec![entry.metadata().expect("a file").ino()],
        _ => cached_code(&entry.path()),
    });
    inodes.collect()
}

#[test]
fn concurrent_and_later_runs_share_the_compiled_code() {
    let folder = folder_with_check();
    let start = |_| plugin_run(folder.path(), &["check.wasm"]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let run_together = |count: usize| {
        for run in Vec::from_iter((0..count).map(start)) {
            let done = run.unwrap().wait_with_output().unwrap();
            assert!(done.status.success() && !String::from_utf8_lossy(&done.stderr).contains("cache"), "{done:?}");
        }
        cached_code(&folder.path().join("home/.cache"))
    };
    let first = run_together(4);
    assert_eq!(first.len(), 1);
    // A compilation would replace the file.
    assert_eq!(run_together(1), first);
}

#[test]
fn a_check_runs_without_a_private_home_or_any_cache() {
    let folder = folder_with_check();
    let [home, temporary] = ["home", "tmp"].map(|name| folder.path().join(name));
    let run = || {
        let done = plugin_run(folder.path(), &["check.wasm"]).output().unwrap();
        assert!(done.status.success(), "{done:?}");
        (cached_code(&home).len(), cached_code(&temporary).len())
    };
    for directory in [&home, &temporary] {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o777)).unwrap();
    }
    assert_eq!(run(), (0, 0));

    fs::remove_dir(&home).unwrap();
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o1777)).unwrap();
    assert_eq!(run(), (0, 1));
    assert!(!home.exists());
}
