//! Views and `?cached`: on a client agent, and across site connections and WAN federation.

use std::path::Path;
use std::thread::JoinHandle;

use real::address::unique_address;
use real::agent::{Agent, Binary};
use real::http::{Connection, Response};
use rustix::process::Signal;
use serde_json::json;

use crate::authorization::api::{
    Api, ROOT_TOKEN, default_deny_acl_flag, dig, eventually, root_token_flag, start_default_deny_server,
};

const READ_ALL_RULES: &str = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;

/// Starts a server and a client agent with ACLs. Returns both agents, and for each an `Api` that uses the management
/// token.
fn start_server_and_client(directory: &Path) -> ([Agent; 2], [Api; 2]) {
    let (server, root) = start_default_deny_server(Binary::Lictor, &[]);
    let acl = default_deny_acl_flag(&format!("tokens {{ agent = {ROOT_TOKEN:?} }}"));
    let flags = [&acl, r#"-hcl=performance { rpc_hold_timeout = "1s" }"#];
    let mut client = Agent::start_member(directory, "c1", unique_address(), &[root.address], &flags);
    client.wait_for_line("Synced node info");
    let local = root.for_agent(&client);
    ([server, client], [root, local])
}

fn register_web_instance(root: &Api, number: usize, status: &str) {
    let service = json!({"Service": "web", "Tags": [format!("v{}", number % 2)], "Connect": {"Native": true}});
    let check = json!({"Name": "alive", "ServiceID": "web", "Status": status});
    let body = json!({"Node": format!("n{number}"), "Address": format!("10.0.0.{number}"), "Service": service, "Check": check});
    root.call_ok(&format!("PUT catalog/register {body}"));
}

fn read_metric(root: &Api, series: &str) -> u64 {
    let text = root.call("GET agent/metrics?format=prometheus").text();
    // Match on the suffix, because gauge names include the host name.
    let mut samples = text.lines().filter_map(|line| line.split_once(' '));
    let value = samples.find(|(name, _)| name.ends_with(&format!("_{series}")));
    value.map_or(0, |(_, value)| value.parse().expect("a whole number"))
}

const LIVE_VIEWS_METRIC: &str = r#"view_count{state="live"}"#;

fn consul_index(response: &Response) -> u64 {
    response.header("x-consul-index").and_then(|index| index.parse().ok()).expect("an index")
}

/// Starts a blocking query.
fn watch(api: &Api, query: &str, index: u64) -> JoinHandle<Response> {
    let api = api.clone();
    let line = format!("GET {query}&index={index}");
    std::thread::spawn(move || api.call(&line))
}

#[track_caller]
fn assert_same_response(actual: &Response, expected: &Response) {
    assert_eq!((actual.status, actual.text()), (expected.status, expected.text()));
    for name in ["index", "knownleader", "effective-consistency", "results-filtered-by-acls"] {
        let name = format!("x-consul-{name}");
        assert_eq!(actual.header(&name), expected.header(&name), "{name}");
    }
}

fn get_with_cache_control(api: &Api, path: &str, directives: &str) -> Response {
    let mut connection = Connection::open(api.address).expect("the agent listens");
    let headers = format!("Host: agent\r\nX-Consul-Token: {}\r\nCache-Control: {directives}", api.secret);
    connection.send(format!("GET /v1/{path} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).expect("an open connection");
    connection.read_response().expect("a response")
}

#[test]
fn watchers_on_a_client_agent_share_one_incremental_update_from_the_server() {
    let directory = tempfile::tempdir().unwrap();
    let (_agents, [root, local]) = start_server_and_client(directory.path());
    (0..100).for_each(|number| register_web_instance(&root, number, "passing"));
    let before = consul_index(&local.call("GET health/service/web?cached"));
    eventually("subscription", || read_metric(&local, LIVE_VIEWS_METRIC) == 1);
    let [received, forwarded, hits] =
        ["view_received_bytes", "client_rpc", "view_hits"].map(|name| read_metric(&local, name));
    let queries = ["passing", "tag=v1", "stale", "filter=Node.Node!=n3", "pretty"];
    let queries = queries.map(|query| format!("health/service/web?{query}"));
    let watchers: Vec<_> = queries.iter().cycle().take(10).map(|query| (query, watch(&local, query, before))).collect();

    register_web_instance(&root, 7, "critical");

    for (query, watcher) in watchers {
        assert_same_response(&watcher.join().unwrap(), &root.call(&format!("GET {query}")));
    }
    assert!(read_metric(&local, "view_received_bytes") - received < 1024);
    assert!(read_metric(&local, "client_rpc") - forwarded < 10);
    assert_eq!(
        [LIVE_VIEWS_METRIC, "view_snapshots", "view_hits"].map(|series| read_metric(&local, series)),
        [1, 1, hits + 10]
    );
    assert_same_response(&local.call("GET health/connect/web?index=1"), &root.call("GET health/connect/web"));
    for invalid in ["passing=maybe&index=1", "filter=(&cached", "cached&consistent", "ns=other&cached"] {
        let line = format!("GET health/service/web?{invalid}");
        assert!(root.call_for_status(&line) >= 400, "{invalid}");
        assert_same_response(&local.call(&line), &root.call(&line));
    }
    assert_eq!([&root, &local].map(|api| api.call_for_status("GET internal/view")), [403, 403]);
}

#[test]
fn a_view_advances_its_index_without_waking_watchers_when_another_service_changes() {
    let directory = tempfile::tempdir().unwrap();
    let (_agents, [root, local]) = start_server_and_client(directory.path());
    register_web_instance(&root, 1, "passing");
    let paths = ["health/connect/web?cached", "health/service/missing?cached"];
    let index_at = |api: &Api, path: &str| consul_index(&api.call(&format!("GET {path}")));
    let before = paths.map(|path| index_at(&local, path));
    eventually("subscriptions", || read_metric(&local, LIVE_VIEWS_METRIC) == 2);
    let mut watcher = Connection::open(local.address).unwrap();
    let query = format!("/v1/health/connect/web?index={}&token={ROOT_TOKEN}", before[0]);
    watcher.send(format!("GET {query} HTTP/1.1\r\nHost: agent\r\n\r\n").as_bytes()).unwrap();

    root.call_ok(r#"PUT catalog/register {"Node": "other", "Address": "10.0.1.1", "Service": {"Service": "db"}}"#);
    root.call_ok(r#"PUT catalog/deregister {"Node": "other"}"#);

    for (path, before) in paths.into_iter().zip(before) {
        assert!(index_at(&root, path) > before, "{path}");
        eventually("the server's index", || index_at(&local, path) == index_at(&root, path));
    }
    register_web_instance(&root, 1, "critical");
    assert_same_response(&watcher.read_response().unwrap(), &root.call("GET health/connect/web"));
}

#[test]
fn a_cached_view_is_updated_when_the_permissions_of_its_token_change() {
    let directory = tempfile::tempdir().unwrap();
    let ([server, client], [root, _]) = start_server_and_client(directory.path());
    (0..3).for_each(|number| register_web_instance(&root, number, "passing"));
    let reader = root.create_token_with_policy("reader", READ_ALL_RULES).for_agent(&client);
    let watcher = watch(&reader, "health/service/web?", consul_index(&reader.call("GET health/service/web?cached")));

    root.set_rules("reader", &format!(r#"{READ_ALL_RULES} node "n1" {{ policy = "deny" }}"#));
    let filtered = watcher.join().unwrap();
    assert_eq!(filtered.header("x-consul-results-filtered-by-acls"), Some("true"));
    assert_same_response(&filtered, &reader.for_agent(&server).call("GET health/service/web"));

    let watcher = watch(&reader, "health/service/web?", consul_index(&filtered));
    root.delete_token(&reader);
    assert_eq!(watcher.join().unwrap().status, 403);
    assert_eq!(reader.call_for_status("GET health/service/web?cached"), 403);
    server.kill();
    for mode in ["cached", "stale"] {
        assert_eq!(reader.call_for_status(&format!("GET health/service/web?{mode}")), 500);
    }
}

#[test]
fn a_client_agent_answers_dns_from_its_cached_view_even_during_a_server_outage() {
    let directory = tempfile::tempdir().unwrap();
    let ([server, client], [root, local]) = start_server_and_client(directory.path());
    local.set_agent_token("dns", &root);
    register_web_instance(&root, 1, "passing");
    assert_eq!(dig(&client, "web.service.consul"), "10.0.0.1");
    eventually("subscription", || read_metric(&local, LIVE_VIEWS_METRIC) == 1);
    register_web_instance(&root, 2, "passing");
    register_web_instance(&root, 1, "critical");
    eventually("new answer", || dig(&client, "web.service.consul") == "10.0.0.2");

    let hits = read_metric(&local, "view_hits");
    assert_eq!(["v0.web.service.consul", "v1.web.service.dc1.consul"].map(|name| dig(&client, name)), ["10.0.0.2", ""]);
    assert_eq!(read_metric(&local, "view_hits"), hits + 2);

    server.kill();
    eventually("failed subscription", || read_metric(&local, LIVE_VIEWS_METRIC) == 0);
    assert_eq!(dig(&client, "web.service.consul"), "10.0.0.2");
}

#[test]
fn cached_responses_report_their_age_while_the_server_is_frozen() {
    let directory = tempfile::tempdir().unwrap();
    let ([server, _client], [root, local]) = start_server_and_client(directory.path());
    let lines = ["GET health/service/web?cached", "GET catalog/service/web?cached"];
    let status = |response: Response| ["x-cache", "age"].map(|name| response.header(name).unwrap_or("").to_owned());
    assert_eq!(lines.map(|line| status(local.call(line))), [["MISS", "0"]; 2]);
    eventually("subscriptions", || read_metric(&local, LIVE_VIEWS_METRIC) == 2);
    assert_eq!(lines.map(|line| status(local.call(line))), [["HIT", "0"]; 2]);
    register_web_instance(&root, 1, "passing");
    eventually("refresh", || lines.iter().all(|line| local.call(line).text().contains("10.0.0.1")));

    server.signal(Signal::STOP);
    for line in lines {
        eventually("an age", || status(local.call(line))[1] != "0");
        let outdated = local.call(line);
        assert!(outdated.text().contains("10.0.0.1"));
        assert_eq!((outdated.header("x-cache"), outdated.header("x-consul-knownleader")), (Some("HIT"), Some("false")));
    }
    assert_eq!(local.call_for_status("GET health/service/web?index=1"), 500);

    server.signal(Signal::CONT);
    eventually("resumed subscriptions", || lines.iter().all(|line| status(local.call(line)) == ["HIT", "0"]));
}

#[test]
fn cache_control_applies_to_prepared_queries() {
    let directory = tempfile::tempdir().unwrap();
    let ([server, _client], [root, local]) = start_server_and_client(directory.path());
    root.call_ok(r#"POST query {"Name": "q", "Service": {"Service": "web"}}"#);
    let execute = |directives| {
        let response = get_with_cache_control(&local, "query/q/execute?cached", directives);
        (response.status, response.header("x-cache").unwrap_or("").to_owned(), response.text().contains("10.0.0.1"))
    };
    assert_eq!(execute(""), (200, "MISS".into(), false));
    register_web_instance(&root, 1, "passing");
    assert_eq!(execute("max-age=600"), (200, "HIT".into(), false));
    assert_eq!(execute("must-revalidate"), (200, "MISS".into(), true));
    assert_eq!(execute("max-age=soon").0, 400);

    server.kill();
    assert_eq!(execute(""), (200, "HIT".into(), true));
    assert_eq!(execute("max-age=0").0, 500);
    assert_eq!(execute("max-age=0, stale-if-error=600"), (200, "HIT".into(), true));
}

#[test]
fn identical_blocking_queries_share_one_server_request_but_time_out_independently() {
    let directory = tempfile::tempdir().unwrap();
    let (_agents, [root, local]) = start_server_and_client(directory.path());
    let denied = Api { address: local.address, ..root.create_token_with_policy("denied", READ_ALL_RULES) };
    // Watchers can share a server request only if they arrive before the key changes. Retry until enough watchers
    // arrive in time.
    eventually("a shared response", || {
        root.call_ok("PUT kv/a old");
        let before = root.call("GET kv/a?raw");
        let watchers: Vec<_> = (0..5).map(|_| watch(&local, "kv/a?raw", consul_index(&before))).collect();
        assert_same_response(&watch(&local, "kv/a?raw&wait=200ms", consul_index(&before)).join().unwrap(), &before);
        assert_eq!(watch(&denied, "kv/a?raw&wait=1s", consul_index(&before)).join().unwrap().status, 403);
        root.call_ok("PUT kv/a new");
        watchers
            .into_iter()
            .for_each(|watcher| assert_same_response(&watcher.join().unwrap(), &root.call("GET kv/a?raw")));
        read_metric(&local, "view_shared_queries") >= 4
    });
}

/// Starts the only server of `dc2`, which joins `dc1` with an invitation. `kind` is the flag of `lictor invite` that
/// selects the type of invitation.
fn start_remote_datacenter(directory: &Path, hub: &Agent, kind: &str) -> (Agent, Api) {
    let (invited, output) = hub.run_cli(&["invite", kind, &format!("-token={ROOT_TOKEN}")]);
    assert!(invited, "{output}");
    let join = format!("-retry-join-wan={}", output.lines().next().expect("the invitation"));
    let flags = ["-server", "-bootstrap", "-datacenter=dc2", &join, &default_deny_acl_flag(""), &root_token_flag()];
    let agent = Agent::start_member(directory, "s2", unique_address(), &[], &flags);
    let root = Api::of(&agent, ROOT_TOKEN);
    eventually("HTTP API", || Connection::open(agent.address).is_ok());
    eventually("WAN connection", || root.call_for_status("GET catalog/nodes?dc=dc1") == 200);
    (agent, root)
}

/// Registers 100 instances of `web` in `dc1`, and changes one of them while the remote datacenter watches the service.
/// Returns the index after the change.
fn assert_remote_watch_sees_change(root: &Api, remote: &Api) -> u64 {
    (0..100).for_each(|number| register_web_instance(root, number, "passing"));
    let snapshot = remote.call("GET health/service/web?dc=dc1&cached");
    eventually("subscription", || read_metric(remote, LIVE_VIEWS_METRIC) == 1);
    let received = read_metric(remote, "view_received_bytes");
    assert!(received > 0 && received * 20 < snapshot.body.len() as u64, "{received}");
    let watcher = watch(remote, "health/service/web?dc=dc1&passing", consul_index(&snapshot));
    register_web_instance(root, 7, "critical");
    let changed = watcher.join().expect("the watcher gets a response");
    assert_same_response(&changed, &remote.call("GET health/service/web?dc=dc1&passing"));
    assert!(read_metric(remote, "view_received_bytes") - received < 512);
    consul_index(&changed)
}

#[test]
fn a_federated_server_serves_its_latest_remote_data_while_the_other_datacenter_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let (dc1, root) = start_default_deny_server(Binary::Lictor, &[]);
    let (_dc2, remote) = start_remote_datacenter(directory.path(), &dc1, "-wan");
    let latest = assert_remote_watch_sees_change(&root, &remote);
    dc1.signal(Signal::TERM);
    dc1.wait();
    let stale = remote.call("GET health/service/web?dc=dc1&tag=v1&stale");
    assert_eq!(
        (stale.status, consul_index(&stale), stale.header("x-consul-knownleader")),
        (200, latest, Some("false"))
    );
}

#[test]
fn a_site_can_watch_only_the_hub_services_that_acls_allow() {
    let directory = tempfile::tempdir().unwrap();
    let (hub, root) = start_default_deny_server(Binary::Lictor, &[]);
    let (_site, remote) = start_remote_datacenter(directory.path(), &hub, "-site");
    let allow = |rules: &str| root.call_ok(&format!("PUT sites/policy/all {}", json!({"Rules": rules})));
    allow(READ_ALL_RULES);
    let latest = assert_remote_watch_sees_change(&root, &remote);

    let reader = remote.create_token_with_policy("reader", READ_ALL_RULES);
    let watcher = watch(&reader, "health/service/web?dc=dc1", latest);
    eventually("second subscription", || read_metric(&remote, LIVE_VIEWS_METRIC) == 2);
    remote.delete_token(&reader);
    assert_eq!(watcher.join().unwrap().status, 403);
    assert_eq!(reader.call_for_status("GET health/service/web?dc=dc1&cached"), 403);

    let watcher = watch(&remote, "health/service/web?dc=dc1", latest);
    allow(r#"service "other" { policy = "read" }"#);
    assert_eq!(watcher.join().unwrap().text().trim(), "[]");
}

#[test]
fn a_cached_response_reports_its_age_while_the_cluster_has_no_leader() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [unique_address(), unique_address()];
    let start = |name, address, flags: &[&str]| Agent::start_member(directory.path(), name, address, &addresses, flags);
    let flags = ["-server", "-bootstrap-expect=2", r#"-hcl=performance { rpc_hold_timeout = "1s" }"#];
    let first = start("s1", addresses[0], &flags);
    let second = start("s2", addresses[1], &flags);
    let mut client = start("c1", unique_address(), &flags[2..]);
    client.wait_for_line("Synced node info");
    let get = |agent: &Agent, path: &str| real::http::request(agent.address, "GET", path, b"");
    let cached = || get(&client, "/v1/catalog/services?cached");
    eventually("a view", || cached().header("x-cache") == Some("HIT"));
    let query = format!("GET /v1/kv/absent?index={}", consul_index(&get(&first, "/v1/kv/absent")));
    let mut waiting = Connection::open(first.address).unwrap();
    waiting.send(format!("{query} HTTP/1.1\r\nHost: agent\r\n\r\n").as_bytes()).unwrap();

    second.kill();

    assert_eq!(waiting.read_response().unwrap().status, 500);
    eventually("an outdated view", || cached().header("x-consul-knownleader") == Some("false"));
    assert_ne!(cached().header("age"), Some("0"));
}
