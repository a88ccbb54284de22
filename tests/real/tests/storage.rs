//! Storage faults on real servers: refusing and salvaging damaged files, repairing them from the cluster, and never
//! serving outdated state after a power cut.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{get, request};
use real::pool::poll_until;
use real::tools::installed_tool_command;
use serde_json::Value;

#[test]
fn a_single_server_refuses_to_start_until_its_damaged_journal_is_salvaged() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("one");
    let address = unique_address();
    let start = || Agent::start_member(directory.path(), "one", address, &[], &["-server", "-bootstrap"]);
    let mut server = start();
    server.wait_for_leadership();
    write_keys(address);
    assert!(verify(&data, &[]).1.contains("in use"));
    server.kill();
    assert_eq!(verify(&data, &[]).0, Some(0));
    flip_bit(&data.join("raft/journal"), "value-10");

    let (code, log) = start().wait();
    assert!(code == 1 && log.contains("raft/journal is damaged") && log.contains("operator raft verify"), "{log}");
    for (flags, expected) in [(&[][..], 1), (&["-salvage"], 0)] {
        let (code, report) = verify(&data, flags);
        assert!(code == Some(expected) && report.contains("DAMAGED") && report.contains("at least"), "{report}");
        assert!(report.contains("needs a reset file"), "{report}");
    }

    let mut server = start();
    server.wait_for_leadership();
    assert_eq!(count_keys(address), Some(10));
    assert!(data.join("raft/damaged.journal").exists());
}

#[test]
fn the_bootstrap_server_repairs_its_damaged_files_and_rejoins_a_tls_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let addresses = [(); 3].map(|()| unique_address());
    let settings = r#"server = true
        encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
        verify_incoming = true
        verify_outgoing = true
        performance { raft_multiplier = 5 }
        autopilot { server_stabilization_time = "1s" }"#;
    let settings = format!("-config-file={}", write_config_file(root, "server.hcl", settings));
    let start_first = || Agent::start_member(root, "0", addresses[0], &addresses[1..], &["-bootstrap", &settings]);
    let mut first = start_first();
    first.wait_for_leadership();
    let [second, _third] = [1, 2].map(|id| {
        let (_, invitation) = first.run_cli(&["invite", "-server"]);
        let join = format!("-join={}", invitation.lines().next().unwrap());
        Agent::start_member(root, &id.to_string(), addresses[id], &[], &[&join, &settings])
    });
    poll_until(AGENT_TIMEOUT, "three voters", || {
        let raft = get(addresses[0], "/v1/operator/raft/configuration");
        (raft["Servers"].as_array()?.iter().filter(|server| server["Voter"] == true).count() == 3).then_some(())
    });
    write_keys(addresses[0]);
    first.kill();
    let node_id = fs::read_to_string(root.join("0/node-id")).unwrap();
    fs::write(root.join("0/raft/log.redb"), "").unwrap();
    for (file, text) in [("node-id", &*node_id), ("serf/local.keyring", "pUqJ"), ("tls/server.pem", "MII")] {
        flip_bit(&root.join("0").join(file), text);
    }

    let mut first = start_first();

    first.wait_for_line("raft/log.redb is damaged");
    first.wait_for_line("can vote in Raft elections again");
    second.kill();
    poll_until(AGENT_TIMEOUT, "a quorum with the repaired server", || (count_keys(addresses[0])? == 20).then_some(()));
    assert_eq!(fs::read_to_string(root.join("0/node-id")).unwrap(), node_id);
}

#[test]
fn a_server_without_a_quorum_serves_no_outdated_state() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let addresses = [(); 3].map(|()| unique_address());
    let settings = r#"server = true
        bootstrap_expect = 3
        performance { raft_multiplier = 5, rpc_hold_timeout = "2s" }
        acl { enabled = true, default_policy = "deny", tokens { initial_management = "root", default = "root" } }"#;
    let settings = format!("-config-file={}", write_config_file(root, "server.hcl", settings));
    let start = |id: usize| {
        let mut server = Agent::start_member(root, &id.to_string(), addresses[id], &addresses, &[&settings]);
        server.wait_for_line("agent running!");
        server
    };
    let servers = [0, 1, 2].map(start);
    let address = addresses[0];
    let status = |path: &str| request(address, "GET", path, b"").status;
    put(address, "/v1/catalog/register", r#"{"Node":"store","Address":"127.0.0.8","Service":{"Service":"db"}}"#);
    let token = put(address, "/v1/acl/token", r#"{"Policies":[{"Name":"global-management"}]}"#);
    let with_token = format!("/v1/agent/self?token={}", token["SecretID"].as_str().unwrap());
    assert_eq!(status(&with_token), 200);
    request(address, "DELETE", &format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap()), b"");
    poll_until(AGENT_TIMEOUT, "rejection of the token", || (status(&with_token) == 403).then_some(()));
    servers.into_iter().for_each(Agent::kill);

    // The assertions accept two outcomes, because the commit index of the last write may or may not have reached the
    // disk.
    let server = start(0);
    assert!(matches!(status(&with_token), 403 | 500));
    let health = request(address, "GET", "/v1/health/service/db?stale", b"");
    assert!(health.status == 500 || health.text().contains("127.0.0.8"), "{}", health.text());
    assert!(["SERVFAIL", "127.0.0.8"].iter().any(|text| dig(address).contains(text)));

    // Delete the server's journal, and restart the server. It cannot recover its data until the other servers are back.
    // Until then its state is empty, and it must not answer queries from that state.
    server.kill();
    fs::remove_file(root.join("0/raft/journal")).unwrap();
    let _server = start(0);
    assert_eq!([&with_token, "/v1/health/service/db?stale", "/v1/status/leader"].map(status), [500, 500, 200]);
    assert!(dig(address).contains("SERVFAIL"));

    let _others = [1, 2].map(start);
    poll_until(AGENT_TIMEOUT, "an answer", || dig(address).contains("127.0.0.8").then_some(()));
    assert_eq!(status(&with_token), 403);
}

#[test]
fn a_new_server_serves_no_reads_until_it_has_joined_and_caught_up() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let [first, new] = [(); 2].map(|()| unique_address());
    let settings = "server = true\nacl { enabled = true, default_policy = \"allow\" }";
    let settings = format!("-config-file={}", write_config_file(root, "server.hcl", settings));
    let mut leader = Agent::start_member(root, "first", first, &[], &["-bootstrap", &settings]);
    leader.wait_for_leadership();
    put(first, "/v1/catalog/register", r#"{"Node":"store","Address":"127.0.0.8","Service":{"Service":"db"}}"#);
    let mut server = Agent::start_member(root, "new", new, &[], &[&settings]);
    server.wait_for_line("agent running!");
    let read = || request(new, "GET", "/v1/health/service/db?stale", b"");

    assert_eq!((read().text().trim(), request(new, "GET", "/v1/kv/a?stale", b"").status), ("No cluster leader", 500));
    assert!(dig(new).contains("SERVFAIL"));

    assert_eq!(request(new, "PUT", &format!("/v1/agent/join/{first}"), b"").status, 200);
    let response = poll_until(AGENT_TIMEOUT, "a stale read", || Some(read()).filter(|response| response.status == 200));
    assert!(response.text().contains("127.0.0.8"));
}

#[test]
fn the_verify_command_checks_every_stored_file() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let data = directory.path().join("one");
    let address = unique_address();
    let settings = r#"encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
        verify_incoming = true
        verify_outgoing = true
        acl { enabled = true, enable_token_persistence = true, default_policy = "allow" }"#;
    let settings = format!("-config-file={}", write_config_file(root, "server.hcl", settings));
    let start = || Agent::start_member(root, "one", address, &[], &["-server", "-bootstrap", &settings]);
    let mut server = start();
    server.wait_for_leadership();
    for (path, body) in [
        ("service/register", r#"{"Name":"web"}"#),
        ("check/register", r#"{"Name":"disk","TTL":"1h"}"#),
        ("check/pass/disk", ""),
        ("token/dns", r#"{"Token":"secret"}"#),
    ] {
        assert_eq!(request(address, "PUT", &format!("/v1/agent/{path}"), body.as_bytes()).status, 200, "{path}");
    }
    poll_until(AGENT_TIMEOUT, "a stored certificate", || data.join("tls/server.pem.copy2").exists().then_some(()));
    server.kill();

    let (code, report) = verify(&data, &[]);
    assert_eq!(code, Some(0), "{report}");
    let without_own_data = [".copy", ".copy2", ".tmp", "/raft.redb", "/crash-guard"];
    for file in files_under(&data).iter().filter(|file| !without_own_data.iter().any(|end| file.ends_with(end))) {
        assert!(report.contains(file), "{file} is not verified:\n{report}");
    }

    for (suffix, expected) in [("", 0), (".copy", 0), (".copy2", 1)] {
        flip_bit(&data.join(format!("serf/local.keyring{suffix}")), "pUqJ");
        let (code, report) = verify(&data, &[]);
        assert!(code == Some(expected) && report.contains("local.keyring: "), "{report}");
    }
    let (code, log) = start().wait();
    assert!(code == 1 && log.contains("local.keyring: the file may be damaged"), "{log}");
}

#[test]
fn the_verify_command_reports_a_missing_raft_database_in_an_older_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("raft")).unwrap();
    fs::write(directory.path().join("raft/journal"), [0; 4096]).unwrap();

    let (code, report) = verify(directory.path(), &[]);

    assert!(code == Some(1) && report.contains("raft.redb: the file is missing"), "{report}");
}

fn files_under(path: &Path) -> Vec<String> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files_under(&entry.path())).collect(),
        Err(_) => vec![path.display().to_string()],
    }
}

fn put(address: Ipv4Addr, path: &str, body: &str) -> Value {
    poll_until(AGENT_TIMEOUT, path, || {
        serde_json::from_str(&request(address, "PUT", path, body.as_bytes()).text()).ok()
    })
}

fn write_keys(address: Ipv4Addr) {
    for number in 0..20 {
        assert_eq!(put(address, &format!("/v1/kv/k/{number}"), &format!("value-{number}")), true);
    }
}

fn count_keys(address: Ipv4Addr) -> Option<usize> {
    let response = request(address, "GET", "/v1/kv/k/?keys&consistent", b"");
    serde_json::from_str::<Vec<String>>(&response.text()).ok().map(|keys| keys.len())
}

/// Finds `text` in `file` and flips one of its bits. The file's modification time stays the same, as it would after a
/// disk fault.
fn flip_bit(file: &Path, text: &str) {
    let modified = fs::metadata(file).and_then(|metadata| metadata.modified()).expect("the file exists");
    let mut bytes = fs::read(file).expect("the file is readable");
    let at = bytes.windows(text.len()).position(|window| window == text.as_bytes()).expect("the file has the text");
    bytes[at] ^= 1;
    fs::write(file, bytes).and_then(|()| fs::File::open(file)?.set_modified(modified)).expect("the file is writable");
}

fn verify(data: &Path, flags: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(Binary::Lictor.path());
    command.args(["operator", "raft", "verify", "-data-dir"]).arg(data).args(flags);
    let output = command.output().expect("the binary can be started");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn dig(address: Ipv4Addr) -> String {
    let output =
        installed_tool_command("dig").args([&format!("@{address}"), "-p", "8600", "db.service.consul"]).output();
    String::from_utf8_lossy(&output.expect("tests/setup has installed dig").stdout).into_owned()
}

#[test]
fn a_salvage_that_undoes_the_acl_bootstrap_does_not_reopen_it() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("one");
    let address = unique_address();
    let start = || {
        let mut server = Agent::start_member(
            directory.path(),
            "one",
            address,
            &[],
            &["-server", "-bootstrap", "-hcl=acl { enabled = true }"],
        );
        server.wait_for_leadership();
        server
    };
    let bootstrap = || request(address, "PUT", "/v1/acl/bootstrap", b"");
    let server = start();
    write_keys(address);
    assert_eq!(bootstrap().status, 200);
    server.kill();
    flip_bit(&data.join("raft/journal"), "value-10");
    assert_eq!(verify(&data, &["-salvage"]).0, Some(0));

    let _server = start();
    let refused = bootstrap();
    assert_eq!(refused.status, 403);
    std::fs::write(data.join("acl-bootstrap-reset"), refused.text().replace(|c: char| !c.is_ascii_digit(), ""))
        .unwrap();
    assert_eq!([bootstrap().status, bootstrap().status], [200, 403]);
}

#[test]
fn a_service_is_critical_after_the_file_of_its_check_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let address = unique_address();
    let start = || {
        let mut server = Agent::start_member(directory.path(), "one", address, &[], &["-server", "-bootstrap"]);
        server.wait_for_leadership();
        server
    };
    let wait_for =
        |status: &str| real::http::get_until(address, "/v1/health/checks/web", |checks| checks[0]["Status"] == status);
    let server = start();
    request(
        address,
        "PUT",
        "/v1/agent/service/register",
        br#"{"Name":"web","Check":{"CheckID":"own","TTL":"1h","Status":"passing"}}"#,
    );
    wait_for("passing");
    server.kill();
    let files = std::fs::read_dir(directory.path().join("one/checks")).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.is_file()).for_each(|path| std::fs::write(path, [0; 100]).unwrap());

    for _ in 0..2 {
        let server = start();
        wait_for("critical");
        poll_until(AGENT_TIMEOUT, "one critical check", || {
            let checks = real::http::get(address, "/v1/agent/checks");
            (checks["own"]["Status"] == "critical" && checks.as_object()?.len() == 1).then_some(())
        });
        server.kill();
    }
}
