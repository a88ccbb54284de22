//! Client agents, which manage their own services and forward other requests to any reachable server.

use std::io::{BufRead, BufReader, Lines};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{Connection, get, get_until, request};
use real::pool::poll_until;
use real::readme::blocks;
use real::tools::tools_dir;
use rustix::process::Signal;
use serde_json::Value;

fn start_server(folder: &Path, name: &str, address: Ipv4Addr, seeds: &[Ipv4Addr], expect: usize) -> Agent {
    let quick = write_config_file(folder, "quick.hcl", "performance { raft_multiplier = 1 }");
    let data_dir = format!("-data-dir={}", folder.join(name).display());
    let mut arguments = vec![format!("-node={name}"), format!("-config-file={quick}"), data_dir];
    arguments.extend(["-server".to_owned(), format!("-bootstrap-expect={expect}"), "-retry-interval=1s".to_owned()]);
    arguments.extend(seeds.iter().map(|seed| format!("-retry-join={seed}")));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Agent::start_at(address, Binary::Lictor, &arguments)
}

fn start_client(folder: &Path, name: &str, seeds: &[Ipv4Addr]) -> Agent {
    start_client_with_join_flag("retry-join", folder, name, seeds)
}

fn start_client_with_join_flag(flag: &str, folder: &Path, name: &str, seeds: &[Ipv4Addr]) -> Agent {
    let data_dir = format!("-data-dir={}", folder.join(name).display());
    let mut arguments = vec![format!("-node={name}"), data_dir, "-retry-interval=1s".to_owned()];
    arguments.extend(seeds.iter().map(|seed| format!("-{flag}={seed}")));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Agent::start_at(unique_address(), Binary::Lictor, &arguments)
}

/// Starts a server and a client that has joined it.
fn start_server_and_client(folder: &Path) -> (Agent, Agent) {
    let address = unique_address();
    let mut server = start_server(folder, "s1", address, &[], 1);
    server.wait_for_leadership();
    let mut client = start_client(folder, "c1", &[address]);
    client.wait_for_line("Adding server");
    (server, client)
}

fn put(agent: &Agent, path: &str, body: &str) -> String {
    let answer = request(agent.address, "PUT", path, body.as_bytes());
    assert_eq!(answer.status, 200, "{path}: {}", answer.text());
    answer.text().trim_end().to_owned()
}

#[test]
fn a_client_forwards_requests_to_servers_transparently() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (server, client) = start_server_and_client(folder.path());

    assert_eq!(put(&client, "/v1/kv/a%2Fb?flags=7", "value"), "true");
    assert_eq!(request(server.address, "GET", "/v1/kv/a/b?raw", b"").text(), "value");
    assert_eq!(get(client.address, "/v1/kv/a/b")[0]["Flags"], 7);
    assert_eq!(request(client.address, "GET", "/v1/kv/none", b"").status, 404);
    assert_eq!(put(&client, "/v1/kv/a/b?cas=1", "other"), "false");
    let refused = request(client.address, "PUT", "/v1/txn", b"no json");
    assert_eq!((refused.status, refused.text().starts_with("Failed to parse body")), (400, true), "{}", refused.text());
    assert_eq!(get(client.address, "/v1/status/leader"), format!("{}:8300", server.address));
    let listed = get(client.address, "/v1/agent/self");
    assert_eq!(
        (&listed["Config"]["Server"], &listed["Stats"]["consul"]["known_servers"]),
        (&false.into(), &"1".into())
    );
}

#[test]
fn a_client_registers_services_in_the_catalog_under_its_own_node() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (server, client) = start_server_and_client(folder.path());

    put(
        &client,
        "/v1/agent/service/register",
        r#"{"Name": "web", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}"#,
    );
    let found =
        get_until(server.address, "/v1/health/service/web", |found| !found.as_array().expect("a list").is_empty());
    assert_eq!((&found[0]["Node"]["Node"], &found[0]["Service"]["Port"]), (&"c1".into(), &80.into()));
    get_until(client.address, "/v1/health/service/web", |found| {
        found[0]["Checks"].as_array().is_some_and(|checks| checks.len() == 2)
    });

    put(&client, "/v1/agent/check/fail/service:web", "");
    let critical = |found: &Value| found[0]["Checks"].to_string().contains("critical");
    get_until(client.address, "/v1/health/service/web", critical);

    let session: Value = serde_json::from_str(&put(&client, "/v1/session/create", r#"{"TTL": "60s"}"#)).expect("JSON");
    let id = session["ID"].as_str().expect("an id");
    assert_eq!(get(server.address, &format!("/v1/session/info/{id}"))[0]["Node"], "c1");
    assert_eq!(get(client.address, "/v1/session/node/c1").as_array().map(Vec::len), Some(1));
    assert_eq!(put(&client, &format!("/v1/kv/lock?acquire={id}"), "x"), "true");
    put(&client, &format!("/v1/session/renew/{id}"), "");

    // Deregister the service, and then the node, directly from the catalog. The client agent restores the service with
    // its health checks. A higher `CreateIndex` shows that the entry was created again.
    let created = |found: &Value| found[0]["Service"]["CreateIndex"].as_u64();
    let before = created(&get(server.address, "/v1/health/service/web")).expect("an index");
    for gone in [r#"{"Node": "c1", "ServiceID": "web"}"#, r#"{"Node": "c1"}"#] {
        put(&server, "/v1/catalog/deregister", gone);
        get_until(server.address, "/v1/health/service/web", |found| {
            let checks = found[0]["Checks"].as_array();
            checks.is_some_and(|checks| checks.len() == 2) && created(found).is_some_and(|index| index > before)
        });
    }

    client.signal(Signal::TERM);
    let (code, said) = client.wait();
    assert_eq!(code, 0, "a client leaves when it is terminated: {said}");
    get_until(server.address, "/v1/catalog/node/c1", Value::is_null);
}

#[test]
fn a_client_serves_stale_queries_from_its_cache_when_no_server_is_reachable() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (server, client) = start_server_and_client(folder.path());
    put(&client, "/v1/kv/a", "seen");
    let before = request(client.address, "GET", "/v1/kv/a?raw", b"");
    server.kill();

    let stale = request(client.address, "GET", "/v1/kv/a?raw&stale", b"");
    assert_eq!((stale.status, stale.text().as_str()), (200, "seen"));
    assert_eq!(stale.header("x-consul-index"), before.header("x-consul-index"));
    assert_eq!(stale.header("x-consul-knownleader"), Some("false"));
    let age_ms: u64 = stale.header("x-consul-lastcontact").and_then(|ms| ms.parse().ok()).expect("an age");
    assert!(age_ms > 0);
    let fresh = request(client.address, "GET", "/v1/kv/a", b"");
    assert_eq!(fresh.status, 500, "{}", fresh.text());
    let write = request(client.address, "PUT", "/v1/kv/a", b"x");
    assert!(write.status == 500 && write.text().starts_with("rpc error"), "{}", write.text());
    // The client's local endpoints still work.
    assert!(get(client.address, "/v1/agent/services").is_object());
}

#[test]
fn no_request_through_a_client_fails_while_the_servers_restart_one_by_one() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let addresses = [unique_address(), unique_address(), unique_address()];
    let names = ["one", "two", "three"];
    let start = |place: usize| start_server(folder.path(), names[place], addresses[place], &addresses, 3);
    let mut servers: Vec<Agent> = (0..3).map(start).collect();
    for server in &mut servers {
        server.wait_for_line("agent.server: New leader elected");
    }
    let mut client = start_client(folder.path(), "c1", &addresses);
    client.wait_for_line("Adding server");

    let address = client.address;
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let load = std::thread::spawn(move || {
        let mut connection = Connection::open(address).expect("the agent accepts connections");
        let mut count = 0_u32;
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            let written = connection.request("PUT", "/v1/kv/count", count.to_string().as_bytes()).expect("an answer");
            assert_eq!((written.status, written.text().trim_end()), (200, "true"), "write {count}");
            let read = connection.request("GET", "/v1/kv/count?raw", b"").expect("an answer");
            assert_eq!((read.status, read.text()), (200, count.to_string()), "read {count}");
            count += 1;
        }
        count
    });
    let is_written = || (request(address, "GET", "/v1/kv/count", b"").status == 200).then_some(());
    poll_until(AGENT_TIMEOUT, "first write", is_written);
    let mut restarted = Vec::new();
    for (place, server) in servers.into_iter().enumerate() {
        server.signal(Signal::TERM);
        assert_eq!(server.wait().0, 1, "a server that is stopped is expected back");
        let mut again = start(place);
        again.wait_for_line("agent running!");
        // The restarted server has caught up once it can serve the key itself.
        let read = request(again.address, "GET", "/v1/kv/count?raw", b"");
        assert_eq!(read.status, 200, "{}", read.text());
        restarted.push(again);
    }
    drop(stop);
    let count = load.join().expect("no request failed");
    assert!(count > 10, "{count} while {} servers were restarted", restarted.len());
}

/// Waits until the server's health response for a service satisfies `wanted`, and returns the response.
fn wait_for_service_health(server: &Agent, name: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let path = format!("/v1/health/service/{name}?stale");
    poll_until(AGENT_TIMEOUT, "service as it should be", || {
        let answer = request(server.address, "GET", &path, b"");
        let found: Value = serde_json::from_str(&answer.text()).ok()?;
        wanted(&found).then_some(found)
    })
}

fn has_one_instance(found: &Value) -> bool {
    found.as_array().is_some_and(|list| list.len() == 1)
}

#[test]
fn running_clients_resync_their_services_to_a_wiped_server() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (first, client) = start_server_and_client(folder.path());
    put(&client, "/v1/agent/service/register", r#"{"Name": "door", "Check": {"TTL": "1h", "Status": "passing"}}"#);
    wait_for_service_health(&first, "door", has_one_instance);
    let address = first.address;
    first.kill();
    std::fs::remove_dir_all(folder.path().join("s1")).expect("nobody uses it");

    let second = start_server(folder.path(), "s1", address, &[], 1);

    poll_until(AGENT_TIMEOUT, "new server that answers", || Connection::open(address).ok());
    wait_for_service_health(&second, "door", has_one_instance);
    assert_eq!(get(client.address, "/v1/catalog/node/c1")["Services"]["door"]["Service"], "door");
}

fn assert_client_finds_moved_server(flag: &str) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let before = unique_address();
    let after = unique_address();
    let mut first = start_server(folder.path(), "s1", before, &[], 1);
    first.wait_for_leadership();
    let mut client = start_client_with_join_flag(flag, folder.path(), "c1", &[before, after]);
    client.wait_for_line("Adding server");
    put(&client, "/v1/agent/service/register", r#"{"Name": "door"}"#);
    first.kill();

    let second = start_server(folder.path(), "s1", after, &[], 1);

    client.wait_for_line(&format!("server={after}:8300"));
    wait_for_service_health(&second, "door", has_one_instance);
    poll_until(AGENT_TIMEOUT, "answer through the client", || {
        (request(client.address, "PUT", "/v1/kv/a", b"x").status == 200).then_some(())
    });
}

#[test]
fn a_client_reconnects_after_its_only_server_changes_address() {
    assert_client_finds_moved_server("retry-join");
}

#[test]
fn a_client_with_the_join_flag_reconnects_after_its_only_server_changes_address() {
    assert_client_finds_moved_server("join");
}

#[test]
fn replacing_a_client_host_leaves_no_stale_services() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (server, old) = start_server_and_client(folder.path());
    put(&old, "/v1/agent/service/register", r#"{"Name": "old", "Check": {"TTL": "1h", "Status": "passing"}}"#);
    put(&old, "/v1/agent/service/register", r#"{"Name": "door", "Port": 1}"#);
    wait_for_service_health(&server, "old", has_one_instance);
    wait_for_service_health(&server, "door", has_one_instance);
    old.kill();

    // Simulate a replacement host with the same name, an empty disk and a different address.
    std::fs::remove_dir_all(folder.path().join("c1")).expect("nobody uses it");
    let new = start_client(folder.path(), "c1", &[server.address]);
    poll_until(AGENT_TIMEOUT, "new client that answers", || Connection::open(new.address).ok());
    put(&new, "/v1/agent/service/register", r#"{"Name": "door", "Port": 2}"#);

    let at_new = |found: &Value| {
        let instance = &found[0];
        let is_new = instance["Service"]["Port"] == 2 && instance["Node"]["Address"] == new.address.to_string();
        is_new && !instance["Checks"].to_string().contains("critical")
    };
    wait_for_service_health(&server, "door", at_new);
    wait_for_service_health(&server, "old", |found| found.as_array().is_some_and(Vec::is_empty));
}

#[test]
fn streams_survive_a_server_restart() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (server, client) = start_server_and_client(folder.path());
    put(&server, "/v1/kv/app/a", "1");
    let page = include_str!("../../../docs/services/streams.md").replace("localhost:", &format!("{}:", client.address));
    let program = blocks(&page).into_iter().find(|block| block.language == "python").expect("it is in the manual");
    let url = format!("http://{}:8500/v1/kv/app/?recurse&stream", client.address);
    let mut curl = Command::new("curl");
    curl.args(["-sN", &url]);
    let mut python = Command::new(tools_dir().join("python/bin/python"));
    python.args(["-u", "-c", &program.text]);
    let mut running: Vec<(Child, Lines<BufReader<ChildStdout>>)> = [curl, python]
        .into_iter()
        .map(|mut command| {
            let mut child = command.stdout(Stdio::piped()).spawn().expect("tests/setup has installed it");
            let output = BufReader::new(child.stdout.take().expect("it is piped")).lines();
            (child, output)
        })
        .collect();
    let mut told = |key: &str| {
        for (_, output) in &mut running {
            let mut lines = output.map(|line| line.expect("text"));
            assert!(lines.any(|line| line.contains(key)), "{key} is told");
        }
    };
    told("app/a");

    let address = server.address;
    server.kill();
    let mut server = self::start_server(folder.path(), "s1", address, &[], 1);
    server.wait_for_leadership();
    put(&server, "/v1/kv/app/b", "2");

    told("app/b");
    for (mut child, _) in running {
        child.kill().expect("it still follows");
        child.wait().expect("it is our own");
    }
}
