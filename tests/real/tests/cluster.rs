//! Three-server clusters: formation, leader failure and recovery, and graceful leave.

mod request_tracing;

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::thread;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{Connection, get, request};
use real::pool::poll_until;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// The setting for the fastest elections.
const FAST_ELECTIONS: &str = "raft_multiplier = 1";

/// Starts one of three servers, which listens on `address` and joins `seeds`.
fn start_server(folder: &Path, name: &str, address: Ipv4Addr, seeds: &[Ipv4Addr]) -> Agent {
    start_server_with_settings(FAST_ELECTIONS, folder, name, address, seeds)
}

/// Starts a server like `start_server`, with these settings in the `performance` block.
fn start_server_with_settings(
    performance: &str,
    folder: &Path,
    name: &str,
    address: Ipv4Addr,
    seeds: &[Ipv4Addr],
) -> Agent {
    let quick = write_config_file(folder, &format!("{name}.hcl"), &format!("performance {{ {performance} }}"));
    let data_dir = format!("-data-dir={}", folder.join(name).display());
    let mut arguments = vec![format!("-node={name}"), format!("-config-file={quick}"), data_dir];
    arguments.extend(["-server", "-bootstrap-expect=3", "-retry-interval=1s"].map(str::to_owned));
    arguments.extend(seeds.iter().map(|seed| format!("-retry-join={seed}")));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Agent::start_at(address, Binary::Lictor, &arguments)
}

/// Starts three servers and waits until each has seen a leader.
fn start_three_servers(folder: &Path) -> Vec<Agent> {
    start_three_servers_with_settings(FAST_ELECTIONS, folder)
}

fn start_three_servers_with_settings(performance: &str, folder: &Path) -> Vec<Agent> {
    let addresses = [unique_address(), unique_address(), unique_address()];
    let start = |(name, address)| start_server_with_settings(performance, folder, name, address, &addresses);
    let mut servers: Vec<Agent> = ["one", "two", "three"].into_iter().zip(addresses).map(start).collect();
    for server in &mut servers {
        server.wait_for_line("New leader elected");
    }
    servers
}

fn put(address: Ipv4Addr, key: &str, value: &str) {
    let answer = request(address, "PUT", &format!("/v1/kv/{key}"), value.as_bytes());
    assert_eq!((answer.status, answer.text().trim_end()), (200, "true"), "{key}");
}

fn read_key(address: Ipv4Addr, key: &str) -> String {
    request(address, "GET", &format!("/v1/kv/{key}?raw"), b"").text()
}

/// Uses blocking queries to wait until the servers' health equals `wanted`, which lists `(node, status)` pairs sorted
/// by node name.
fn wait_for_health(address: Ipv4Addr, wanted: &[(&str, &str)]) {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let mut index = "0".to_owned();
    loop {
        let path = format!("/v1/health/service/consul?wait=30s&index={index}");
        let answer = connection.request("GET", &path, b"").expect("the agent answers");
        let found: Value = serde_json::from_str(&answer.text()).expect("JSON");
        let mut seen: Vec<(&str, &str)> = found
            .as_array()
            .expect("a list")
            .iter()
            .map(|one| (json_str(&one["Node"]["Node"]), json_str(&one["Checks"][0]["Status"])))
            .collect();
        seen.sort_unstable();
        if seen == wanted {
            return;
        }
        let next = answer.header("x-consul-index").expect("a read has an index").to_owned();
        assert_ne!(next, index, "nothing changes any more: {seen:?}, not {wanted:?}");
        index = next;
    }
}

fn json_str(value: &Value) -> &str {
    value.as_str().expect("text")
}

fn leader_address(address: Ipv4Addr) -> Option<Ipv4Addr> {
    let leader = get(address, "/v1/status/leader");
    json_str(&leader).split(':').next()?.parse().ok()
}

/// Waits until all servers agree on the leader, and returns the leader and the followers.
fn split_leader_and_followers(mut servers: Vec<Agent>) -> (Agent, Vec<Agent>) {
    let leading = poll_until(AGENT_TIMEOUT, "servers that agree on a leader", || {
        let leading = leader_address(servers[0].address)?;
        servers.iter().all(|server| leader_address(server.address) == Some(leading)).then_some(leading)
    });
    let place = servers.iter().position(|server| server.address == leading).expect("the leader is one of them");
    (servers.remove(place), servers)
}

fn temporary_directory() -> TempDir {
    tempfile::tempdir().expect("a temporary folder")
}

const ALL_PASSING: [(&str, &str); 3] = [("one", "passing"), ("three", "passing"), ("two", "passing")];

#[test]
fn three_servers_form_a_cluster_and_each_serves_requests() {
    let folder = temporary_directory();
    let (leading, others) = split_leader_and_followers(start_three_servers(folder.path()));
    wait_for_health(others[0].address, &ALL_PASSING);

    put(others[0].address, "by/a/follower", "1");
    put(leading.address, "by/the/leader", "2");
    for server in others.iter().chain([&leading]) {
        assert_eq!(read_key(server.address, "by/a/follower"), "1");
        let consistent = request(server.address, "GET", "/v1/kv/by/the/leader?raw&consistent", b"").text();
        assert_eq!(consistent, "2");
        assert_eq!(get(server.address, "/v1/status/peers").as_array().map(Vec::len), Some(3));
    }
    let mut peers = Command::new(Binary::Lictor.path());
    peers.args(["operator", "raft", "list-peers"]).env("CONSUL_HTTP_ADDR", format!("{}:8500", others[1].address));
    // Poll, because a server that loses contact with the leader for one second temporarily reports that there is no
    // leader.
    poll_until(AGENT_TIMEOUT, "list of a leader and two followers", || {
        let printed = String::from_utf8(peers.output().expect("the binary can be started").stdout).expect("text");
        (printed.lines().filter(|line| line.contains("follower")).count() == 2).then_some(())
    });
}

#[test]
fn a_session_can_be_renewed_through_a_follower() {
    let folder = temporary_directory();
    let (leading, others) = split_leader_and_followers(start_three_servers(folder.path()));
    wait_for_health(others[0].address, &ALL_PASSING);
    let created: Value = serde_json::from_str(
        &request(others[0].address, "PUT", "/v1/session/create", br#"{"TTL": "10s", "Node": "one"}"#).text(),
    )
    .expect("JSON");
    let renew = format!("/v1/session/renew/{}", json_str(&created["ID"]));
    let renewed = request(others[1].address, "PUT", &renew, b"");
    assert_eq!(renewed.status, 200, "{}", renewed.text());
    drop(leading);
}

#[test]
fn requests_succeed_with_a_hold_timeout_of_zero() {
    let folder = temporary_directory();
    let settings = r#"rpc_hold_timeout = "0s""#;
    let (leading, others) = split_leader_and_followers(start_three_servers_with_settings(settings, folder.path()));
    let flag = format!("-hcl=performance {{ {settings} }}");
    let mut client = Agent::start_member(folder.path(), "client", unique_address(), &[leading.address], &[&flag]);
    client.wait_for_line("Synced node info");
    let create = || request(client.address, "PUT", "/v1/session/create", br#"{"Node": "one"}"#);
    let created = poll_until(AGENT_TIMEOUT, "a session", || serde_json::from_str::<Value>(&create().text()).ok());
    let renew = format!("/v1/session/renew/{}", json_str(&created["ID"]));

    for agent in others.iter().chain([&leading, &client]).cycle().take(40) {
        put(agent.address, "key", "1");
        assert_eq!(read_key(agent.address, "key"), "1");
        assert_eq!(request(agent.address, "GET", "/v1/catalog/nodes?consistent", b"").status, 200);
        assert_eq!(request(agent.address, "PUT", &renew, b"").status, 200);
    }
}

#[test]
fn a_pruned_server_leaves_raft() {
    let folder = temporary_directory();
    let (leading, mut others) = split_leader_and_followers(start_three_servers(folder.path()));
    let dead = others.remove(0);
    let name = json_str(&get(dead.address, "/v1/agent/self")["Config"]["NodeName"]).to_owned();
    wait_for_health(leading.address, &ALL_PASSING);
    dead.kill();
    wait_for_health(leading.address, &ALL_PASSING.map(|(node, ok)| (node, if node == name { "critical" } else { ok })));
    let peers = || get(leading.address, "/v1/status/peers").as_array().map(Vec::len);
    assert_eq!(peers(), Some(3));

    others[0].run_cli_ok(&["force-leave", "-prune", &name]);

    poll_until(3 * AGENT_TIMEOUT, "two peers", || (peers() == Some(2)).then_some(()));
}

#[test]
fn a_cluster_survives_the_loss_of_its_leader_and_the_old_leader_rejoins() {
    let folder = temporary_directory();
    let (leading, others) = split_leader_and_followers(start_three_servers(folder.path()));
    wait_for_health(others[0].address, &ALL_PASSING);
    put(others[0].address, "before", "1");
    let address = leading.address;
    let lost = json_str(&get(address, "/v1/agent/self")["Config"]["NodeName"]).to_owned();

    leading.kill();

    // Read before writing, because the read blocks until a new leader is elected. A write sent earlier could go to the
    // dead leader and have an unknown outcome.
    assert_eq!(read_key(others[0].address, "before"), "1");
    put(others[0].address, "after", "2");
    assert_eq!(read_key(others[1].address, "before"), "1");
    let with_lost = |status| ALL_PASSING.map(|(name, passing)| (name, if name == lost { status } else { passing }));
    wait_for_health(others[1].address, &with_lost("critical"));

    let seeds: Vec<Ipv4Addr> = others.iter().map(|other| other.address).collect();
    let mut back = start_server(folder.path(), &lost, address, &seeds);
    back.wait_for_line("New leader elected");
    wait_for_health(others[1].address, &ALL_PASSING);
    assert_eq!(read_key(address, "after"), "2");
}

#[test]
fn a_server_that_leaves_is_no_longer_a_peer() {
    let folder = temporary_directory();
    let (leading, mut others) = split_leader_and_followers(start_three_servers(folder.path()));
    wait_for_health(others[0].address, &ALL_PASSING);
    let leaver = others.remove(0);

    assert_eq!(request(leaver.address, "PUT", "/v1/agent/leave", b"").status, 200);

    assert_eq!(leaver.wait().0, 0, "leaving is a success");
    for server in [&leading, &others[0]] {
        assert_eq!(get(server.address, "/v1/status/peers").as_array().map(Vec::len), Some(2));
    }
    put(others[0].address, "with/two", "1");
}

#[test]
fn a_leaving_server_serves_requests_during_leave_drain_time() {
    let folder = temporary_directory();
    let (leading, mut others) = split_leader_and_followers(start_three_servers_with_settings(
        &format!("{FAST_ELECTIONS} leave_drain_time = \"1h\""),
        folder.path(),
    ));
    wait_for_health(others[0].address, &ALL_PASSING);
    put(leading.address, "known", "1");
    let mut leaver = others.remove(0);
    assert_eq!(read_key(leaver.address, "known"), "1");

    let address = leaver.address;
    let asked = thread::spawn(move || request(address, "PUT", "/v1/agent/leave", b"").status);

    leaver.wait_for_line("Waiting to drain RPC traffic");
    assert_eq!(get(leading.address, "/v1/status/peers").as_array().map(Vec::len), Some(2));
    assert_eq!(request(leaver.address, "GET", "/v1/kv/known?raw&stale", b"").text(), "1");
    put(leaver.address, "by/the/leaver", "2");
    let read = request(leaver.address, "GET", "/v1/kv/by/the/leaver?raw", b"");
    assert_eq!((read.status, read.text().as_str()), (500, "No cluster leader"), "it hears of no writes any more");
    leaver.signal(Signal::TERM);
    assert_eq!(
        (asked.join().expect("an answer"), leaver.wait().0),
        (200, 0),
        "a signal ends the wait, and it has left"
    );
}

#[test]
fn servers_of_two_clusters_do_not_merge_their_raft_state() {
    let start = |name: &str, more: &[String]| {
        let name = format!("-node={name}");
        let arguments: Vec<&str> = ["-dev", &name].into_iter().chain(more.iter().map(String::as_str)).collect();
        let mut agent = Agent::start(Binary::Lictor, &arguments);
        agent.wait_for_line("agent running!");
        agent
    };
    let mut one = start("one", &[]);
    let two = start("two", &[format!("-retry-join={}", one.address)]);
    one.wait_for_line("EventMemberJoin: two");
    put(one.address, "whose", "one");
    put(two.address, "whose", "two");
    assert_eq!((read_key(one.address, "whose"), read_key(two.address, "whose")), ("one".to_owned(), "two".to_owned()));
    assert_eq!(get(one.address, "/v1/status/peers").as_array().map(Vec::len), Some(1));
}

#[test]
fn a_kv_write_or_check_result_has_the_same_trace_id_on_the_follower_and_the_leader() {
    let folder = temporary_directory();
    let addresses = [unique_address(), unique_address()];
    let traced = ["-server", "-bootstrap-expect=2", "-log-level=trace"];
    let start = |(name, address)| Agent::start_member(folder.path(), name, address, &addresses, &traced);
    let mut servers: Vec<Agent> = ["one", "two"].into_iter().zip(addresses).map(start).collect();
    servers.iter_mut().for_each(|server| drop(server.wait_for_line("New leader elected")));
    let (mut leader, mut others) = split_leader_and_followers(servers);
    let follower = &mut others[0];

    put(follower.address, "a", "1");
    let finished = follower.wait_for_line("url=/v1/kv/<hidden> ");
    let id = trace_id(&finished);
    leader.wait_for_line(&format!("Raft write applied: trace_id={id}"));
    let at_follower = trace_messages(follower, &id);
    for step in ["started a Raft write", "forwarding to the leader", "appending to the Raft log", "Request finished"] {
        assert!(at_follower.iter().any(|line| line == step), "{step}: {at_follower:?}");
    }
    assert_eq!(
        trace_messages(&mut leader, &id),
        ["received a write forwarded by another server", "appending to the Raft log", "Raft write applied"]
    );

    let check = format!(r#"{{"Name": "port", "TCP": "{}:8500", "Interval": "1s"}}"#, follower.address);
    assert_eq!(request(follower.address, "PUT", "/v1/agent/check/register", check.as_bytes()).status, 200);
    follower.wait_for_line("check finished: check=port status=passing run=");
    let begins = std::iter::repeat_with(|| follower.wait_for_line("started a Raft write"));
    let id = begins.into_iter().find(|line| line.contains("check=port")).map(|line| trace_id(&line));
    leader.wait_for_line(&format!("Raft write applied: trace_id={}", id.expect("the outcome is written")));
}

fn trace_id(line: &str) -> String {
    let (_, id) = line.split_once("trace_id=").unwrap_or_else(|| panic!("no id: {line}"));
    id.split(' ').next().unwrap_or(id).to_owned()
}

/// Returns the messages of an agent's log lines that contain this trace ID.
fn trace_messages(agent: &mut Agent, id: &str) -> Vec<String> {
    let lines = agent.output_lines().iter().filter(|line| line.contains(id));
    lines.filter_map(|line| Some(line.split("] ").nth(1)?.split(": ").nth(1)?.to_owned())).collect()
}
