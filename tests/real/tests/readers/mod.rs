//! Many slow readers of large responses, at agents with a memory limit.

mod large_state;

use std::net::Ipv4Addr;
use std::sync::{RwLock, mpsc};
use std::time::Duration;
use std::{fs, thread};

use large_state::{KEYS, send};
use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent};
use real::http::{Connection, get, request};
use real::pool::poll_until;
use serde_json::json;
use tempfile::TempDir;

const LIMIT_MIB: u64 = 64;
const READERS: usize = 50;

/// The readers that start together. Another joins with each response, so that none times out waiting for a busy CPU.
const BURST: usize = 6;

/// The readers stall until all have a response, or until no further response has begun for this long.
const STALL: Duration = Duration::from_millis(500);

/// A unit test keeps this page equal to the route table.
const ROUTES: &str = include_str!("../../../../docs/reference/http-api.md");

/// The parameters that make a route list something, or answer in another way.
const VARIANTS: [&str; 9] = [
    "/v1/kv/big/?recurse&",
    "/v1/kv/big/?recurse&since=0&",
    "/v1/kv/big/?recurse&stream&",
    "/v1/kv/big/0?",
    "/v1/config/service-intentions?",
    "/v1/connect/intentions/match?by=source&name=big&",
    "/v1/query/big0/execute?",
    "/v1/health/service/big?index=1&",
    "/v1/catalog/service/big?cached&",
];

/// A server of dc1, its client agent, and a server of dc2.
struct Agents {
    all: [Agent; 3],
    _directory: TempDir,
}

impl Agents {
    fn start() -> Agents {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let token = "7c0f6a52-3d1e-4b7a-9c55-0e8d2f41a6b3";
        let tokens = format!(r#"tokens {{ initial_management = "{token}" default = "{token}" }}"#);
        let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}"#);
        let limits = format!(r#"-hcl=limits {{ memory = "{LIMIT_MIB}MiB" http_max_conns_per_client = 200 }}"#);
        let start = |name, seeds: &[_], more: &[&str]| {
            let flags = [&["-profile=edge", &acl, &limits], more].concat();
            let agent = Agent::start_member(directory.path(), name, unique_address(), seeds, &flags);
            poll_until(AGENT_TIMEOUT, name, || {
                let nodes =
                    Connection::open(agent.address).ok()?.request("GET", "/v1/catalog/nodes?dc=dc1", b"").ok()?;
                nodes.text().contains("\"server\"").then_some(())
            });
            agent
        };
        let server = start("server", &[], &["-server", "-bootstrap"]);
        let client = start("client", &[server.address], &[]);
        let join = format!("-retry-join-wan={}", server.invite(&["-wan"]));
        let remote = start("remote", &[], &["-server", "-bootstrap", "-datacenter=dc2", &join]);
        Agents { all: [server, client, remote], _directory: directory }
    }

    /// As for the limit itself, the binary counts for at most a quarter.
    fn assert_peaks_near_limit(&self, after: &str) {
        let peaks = self.all.each_ref().map(|agent| {
            let status = fs::read_to_string(format!("/proc/{}/status", agent.id())).expect("the agent runs");
            fs::write(format!("/proc/{}/clear_refs", agent.id()), "5").expect("the agent runs");
            let field = |name| status.split(name).nth(1)?.split_whitespace().next()?.parse::<u64>().ok();
            let kib = |name| field(name).expect(name);
            (kib("VmHWM:") - kib("RssFile:").saturating_sub((LIMIT_MIB / 4) << 10)) >> 10
        });
        println!("{after}: {peaks:?} MiB");
        assert!(peaks.iter().all(|peak| *peak <= LIMIT_MIB * 5 / 4), "{after}: {peaks:?} MiB");
    }
}

fn begin_read(address: Ipv4Addr, path: &str) -> Connection {
    let mut reader =
        Connection::open(address).expect("a connection").with_read_timeout(4 * AGENT_TIMEOUT).expect("a connection");
    reader.send(format!("GET {path} HTTP/1.1\r\nHost: agent\r\n\r\n").as_bytes()).expect("an open connection");
    reader
}

/// Returns how many readers got their response. The others must be told to retry, or be disconnected.
fn read_slowly(address: Ipv4Addr, path: &str) -> usize {
    let gate = RwLock::new(());
    let (begun, heads) = mpsc::channel();
    let read = |number: usize| {
        // With a parameter of its own, each reader misses the caches.
        let mut reader = begin_read(address, &format!("{path}dc=dc1&reader={number}"));
        let head = reader.read_response_head().expect("a response");
        begun.send(()).expect("the test waits");
        assert!(head.status == 200 || head.status == 503 && head.header("retry-after").is_some(), "{path}: {head:?}");
        drop(gate.read());
        head.status == 200 && (path.contains("stream&") || reader.read_body(head).is_ok())
    };
    thread::scope(|scope| {
        let closed = gate.write();
        let mut readers = Vec::from_iter((0..BURST).map(|number| scope.spawn(move || read(number))));
        heads.recv_timeout(4 * AGENT_TIMEOUT).expect("a response");
        for number in BURST..READERS {
            readers.push(scope.spawn(move || read(number)));
            heads.recv_timeout(4 * AGENT_TIMEOUT).expect("a response");
        }
        (1..BURST).map_while(|_| heads.recv_timeout(STALL).ok()).for_each(drop);
        drop(closed);
        readers.into_iter().map(|reader| usize::from(reader.join().expect("the reader passes"))).sum()
    })
}

/// The routes whose response is large, each ready for a further parameter.
fn large_routes(server: &Agent) -> Vec<String> {
    let fill_in = |part: &'static str| match part {
        ":state" => "any",
        _ if part.starts_with(':') => "big",
        _ => part,
    };
    let patterns = ROUTES.lines().filter_map(|line| line.strip_prefix("| `GET ")?.split('`').next());
    let paths = patterns.map(|pattern| Vec::from_iter(pattern.split('/').map(fill_in)).join("/") + "?");
    let is_large = |path: &String| {
        let head = begin_read(server.address, &format!("{path}wait=1ms")).read_response_head().expect("a response");
        head.header("content-length").is_some_and(|length| length.parse::<usize>().expect("a number") > 200_000)
    };
    VARIANTS.map(str::to_owned).into_iter().chain(paths.filter(is_large)).collect()
}

/// Reads one route in every `step`, each at `count` of the agents, taking them in turn.
fn read_routes(step: usize, count: usize, records: usize) {
    let agents = Agents::start();
    large_state::fill(&agents.all[0], records);
    let routes = large_routes(&agents.all[0]);
    assert!(routes.len() > 25, "{routes:?}");
    for (turn, path) in routes.iter().step_by(step).enumerate() {
        for place in (turn..turn + count).map(|place| place % agents.all.len()) {
            let served = read_slowly(agents.all[place].address, path);
            agents.assert_peaks_near_limit(&format!("{served} reads of {path} at agent {place}"));
            assert!(served > 0, "{path}");
        }
    }
}

#[test]
fn slow_readers_keep_the_agents_near_their_memory_limit() {
    read_routes(4, 1, 10);
}

mod variations {
    #[test]
    fn slow_readers_of_every_route_at_every_agent() {
        super::read_routes(1, 3, 30);
    }
}

#[test]
fn stalled_readers_do_not_starve_other_requests() {
    let agents = Agents::start();
    large_state::put_keys(&agents.all[0]);
    let session = send(&agents.all[0], "PUT", "session/create", json!({"TTL": "1h"}));
    let path = "/v1/kv/big/?recurse&dc=dc1";
    for agent in &agents.all {
        let mut stalled = Vec::from_iter((0..READERS).map(|_| begin_read(agent.address, path)));
        stalled.iter_mut().for_each(|reader| drop(reader.read_response_head().unwrap()));
        send(agent, "PUT", &format!("session/renew/{}?dc=dc1", session["ID"].as_str().unwrap()), "");
        send(agent, "PUT", "kv/small?dc=dc1", "1");
        let list = poll_until(4 * AGENT_TIMEOUT, "a complete list", || {
            serde_json::from_slice::<Vec<serde_json::Value>>(&request(agent.address, "GET", path, b"").body).ok()
        });
        assert_eq!(list.len(), KEYS);
        agents.assert_peaks_near_limit("stalled readers");
    }
}

#[test]
fn stalled_readers_do_not_fill_the_connection_to_another_datacenter() {
    let agents = Agents::start();
    let [server, _, remote] = &agents.all;
    send(server, "PUT", "kv/big/0", "v".repeat(380_000));
    send(server, "PUT", "kv/big/1", "v".repeat(380_000));
    let mut stalled = Vec::new();
    for _ in 0..24 {
        let mut reader = begin_read(remote.address, "/v1/kv/big/?recurse&dc=dc1");
        assert_eq!(reader.read_response_head().unwrap().status, 200);
        stalled.push(reader);
    }
    assert_eq!(get(remote.address, "/v1/kv/big/0?dc=dc1")[0]["Key"], "big/0");
}

#[test]
fn a_transaction_whose_results_exceed_the_memory_is_refused_before_it_writes() {
    let agents = Agents::start();
    let [server, client, _] = &agents.all;
    large_state::put_keys(server);
    let run = |trees: usize| {
        let mut ops = vec![json!({"KV": {"Verb": "get-tree", "Key": "big/"}}); trees];
        ops.push(json!({"KV": {"Verb": "set", "Key": "done"}}));
        let status = request(client.address, "PUT", "/v1/txn", json!(ops).to_string().as_bytes()).status;
        (status, request(server.address, "GET", "/v1/kv/done", b"").status)
    };
    assert_eq!([run(24), run(2)], [(503, 404), (200, 200)]);
    agents.assert_peaks_near_limit("transactions");
}

#[test]
fn a_watcher_of_mesh_instances_at_a_client_ignores_other_services() {
    let agents = Agents::start();
    let [server, client, _] = &agents.all;
    let register = |name: &str| {
        let service = json!({"Service": name, "Connect": {"Native": true}});
        send(server, "PUT", "catalog/register", json!({"Node": "n", "Address": "127.0.0.1", "Service": service}));
    };
    let index = || {
        let response = request(client.address, "GET", "/v1/health/connect/web?cached", b"");
        response.header("x-consul-index").unwrap().to_owned()
    };
    let first = index();
    let mut watcher = begin_read(client.address, &format!("/v1/health/connect/web?index={first}"));
    assert_eq!(index(), first);
    register("other");
    poll_until(AGENT_TIMEOUT, "a newer index", || (index() != first).then_some(()));
    register("web");
    assert!(watcher.read_response().unwrap().text().contains("\"web\""));
}
