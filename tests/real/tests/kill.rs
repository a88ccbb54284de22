//! Acknowledged writes survive `kill -9` at any moment.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::cases::dns::encode_question;
use real::http::{Connection, get, request};
use serde_json::{Value, json};

const KILLS: usize = 100;
const WRITER_COUNT: usize = 4;

/// A KV write that the agent acknowledged with the response `true`.
#[derive(Debug)]
struct AcknowledgedWrite {
    key: String,
    value: String,
}

/// Writes until the connection breaks, and reports each acknowledged write.
fn write_until_killed(
    address: std::net::Ipv4Addr,
    round: usize,
    writer: usize,
    report: &mpsc::Sender<AcknowledgedWrite>,
) {
    let Ok(mut connection) = Connection::open(address) else { return };
    for number in 0_u32.. {
        // Keys are overwritten repeatedly, so that a reappearing old value is detected too.
        let key = format!("kill/{writer}/{}", number % 7);
        let value = format!("{round}-{number}");
        match connection.request("PUT", &format!("/v1/kv/{key}"), value.as_bytes()) {
            Ok(response) if response.status == 200 && response.text().trim() == "true" => {
                if report.send(AcknowledgedWrite { key, value }).is_err() {
                    return;
                }
            }
            Ok(response) => panic!("a write was refused: {response:?}"),
            Err(_) => return,
        }
    }
}

#[test]
fn acknowledged_writes_survive_when_the_server_is_killed_100_times() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let data_dir = format!("-data-dir={}", folder.path().display());
    let address = unique_address();
    let start = || {
        let mut agent = Agent::start_at(
            address,
            Binary::Lictor,
            &["-server", "-bootstrap", "-node=kill", "-log-level=info", &data_dir],
        );
        agent.wait_for_leadership();
        agent
    };
    let mut newest = std::collections::BTreeMap::new();
    let mut acknowledged_total = 0;
    for round in 0..KILLS {
        let agent = start();
        assert_no_write_was_lost(address, &newest);
        let (report, acknowledged) = mpsc::channel();
        let writers: Vec<_> = (0..WRITER_COUNT)
            .map(|writer| {
                let report = report.clone();
                thread::spawn(move || write_until_killed(address, round, writer, &report))
            })
            .collect();
        drop(report);
        // Kill the agent after a number of writes, not after a delay. The number varies by round.
        let writes = 1 + (round * 37) % 211;
        for _ in 0..writes {
            let write = acknowledged.recv_timeout(Duration::from_secs(30)).expect("writes go on until the kill");
            newest.insert(write.key, write.value);
        }
        agent.kill();
        acknowledged_total += writes;
        for write in &acknowledged {
            newest.insert(write.key, write.value);
            acknowledged_total += 1;
        }
        writers.into_iter().for_each(|writer| writer.join().expect("a writer does not panic"));
    }
    let agent = start();
    assert_no_write_was_lost(address, &newest);
    agent.kill();
    println!("{KILLS} kills, {acknowledged_total} acknowledged writes, none lost");
}

/// Asserts that every key has its newest acknowledged value, or a later unacknowledged value.
fn assert_no_write_was_lost(address: std::net::Ipv4Addr, newest: &std::collections::BTreeMap<String, String>) {
    let mut connection = Connection::open(address).expect("a leading agent accepts connections");
    for (key, value) in newest {
        let found = connection.request("GET", &format!("/v1/kv/{key}?raw"), b"").expect("a leading agent answers");
        assert_eq!(found.status, 200, "{key} is gone; {value} was acknowledged");
        assert!(
            parse_round_and_number(&found.text()) >= parse_round_and_number(value),
            "{key} is {}, but {value} was acknowledged",
            found.text()
        );
    }
}

/// Parses a value of the form `ROUND-NUMBER`. The resulting pairs sort in the order in which one writer wrote the
/// values.
fn parse_round_and_number(value: &str) -> (usize, u32) {
    let (round, number) = value.split_once('-').expect("values are ROUND-NUMBER");
    (round.parse().expect("a number"), number.parse().expect("a number"))
}

#[test]
fn a_restarting_server_never_answers_dns_queries_with_nxdomain_for_a_stored_service() {
    const NO_ERROR: u8 = 0;
    const SERVER_FAILURE: u8 = 2;
    const TIMEOUT: Duration = Duration::from_millis(2);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let address = unique_address();
    let data_dir = format!("-data-dir={}", folder.path().display());
    let start = || Agent::start_at(address, Binary::Lictor, &["-server", "-bootstrap", "-node=kill", &data_dir]);
    let mut agent = start();
    agent.wait_for_leadership();
    let service = json!({ "Node": "other", "Address": "192.0.2.1", "Service": { "Service": "db" } }).to_string();
    assert_eq!(request(address, "PUT", "/v1/catalog/register", service.as_bytes()).status, 200);
    agent.kill();

    let resolver = thread::spawn(move || {
        let socket = UdpSocket::bind((unique_address(), 0)).expect("a free port");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a valid timeout");
        let query = |_| {
            let mut reply = [0; 512];
            socket.send_to(&encode_question("db.service.consul A"), (address, 8600)).ok()?;
            socket.recv(&mut reply).ok().map(|_| reply[3] & 0xf)
        };
        (0..10 * AGENT_TIMEOUT.as_millis()).filter_map(query).find(|code| *code != SERVER_FAILURE)
    });
    let _agent = start();

    assert_eq!(resolver.join().expect("the resolver does not panic"), Some(NO_ERROR));
}

#[test]
fn a_server_reads_data_directories_of_every_format_version() {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cases/data");
    let files = fs::read_dir(stored).expect("the folder is there").map(|entry| entry.expect("it can be read").path());
    let archives: Vec<PathBuf> = files.filter(|file| file.extension().is_some_and(|end| end == "gz")).collect();
    assert!(archives.len() >= 6, "{archives:?}");
    for archive in archives {
        let folder = unpack(&archive);
        let data = format!("-data-dir={}", folder.path().display());
        let mut agent = Agent::start(Binary::Lictor, &["-server", "-bootstrap", "-node=golden", &data]);
        agent.wait_for_leadership();
        let all: Value = serde_json::from_str(&request(agent.address, "GET", "/v1/kv/key/?recurse", b"").text())
            .unwrap_or_else(|error| panic!("{archive:?}: {error}"));
        let all = all.as_array().expect("a list");
        let is_whole = |(number, entry): (usize, &Value)| {
            let value = STANDARD.encode(format!("value {number}"));
            entry["Key"] == format!("key/{number:03}") && entry["Value"] == value
        };
        assert!(all.len() == 200 && all.iter().enumerate().all(is_whole), "{archive:?} has {} keys", all.len());
    }
}

#[test]
fn a_hub_loads_its_fleet_from_a_data_directory_written_by_version_0_7() {
    let folder = unpack(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../cases/data/format-4-hub.tar.gz"));
    let data = format!("-data-dir={}", folder.path().display());
    let acl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { default = "golden-management" } }"#;
    let mesh = "-hcl=connect { enabled = true }";
    let mut agent = Agent::start(Binary::Lictor, &["-server", "-bootstrap", "-node=golden", &data, acl, mesh]);
    agent.wait_for_leadership();

    let stored = [
        ("/v1/sites", "/0/Name", json!("shop-1")),
        ("/v1/sites", "/0/Labels/ring", json!("1")),
        ("/v1/sites", "/0/Device/Fingerprint", json!("f97a20709da2f6c58d92")),
        ("/v1/sites", "/0/Report/AppliedRevision", json!(2)),
        ("/v1/sites/policies", "/orders/Services", json!(["orders"])),
        ("/v1/fleet/revisions", "/0/Message", json!("edition 2")),
        ("/v1/fleet/revisions", "/1/Message", json!("edition 1")),
        ("/v1/fleet/rollout", "/Stable", json!(2)),
        ("/v1/fleet/rollout", "/Rollout/Phase", json!("complete")),
        ("/v1/connect/intentions", "/0/DestinationName", json!("orders")),
        ("/v1/acl/token/self?token=00000000-0000-4000-8000-000000000007", "/Policies/0/Name", json!("till")),
    ];
    for (path, pointer, expected) in stored {
        let response = get(agent.address, path);
        assert_eq!(response.pointer(pointer), Some(&expected), "{pointer} of {path}: {response}");
    }
    for revision in ["1", "2"] {
        let manifest = get(agent.address, &format!("/v1/fleet/revision/{revision}"));
        let digest = manifest["Assignments"][0]["Items"][1]["Content"]["Digest"].as_str().expect("the key's digest");
        assert_eq!(request(agent.address, "GET", &format!("/v1/fleet/blob/{digest}"), b"").text(), revision);
    }
}

fn unpack(archive: &Path) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let unpacked = Command::new("tar").arg("-C").arg(folder.path()).arg("-xzf").arg(archive).status();
    assert!(unpacked.expect("tar can be started").success(), "{archive:?}");
    folder
}
