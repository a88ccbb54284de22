//! If a plugin crashes the agent or cannot allocate memory, everything else in the agent must keep working.

use std::env::consts::ARCH;
use std::fs;

use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::*;

/// Precompiles a plugin in the format of version 0.7, which has no checksum, and overwrites the machine code with
/// zeros.
fn write_crashing_plugin(site: &Site) -> String {
    let component = site.write_working_version(1);
    site.run(&["plugin", "compile", &component, "-target", ARCH]);
    let mut file = fs::read(component.replace(".wasm", &format!(".{ARCH}.cwasm"))).expect("the compiler's output");
    file.truncate(file.len() - 32);
    let word = |at: usize| usize::from_le_bytes(*file[at..].first_chunk().expect("an ELF field"));
    let code = (word(40)..file.len()).step_by(64).find(|section| word(section + 8) & 4 != 0).expect("a code section");
    let start = word(code + 24);
    let length = word(code + 32);
    file[start..start + length].fill(0);
    write_file(site.directory.path(), "crashing.cwasm", &file)
}

fn plugin_block(file: &str) -> String {
    format!("plugin \"trivial\" {{ path = {file:?} }}")
}

#[test]
fn a_plugin_is_disabled_after_crashing_the_agent_repeatedly() {
    let site = Site::new();
    let crashing = plugin_block(&write_crashing_plugin(&site));
    let config = site.write_config("server", &[&crashing, SERVICE_WITH_PLUGIN_CHECK]);
    fs::create_dir(site.path("server")).expect("the directory is writable");
    for _ in 0..3 {
        let mut agent = Agent::start_at(site.server, Binary::Peer, &["-server", "-bootstrap", "-config-file", &config]);
        poll_until(WAIT_TIMEOUT, "a crash", || agent.has_exited().then_some(()));
    }

    let server = site.start_server(&[&crashing, SERVICE_WITH_PLUGIN_CHECK]);

    wait_for_plugin_status(
        &server,
        "/Refused/Reason",
        "disabled for 10 minutes because it was running during 2 crashes",
    );
    let corrected = site.write_working_version(2);
    server.kill();
    wait_until_running(&site.start_server(&[&plugin_block(&corrected), SERVICE_WITH_PLUGIN_CHECK]), &corrected);
}

#[test]
fn a_plugin_check_keeps_its_status_while_memory_allocation_fails() {
    let site = Site::new();
    let plugin = site.write_working_version(1);
    let mut server = site.start_server(&[&plugin_block(&plugin), SERVICE_WITH_PLUGIN_CHECK]);
    wait_until_running(&server, &plugin);
    let process = Pid::from_raw(server.id().cast_signed());
    let limit = |current| prlimit(process, Resource::As, Rlimit { current, maximum: None }).expect("our own child");

    limit(Some(1 << 20));

    server.wait_for_line("the system's memory is used up");
    assert_eq!(get(server.address, "/v1/agent/shortages")[0]["Resource"], "plugin-memory");
    assert_eq!(get(server.address, "/v1/agent/checks")["service:web"]["Status"], "passing");
    limit(None);
    let late = br#"{"Name": "late", "Plugin": "trivial", "Interval": "1s"}"#;
    assert_eq!(real::http::request(server.address, "PUT", "/v1/agent/check/register", late).status, 200);
    poll_until(WAIT_TIMEOUT, "a result", || {
        (get(server.address, "/v1/agent/checks")["late"]["Status"] == "passing").then_some(())
    });
}

#[test]
fn plugin_checks_pass_under_a_low_virtual_memory_limit() {
    let site = Site::new();
    let plugin = site.write_working_version(1);
    let config = site.write_config("server", &[&plugin_block(&plugin), SERVICE_WITH_PLUGIN_CHECK]);
    // Limit the address space to the size of the binary plus 230 MiB. For a release binary, that is about
    // `ulimit -v 262144`.
    let binary_kib = fs::metadata(Binary::Peer.path()).expect("the binary exists").len() >> 10;
    let mut command = Command::new("bash");
    command
        .args(["-c", &format!("ulimit -v {}; exec \"$0\" \"$@\"", (230 << 10) + binary_kib)])
        .arg(Binary::Peer.path());
    // Use one malloc arena to mimic the static binary, whose C library does not reserve memory per thread.
    command.env("MALLOC_ARENA_MAX", "1");

    let server = Agent::spawn(command, site.server, &["-server", "-bootstrap", "-config-file", &config]);

    wait_until_running(&server, &plugin);
}

#[test]
fn a_precompiled_plugin_is_loaded_only_if_its_file_name_ends_in_cwasm() {
    let site = Site::new();
    let native = site.path("trivial.cwasm").display().to_string();
    let misnamed = site.path("x.wasm").display().to_string();
    site.run(&["plugin", "compile", &site.write_working_version(1), "-target=portable", "-out", &native]);
    fs::copy(&native, &misnamed).expect("a writable directory");
    site.run(&["plugin", "run", &native]);

    let run = ["plugin", "run", &misnamed];
    let push = ["plugin", "push", &misnamed, "-name=x", "-key", &site.key];
    for words in [&run[..], &push] {
        let output = Command::new(Binary::Lictor.path()).args(words).output().expect("the binary runs");
        assert!(String::from_utf8_lossy(&output.stderr).contains("does not end in .cwasm"), "{output:?}");
    }
    let block = format!("-hcl=plugin \"trivial\" {{ path = {misnamed:?} }}");
    Agent::start(Binary::Lictor, &["-dev", &block]).wait_for_line("does not end in .cwasm");
}
