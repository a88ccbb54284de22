//! Two of three servers are permanently lost. One command recovers the third, and new servers join it.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Output};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{Response, request};
use real::pool::poll_until;
use serde_json::{Value, json};

/// Starts one of three servers, which listens on `address` and joins `seeds`.
fn start_server(folder: &Path, name: &str, address: Ipv4Addr, seeds: &[Ipv4Addr]) -> Agent {
    // Shorten the promotion delay, which is not under test.
    let text = r#"performance { raft_multiplier = 1 } autopilot { server_stabilization_time = "1s" }"#;
    let quick = write_config_file(folder, "quick.hcl", text);
    let data_dir = format!("-data-dir={}", folder.join(name).display());
    let mut arguments = vec![format!("-node={name}"), format!("-config-file={quick}"), data_dir];
    arguments.extend(["-server", "-bootstrap-expect=3", "-retry-interval=1s"].map(str::to_owned));
    arguments.extend(seeds.iter().map(|seed| format!("-retry-join={seed}")));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Agent::start_at(address, Binary::Lictor, &arguments)
}

/// Starts the servers `one`, `two` and `three`, and waits until they have a leader and non-empty Raft logs. A server
/// that is killed while its log is empty has no record of this cluster, so after a restart it would belong to a
/// different one.
fn start_three_servers(folder: &Path, addresses: [Ipv4Addr; 3]) -> [Agent; 3] {
    let [one, two, three] = addresses;
    let mut servers = [("one", one), ("two", two), ("three", three)]
        .map(|(name, address)| start_server(folder, name, address, &addresses));
    for server in &mut servers {
        server.wait_for_line("New leader elected");
    }
    wait_for_health(addresses[0], "a log on every server", |health| {
        let found: Value = serde_json::from_str(&health.text()).unwrap_or_default();
        let have_log =
            |servers: &Vec<Value>| servers.iter().filter(|server| server["LastIndex"].as_u64() > Some(0)).count();
        found["Servers"].as_array().is_some_and(|servers| have_log(servers) == addresses.len())
    });
    servers
}

fn put(address: Ipv4Addr, key: &str) {
    let answer = request(address, "PUT", &format!("/v1/kv/{key}"), key.as_bytes());
    assert_eq!((answer.status, answer.text().trim_end()), (200, "true"), "{key}");
}

/// Waits for a live leader by sending a consistent read. A write would be unsuitable, because its outcome may be
/// unknown if it goes to a dead leader.
fn wait_for_leader(address: Ipv4Addr) {
    let read = request(address, "GET", "/v1/kv/nothing?consistent", b"");
    assert_eq!(read.status, 404, "{}", read.text());
}

fn recover(folder: &Path, name: &str, more: &[&str]) -> (Output, String) {
    let mut command = Command::new(Binary::Lictor.path());
    let data_dir = format!("-data-dir={}", folder.join(name).display());
    let output = command.args(["operator", "raft", "recover", &data_dir]).args(more).output();
    let output = output.expect("the binary can be started");
    let said = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
    (output, String::from_utf8(said).expect("text"))
}

/// Returns the number of voters listed in a response.
fn count_voters(answer: &Response) -> usize {
    let found: Value = serde_json::from_str(&answer.text()).unwrap_or_default();
    found["Servers"].as_array().map_or(0, |servers| servers.iter().filter(|server| server["Voter"] == true).count())
}

/// Polls autopilot health until the response satisfies `is_wanted`.
fn wait_for_health(address: Ipv4Addr, what: &str, is_wanted: impl Fn(&Response) -> bool) {
    let mut last = String::new();
    for _ in 0..30 {
        let health = request(address, "GET", "/v1/operator/autopilot/health", b"");
        if is_wanted(&health) {
            return;
        }
        last = health.text();
        // Wait one second before the next poll, using a blocking query that always times out.
        request(address, "GET", "/v1/kv/nothing?wait=1s&index=1000000000", b"");
    }
    panic!("no {what}: {last}");
}

/// Waits until all servers are healthy voters and every server knows all voters. After that, it is safe to kill the
/// leader, which is the first server.
fn wait_until_healthy(addresses: [Ipv4Addr; 3]) {
    let all = addresses.len();
    let knows = |address| count_voters(&request(address, "GET", "/v1/operator/raft/configuration", b"")) == all;
    wait_for_health(addresses[0], "three healthy voters", |health| {
        health.status == 200 && count_voters(health) == all && addresses.into_iter().all(knows)
    });
}

#[test]
fn a_cluster_can_be_rebuilt_from_its_only_surviving_server() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let addresses = [unique_address(), unique_address(), unique_address()];
    let [one, two, three] = start_three_servers(folder, addresses);
    let keys: Vec<String> = (0..20).map(|number| format!("key/{number}")).collect();
    // Kill one server first. A quorum then needs both remaining servers, so every acknowledged write is on both of
    // their disks.
    two.kill();
    wait_for_leader(addresses[0]);
    keys.iter().for_each(|key| put(addresses[0], key));

    three.kill();
    let refused = request(addresses[0], "PUT", "/v1/kv/without/quorum", b"");
    assert_eq!(refused.status, 500, "{}", refused.text());
    let is_alone = || request(addresses[0], "GET", "/v1/status/leader", b"").text().trim_end() == r#""""#;
    poll_until(AGENT_TIMEOUT, "server that knows no leader", || is_alone().then_some(()));
    let about: Value = serde_json::from_str(&request(addresses[0], "GET", "/v1/agent/self", b"").text()).expect("JSON");
    assert_eq!(
        (&about["Stats"]["raft"]["state"], &about["Stats"]["consul"]["leader"]),
        (&json!("Candidate"), &json!("false"))
    );
    let (output, said) = recover(folder, "one", &["-yes"]);
    assert!(!output.status.success() && said.contains("in use by another agent"), "{said}");
    one.kill();

    let (output, said) = recover(folder, "one", &[]);
    assert!(!output.status.success() && said.contains("Nothing was changed"), "{said}");
    let (output, said) = recover(folder, "one", &["-yes"]);
    assert!(output.status.success() && said.contains("Removes     three"), "{said}");

    let mut one = start_server(folder, "one", addresses[0], &addresses);
    one.wait_for_leadership();
    for key in &keys {
        assert_eq!(request(addresses[0], "GET", &format!("/v1/kv/{key}?raw"), b"").text(), *key);
    }
    put(addresses[0], "after");

    for name in ["two", "three"] {
        fs::remove_dir_all(folder.join(name)).expect("the folder of a dead server can be removed");
    }
    let _two = start_server(folder, "two", addresses[1], &addresses);
    let _three = start_server(folder, "three", addresses[2], &addresses);
    wait_until_healthy(addresses);
    assert_eq!(request(addresses[1], "GET", "/v1/kv/key/7?raw", b"").text(), "key/7");
    one.kill();
    wait_for_leader(addresses[1]);
    assert_eq!(request(addresses[1], "GET", "/v1/kv/after?raw&consistent", b"").text(), "after");
    put(addresses[1], "without/the/survivor");
}

#[test]
fn a_recovered_cluster_does_not_readmit_its_lost_servers() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let addresses = [unique_address(), unique_address(), unique_address()];
    let [one, two, three] = start_three_servers(folder, addresses);
    // Kill one server first. A quorum then needs both remaining servers, so every acknowledged write is on both of
    // their disks.
    two.kill();
    wait_for_leader(addresses[0]);
    put(addresses[0], "before");
    [one, three].into_iter().for_each(Agent::kill);
    let (output, said) = recover(folder, "one", &["-yes"]);
    assert!(output.status.success(), "{said}");

    let mut one = start_server(folder, "one", addresses[0], &addresses);
    one.wait_for_leadership();
    let _two = start_server(folder, "two", addresses[1], &addresses);
    let mut three = start_server(folder, "three", addresses[2], &addresses);
    // The old servers `two` and `three` form a quorum of the old cluster, and stay separate from the recovered cluster.
    three.wait_for_line("New leader elected");
    one.wait_for_line("EventMemberJoin: three");

    put(addresses[0], "whose");
    let peers: Value =
        serde_json::from_str(&request(addresses[0], "GET", "/v1/status/peers", b"").text()).expect("JSON");
    assert_eq!(peers.as_array().map(Vec::len), Some(1));
    assert_eq!(request(addresses[2], "GET", "/v1/kv/whose", b"").status, 404);
}
