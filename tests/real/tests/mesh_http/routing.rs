//! Routers, splitters, load balancing, retries, limits and exposed paths.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use real::http::get;

use super::*;

fn service_router_entry(routes: &[(Value, Value)]) -> Value {
    let route = |(http, destination): &(Value, Value)| json!({"Match": {"HTTP": http}, "Destination": destination});
    json!({"Kind": "service-router", "Name": "api", "Routes": routes.iter().map(route).collect::<Vec<_>>()})
}

fn upstream_defaults(defaults: &Value) -> Value {
    json!({"Kind": "service-defaults", "Name": "web", "UpstreamConfig": {"Defaults": defaults}})
}

/// Starts a mesh with two instances of `api` that both receive requests.
fn start_mesh_with_two_instances() -> (Mesh, [Backend; 2]) {
    let mesh = Mesh::start();
    let backends = ["a", "b"].map(|id| mesh.add_instance("api", id));
    mesh.wait_for_instance("GET /", "a");
    mesh.wait_for_instance("GET /", "b");
    (mesh, backends)
}

#[test]
fn a_service_router_applies_the_settings_of_the_matching_route() {
    let mut mesh = Mesh::start();
    let _backends = [mesh.add_instance("api", "api"), mesh.add_instance("admin", "admin")];
    let admin = json!({
        "Service": "admin", "PrefixRewrite": "/v2/", "ResponseHeaders": {"Add": {"X-Route": "admin"}},
        "RequestHeaders": {"Set": {"X-Team": "ops"}, "Remove": ["X-Secret"]},
    });
    mesh.write_config_entry(&service_router_entry(&[
        (json!({"PathPrefix": "/admin/", "Methods": ["GET"]}), admin),
        (
            json!({"PathExact": "/hang", "Header": [{"Name": "X-Idle", "Present": true}]}),
            json!({"IdleTimeout": "100ms"}),
        ),
        (json!({"PathExact": "/hang"}), json!({"RequestTimeout": "100ms"})),
    ]));
    mesh.wait_for_instance("GET /admin/", "admin");
    mesh.wait_for_instance("POST /admin/", "api");

    let response = mesh.send("GET /admin/users?page=2", "X-Secret: 1\r\nX-Team: dev\r\nX-MiXed: case\r\n");
    let echo = response.text();
    assert!(echo.starts_with("GET /v2/users?page=2 HTTP/1.1\r\n") && echo.contains("X-MiXed: case"), "{echo}");
    assert!(echo.contains(": ops\r\n") && !echo.contains("X-Secret") && !echo.contains(": dev\r\n"), "{echo}");
    assert_eq!(response.header("x-route"), Some("admin"));
    assert_eq!(responding_instance_id(&mesh.send("GET /admin/../other", "")), "api");
    assert_eq!(["GET /admin/..%2fother", "GET /admin/..;/other"].map(|target| mesh.send(target, "").status), [400; 2]);
    assert_eq!(["", "X-Idle: 1\r\n"].map(|headers| mesh.send("GET /hang", headers).status), [504, 504]);

    let metrics = get(mesh.agent.address, "/v1/agent/metrics");
    let is_errors = |gauge: &&Value| gauge["Name"].as_str().unwrap().ends_with("mesh.upstream.errors");
    let errors = metrics["Gauges"].as_array().unwrap().iter().find(is_errors).unwrap();
    assert_eq!(errors["Labels"], json!({"service": "web", "upstream": "api"}));
    assert!(errors["Value"].as_f64().unwrap() >= 2.0, "{errors}");

    let logs = json!({"Enabled": true});
    mesh.write_config_entry(
        &json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}, "AccessLogs": logs}),
    );
    let line = poll_until(AGENT_TIMEOUT, "an access log entry", || {
        mesh.send("GET /logged?secret=1", "");
        mesh.agent.output_lines().iter().find(|line| line.contains("/logged")).cloned()
    });
    assert!(line.contains("status=200") && !line.contains("secret"), "{line}");
}

#[test]
fn the_debug_log_uses_the_same_request_id_throughout_a_proxied_request() {
    let mut mesh = Mesh::start_with_flags(&["-log-level=debug"]);
    let _backend = mesh.add_instance("api", "a");
    mesh.wait_for_instance("GET /reset/secret", "a");

    let selected = mesh.agent.wait_for_line("selected an instance: upstream=api");
    let id = selected.split_once("request_id=").expect("the line has a request ID").1[..16].to_owned();
    let last = poll_until(AGENT_TIMEOUT, "the request's last line", || {
        let is_last = |line: &&String| line.contains("Proxied request finished") && line.contains(&id);
        mesh.agent.output_lines().iter().find(is_last).cloned()
    });
    assert!(last.contains("to=api method=GET status=") && !last.contains("secret"), "{last}");
}

#[test]
fn a_post_is_retried_only_if_the_route_enables_retries() {
    let (mesh, backends) = start_mesh_with_two_instances();
    let received = |prefix: &str| backends.iter().map(|backend| backend.request_count(prefix)).sum::<usize>();
    assert_eq!(mesh.send_to(UPSTREAM_PORT, "POST /drop", "", "order").unwrap().status, 502);
    assert_eq!(received("POST /drop"), 1);

    backends[0].state.is_failing.store(true, Ordering::Relaxed);
    let statuses: BTreeSet<u16> = (0..4).map(|_| mesh.send("POST /once", "").status).collect();
    assert_eq!((statuses, received("POST /once")), ([200, 500].into(), 4));

    let retry = json!({"RetryOnStatusCodes": [500], "ResponseHeaders": {"Set": {"X-Route": "retry"}}});
    mesh.write_config_entry(&service_router_entry(&[(json!({"PathPrefix": "/"}), retry)]));
    mesh.wait_for_response("GET /", "", |response| response.header("x-route").is_some());
    for _ in 0..4 {
        let response = mesh.send_to(UPSTREAM_PORT, "POST /retried", "", "order").unwrap();
        assert!(
            responding_instance_id(&response) == "b" && response.text().ends_with("\r\n\r\norder"),
            "{}",
            response.text()
        );
    }
    assert_eq!(backends.each_ref().map(|backend| backend.request_count("POST /retried")), [2, 4]);
}

#[test]
fn an_undelivered_request_is_sent_to_another_instance() {
    let (mesh, backends) = start_mesh_with_two_instances();
    // No service listens on the discard port.
    mesh.register("api", "a", 9, json!({}));
    poll_until(AGENT_TIMEOUT, "the new port", || {
        (0..2).all(|_| responding_instance_id(&mesh.send("GET /", "")) == "b").then_some(())
    });
    for _ in 0..4 {
        assert!(mesh.send_to(UPSTREAM_PORT, "POST /order", "", "body").unwrap().text().ends_with("\r\n\r\nbody"));
    }
    assert_eq!(backends[1].request_count("POST /order"), 4);
}

#[test]
fn a_hash_policy_keeps_a_user_on_one_instance() {
    let (mesh, _backends) = start_mesh_with_two_instances();
    let cookie = json!({"Field": "cookie", "FieldValue": "id", "CookieConfig": {"Session": true}});
    let policies = json!([{"Field": "header", "FieldValue": "X-User", "Terminal": true}, cookie]);
    let balancer = json!({"Policy": "maglev", "HashPolicies": policies});
    mesh.write_config_entry(&json!({"Kind": "service-resolver", "Name": "api", "LoadBalancer": balancer}));
    let first = mesh.wait_for_response("GET /", "", |response| response.header("set-cookie").is_some());

    let instances = |headers: &str| -> BTreeSet<String> {
        (0..3).map(|_| responding_instance_id(&mesh.send("GET /", headers)).to_owned()).collect()
    };
    let cookie = first.header("set-cookie").unwrap().split(';').next().unwrap();
    assert_eq!(instances(&format!("Cookie: {cookie}\r\n")), [responding_instance_id(&first).to_owned()].into());
    let by_user: BTreeSet<_> = (0..40).map(|user| instances(&format!("X-User: {user}\r\n"))).collect();
    assert_eq!(by_user, [["a".to_owned()].into(), ["b".to_owned()].into()].into());
}

#[test]
fn a_passive_health_check_ejects_a_failing_instance_but_not_the_last_one() {
    let (mesh, backends) = start_mesh_with_two_instances();
    backends[0].state.is_failing.store(true, Ordering::Relaxed);
    let check = json!({"MaxFailures": 2, "BaseEjectionTime": "1h", "MaxEjectionPercent": 100});
    mesh.write_config_entry(&upstream_defaults(&json!({"PassiveHealthCheck": check})));
    poll_until(AGENT_TIMEOUT, "an ejection", || (0..6).all(|_| mesh.send("GET /", "").status == 200).then_some(()));

    backends[1].state.is_failing.store(true, Ordering::Relaxed);
    assert!((0..6).all(|_| !responding_instance_id(&mesh.send("GET /", "")).is_empty()));
}

#[test]
fn requests_beyond_the_limits_of_an_upstream_are_queued_or_rejected() {
    let mesh = Mesh::start();
    let backend = mesh.add_instance("api", "api");
    mesh.wait_for_instance("GET /", "api");
    (0..50).for_each(|_| assert_eq!(mesh.send("GET /", "").status, 200));
    assert!(backend.state.connections.load(Ordering::Relaxed) < 25);

    let mut hanging = mesh.open_connection(UPSTREAM_PORT).unwrap();
    hanging.send(b"GET /hang HTTP/1.1\r\nHost: api\r\n\r\n").unwrap();
    poll_until(AGENT_TIMEOUT, "the hanging request", || (backend.request_count("GET /hang") == 1).then_some(()));
    mesh.write_config_entry(&upstream_defaults(&json!({"Limits": {"MaxConcurrentRequests": 1}})));
    mesh.wait_for_response("GET /", "", |response| {
        response.status == 503 && response.text().contains("MaxConcurrentRequests")
    });

    mesh.write_config_entry(&upstream_defaults(&json!({"Limits": {"MaxConnections": 1, "MaxPendingRequests": 1}})));
    let (tx, responses) = std::sync::mpsc::channel();
    thread::scope(|scope| {
        let address = mesh.agent.address;
        let tx = &tx;
        for _ in 0..2 {
            // Each client repeats its request until the new limits apply.
            scope.spawn(move || {
                let send =
                    || Connection::from_stream(TcpStream::connect((address, UPSTREAM_PORT))?)?.request("GET", "/", b"");
                let is_new = |response: &Response| !response.text().contains("MaxConcurrentRequests");
                tx.send(poll_until(AGENT_TIMEOUT, "the new limits", || send().ok().filter(is_new))).unwrap();
            });
        }
        assert!(responses.recv().unwrap().text().contains("MaxPendingRequests"));
        drop(hanging);
        assert_eq!(responses.recv().unwrap().status, 200);
    });
}

#[test]
fn a_service_is_reachable_through_a_prepared_query_upstream_and_an_exposed_path() {
    let mesh = Mesh::start();
    let backend = Backend::start(mesh.agent.address, "api");
    let path = json!({"Path": "/health", "LocalPathPort": backend.port, "ListenerPort": 9300});
    mesh.register("api", "api", backend.port, json!({"Expose": {"Paths": [path]}}));
    mesh.wait_for_instance("GET /", "api");
    mesh.send_api_write("POST", "/v1/query", &json!({"Name": "nearest", "Service": {"Service": "api"}}));
    let mut upstream = mesh.upstream_definition("nearest", 9192);
    upstream["DestinationType"] = "prepared_query".into();
    mesh.register_caller(&[upstream]);

    let through_query = poll_until(AGENT_TIMEOUT, "the query's instance", || {
        mesh.send_to(9192, "GET /", "", "").ok().filter(|one| one.status == 200)
    });
    assert!(through_query.text().contains("/svc/web"), "{}", through_query.text());
    let forged = "X-Forwarded-Client-Cert: forged\r\n";
    let exposed = poll_until(AGENT_TIMEOUT, "the exposed path", || mesh.send_to(9300, "GET /health", forged, "").ok());
    assert!(exposed.status == 200 && !exposed.text().contains("forged"), "{}", exposed.text());
    for other in ["GET /", "GET /health/../admin", "GET /healthz"] {
        assert_eq!(mesh.send_to(9300, other, "", "").unwrap().status, 404, "{other}");
    }
}

/// Clients that send GET and POST requests without a pause. Each client panics at its first failed request.
#[derive(Default)]
struct LoadGenerator {
    is_stopped: AtomicBool,
    posts: AtomicUsize,
}

impl LoadGenerator {
    fn run(&self, mut connection: Connection) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            for (method, body) in [("GET", ""), ("POST", "order")] {
                let response = connection.request(method, "/load", body.as_bytes()).expect("no connection fails");
                assert_eq!(response.status, 200, "{method}: {}", response.text());
            }
            self.posts.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A guard that stops the clients on drop. Without it, a failing test would hang, because the thread scope waits for
/// the clients.
struct StopOnDrop<'a>(&'a LoadGenerator);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

#[test]
fn no_request_is_lost_during_a_canary_rollout_with_a_ca_rotation() {
    let mesh = Mesh::start();
    let subsets =
        ["v1", "v2"].map(|name| (name.to_owned(), json!({"Filter": format!("Service.Meta.version == {name}")})));
    let subsets = serde_json::Map::from_iter(subsets);
    mesh.write_config_entry(&json!({"Kind": "service-resolver", "Name": "api", "Subsets": subsets}));
    let split = |percent: u32| {
        let marker = json!({"Set": {"X-Canary": percent.to_string()}});
        let splits = [("v1", 100 - percent), ("v2", percent)]
            .map(|(subset, weight)| json!({"ServiceSubset": subset, "Weight": weight, "ResponseHeaders": marker}));
        mesh.write_config_entry(&json!({"Kind": "service-splitter", "Name": "api", "Splits": splits}));
        mesh.wait_for_response("GET /", "", |response| response.header("x-canary") == Some(&percent.to_string()));
    };
    let mut backends = Vec::from(["v1-a", "v1-b", "v2-a"].map(|id| mesh.add_instance("api", id)));
    ["v1-a", "v1-b", "v2-a"].into_iter().for_each(|id| _ = mesh.wait_for_instance("GET /", id));
    split(0);

    let load = LoadGenerator::default();
    thread::scope(|scope| {
        let (load, _stop) = (&load, StopOnDrop(&load));
        let clients = [(); 4]
            .map(|()| mesh.open_connection(UPSTREAM_PORT).unwrap())
            .map(|open| scope.spawn(move || load.run(open)));
        let continue_load = || {
            let target = load.posts.load(Ordering::Relaxed) + 60;
            let is_done =
                || clients.iter().any(|client| client.is_finished()) || load.posts.load(Ordering::Relaxed) > target;
            poll_until(AGENT_TIMEOUT, "more requests", || is_done().then_some(()));
        };
        continue_load();
        assert_eq!(backends[2].request_count("POST"), 0);
        split(25);
        let root = json!({"Provider": "consul", "Config": crate::mesh::generate_custom_root()});
        mesh.send_api_write("PUT", "/v1/connect/ca/configuration", &root);
        continue_load();
        // Add an instance, to force new TLS handshakes after the rotation. Connections to this instance use
        // certificates from the new root.
        backends.push(mesh.add_instance("api", "v2-b"));
        mesh.wait_for_instance("GET /", "v2-b");
        mesh.send_api_write("PUT", "/v1/agent/service/deregister/v1-a", &Value::Null);
        continue_load();
        split(100);
        mesh.send_api_write("PUT", "/v1/agent/service/deregister/v1-b", &Value::Null);
        continue_load();
        assert!((0..20).all(|_| responding_instance_id(&mesh.send("GET /", "")).starts_with("v2")));
    });
    let received = backends.iter().map(|backend| backend.request_count("POST /load"));
    assert_eq!(received.sum::<usize>(), load.posts.into_inner(), "each POST arrives exactly once");
}

#[test]
fn a_proxy_retries_binding_an_upstream_port_that_is_in_use() {
    let mesh = Mesh::start();
    let _backend = mesh.add_instance("api", "api");
    let occupied = TcpListener::bind((mesh.agent.address, 9192)).unwrap();
    mesh.register_caller(&[mesh.upstream_definition("api", 9192), mesh.upstream_definition("api", 9193)]);
    let reach = |port| {
        poll_until(AGENT_TIMEOUT, "a response", || {
            mesh.send_to(port, "GET /", "", "").ok().filter(|one| one.status == 200)
        })
    };
    reach(9193);
    drop(occupied);
    reach(9192);
}
