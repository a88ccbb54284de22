//! Simulates sidecar proxies and an API gateway on client agents during an upgrade, a canary deployment and server
//! outages.
//!
//! One client agent runs the gateway `edge` and the callers `shop`, `batch` and `stranger`. The other client agent runs
//! two versions of the service `api`, whose intentions deny `stranger` and the path `/admin`.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use agent_runtime::env::{ListenAddress, Network};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

use super::clients::request_with_timeout;
use super::hosts::Host;
use super::shared_client_state::SharedClientState;
use super::sockets::HostNetwork;
use super::{Plan, World};
use crate::client::Response;
use crate::world::Report;

const SERVERS: usize = 3;

/// The host of the callers and the gateway.
const CALLER_HOST_INDEX: usize = SERVERS;

/// The index of the host that runs the service `api`.
const SERVICE_HOST_INDEX: usize = SERVERS + 1;

/// The port on which the gateway `edge` forwards requests to the service `api`. The next three constants are the
/// upstream ports through which `shop`, `batch` and `stranger` reach `api`. All four ports are on
/// [`CALLER_HOST_INDEX`].
const GATEWAY_PORT: u16 = 8080;
const SHOP_UPSTREAM_PORT: u16 = 9191;
const BATCH_UPSTREAM_PORT: u16 = 9192;
const UNAUTHORIZED_CALLER_PORT: u16 = 9193;

/// The versions of `api`, with their ports.
const VERSIONS: [(&str, u16); 2] = [("v1", 9001), ("v2", 9002)];

const SERVICE_REGISTER_PATH: &str = "/v1/agent/service/register";

/// The time limit for each step of the scenario.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The time limit for each request.
const REQUEST_TIME_LIMIT: Duration = Duration::from_secs(10);

/// The time limit for a proxy to reject a request that it cannot deliver.
const PROXY_REJECTION_TIME_LIMIT: Duration = Duration::from_secs(30);

/// The path of the requests that the intentions deny. The service must never receive such a request.
const DENIED_PATH: &str = "/denied";

/// A bug that is injected into the scenario's last step, where an agent restarts while all servers are down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// The caller's proxy does not respond.
    FrozenProxy,
    /// A denied caller reaches the service.
    ProxyBypass,
}

/// Runs one seed. Call outside a runtime.
///
/// # Panics
/// When a client panics.
pub fn run(seed: u64, bug: Option<InjectedBug>) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: SERVERS, clients: 2, ..Plan::from_seed(seed) });
    world.hosts.iter_mut().for_each(Host::enable_mesh);
    if world.boot_cluster() {
        let verdict = world.run_mesh_scenario(bug);
        world.scene.record_violation(verdict.map_err(|why| format!("mesh: {why}")));
    }
    world.report()
}

impl World {
    fn run_mesh_scenario(&mut self, bug: Option<InjectedBug>) -> Result<(), String> {
        self.configure_gateway()?;
        self.deploy_services_and_gateway()?;
        for port in [SHOP_UPSTREAM_PORT, GATEWAY_PORT] {
            self.wait_for_response_body(port, "/", "v1")?;
        }

        let is_running = Arc::new(AtomicBool::new(true));
        let load = [SHOP_UPSTREAM_PORT, GATEWAY_PORT].map(|port| {
            let address = SocketAddr::new(self.hosts[CALLER_HOST_INDEX].ip, port);
            self.people.spawn(send_load(self.scene.clone(), address, Arc::clone(&is_running)))
        });
        self.shift_traffic_during_leader_crash()?;
        self.lose_all_servers()?;
        is_running.store(false, Ordering::Relaxed);
        self.run_until(STEP_TIMEOUT, |_| load.iter().all(|task| task.is_finished()));
        for task in load {
            self.people.block_on(task).expect("clients do not panic")?;
        }

        self.put(CALLER_HOST_INDEX, "/v1/config", &intentions_entry("deny"))?;
        self.wait_for_response_body(SHOP_UPSTREAM_PORT, "/", "RBAC: access denied\n")?;
        self.restart_without_servers(bug)
    }

    fn configure_gateway(&mut self) -> Result<(), String> {
        let defaults = json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}});
        self.put(CALLER_HOST_INDEX, "/v1/config", &defaults)?;
        let listener = json!({"Name": "http", "Port": GATEWAY_PORT, "Protocol": "http"});
        let gateway = json!({"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]});
        self.put(CALLER_HOST_INDEX, "/v1/config", &gateway)
    }

    fn deploy_services_and_gateway(&mut self) -> Result<(), String> {
        let subset = |version: &str| json!({"Filter": format!("Service.Meta.version == {version}")});
        let subsets = json!({"v1": subset("v1"), "v2": subset("v2")});
        let rules = json!([{"Services": [{"Name": "api"}]}]);
        for entry in [
            json!({"Kind": "service-resolver", "Name": "api", "Subsets": subsets}),
            json!({"Kind": "http-route", "Name": "all", "Parents": [{"Name": "edge"}], "Rules": rules}),
            splitter_entry(0),
            intentions_entry("allow"),
        ] {
            self.put(CALLER_HOST_INDEX, "/v1/config", &entry)?;
        }
        self.start_services()?;
        let front = self.hosts[CALLER_HOST_INDEX].ip;
        for (name, port) in
            [("shop", SHOP_UPSTREAM_PORT), ("batch", BATCH_UPSTREAM_PORT), ("stranger", UNAUTHORIZED_CALLER_PORT)]
        {
            let upstream = json!({"DestinationName": "api", "LocalBindAddress": front, "LocalBindPort": port});
            let connect = sidecar_definition(&json!({"Upstreams": [upstream]}));
            self.put(CALLER_HOST_INDEX, SERVICE_REGISTER_PATH, &json!({"Name": name, "Port": 1, "Connect": connect}))?;
        }
        self.put(CALLER_HOST_INDEX, SERVICE_REGISTER_PATH, &json!({"Name": "edge", "Kind": "api-gateway"}))
    }

    /// Moves all traffic to version `v2` of the service `api` in steps. The leader loses power at one of the steps.
    fn shift_traffic_during_leader_crash(&mut self) -> Result<(), String> {
        let crash_at = self.scene.random_below(4);
        for (step, percent) in [10, 50, 90, 100].into_iter().enumerate() {
            self.put(CALLER_HOST_INDEX, "/v1/config", &splitter_entry(percent))?;
            if step == crash_at {
                let leader = (0..SERVERS).find(|place| self.scene.considers_itself_leader(*place)).unwrap_or_default();
                self.crash(leader, true);
            }
            let pause = Duration::from_millis(self.random.below(1000));
            self.run_for(pause);
        }
        self.heal();
        self.wait_for_response_body(GATEWAY_PORT, "/", "v2")?;
        self.run_for(Duration::from_secs(10));
        Ok(())
    }

    /// Crashes all servers and verifies that intentions still apply. The test uses two callers that have never
    /// connected: `batch` and `stranger`. No earlier decision about them can be cached.
    fn lose_all_servers(&mut self) -> Result<(), String> {
        let power_failed = self.random.below(2) == 0;
        (0..SERVERS).for_each(|place| self.crash(place, power_failed));
        let outage = Duration::from_millis(self.random.below(20_000));
        self.run_for(outage);
        for (port, path, status) in [
            (BATCH_UPSTREAM_PORT, "/", 200),
            (UNAUTHORIZED_CALLER_PORT, DENIED_PATH, 403),
            (GATEWAY_PORT, "/a/../admin", 403),
        ] {
            let address = SocketAddr::new(self.hosts[CALLER_HOST_INDEX].ip, port);
            let response = self.request(address, "GET", path, &Value::Null);
            if response.as_ref().is_none_or(|response| response.status != status) {
                return Err(format!("without servers, {path} at port {port} gets {response:?} instead of {status}"));
            }
        }
        self.heal();
        Ok(())
    }

    /// Restarts an agent while all servers are down. The agent has no data directory and therefore no intentions, so it
    /// must not deliver any request until a server is back. Callers get an error instead of waiting forever.
    fn restart_without_servers(&mut self, bug: Option<InjectedBug>) -> Result<(), String> {
        (0..SERVERS).for_each(|place| self.crash(place, false));
        self.crash(SERVICE_HOST_INDEX, false);
        self.boot(SERVICE_HOST_INDEX);
        self.start_services()?;
        self.run_for(Duration::from_secs(2));
        let mut address = SocketAddr::new(self.hosts[CALLER_HOST_INDEX].ip, UNAUTHORIZED_CALLER_PORT);
        match bug {
            Some(InjectedBug::FrozenProxy) => {
                self.hosts[CALLER_HOST_INDEX].pause_process(&self.ground, STEP_TIMEOUT, true)
            }
            Some(InjectedBug::ProxyBypass) => {
                address = SocketAddr::new(self.hosts[SERVICE_HOST_INDEX].ip, VERSIONS[0].1)
            }
            None => {}
        }
        let response =
            self.request_with_time_limit(PROXY_REJECTION_TIME_LIMIT, address, "GET", DENIED_PATH, &Value::Null);
        if response.as_ref().is_none_or(|response| response.status != 503) {
            return Err(format!("after a restart without servers, a caller gets {response:?} instead of a rejection"));
        }
        self.heal();
        self.wait_for_response_body(GATEWAY_PORT, "/", "v2")?;
        self.wait_for_response_body(UNAUTHORIZED_CALLER_PORT, DENIED_PATH, "RBAC: access denied\n")
    }

    /// Starts and registers the instances of `api`. This must be repeated after a restart, because a simulated agent
    /// does not store its registrations.
    fn start_services(&mut self) -> Result<(), String> {
        let ip = self.hosts[SERVICE_HOST_INDEX].ip;
        for (version, port) in VERSIONS {
            let network = HostNetwork { net: self.ground.net.clone(), host: ip.into() };
            let service = run_api_instance(version, self.scene.clone(), network, port);
            self.hosts[SERVICE_HOST_INDEX].life.as_ref().ok_or("the agent is down")?.spawn(service);
            let connect = sidecar_definition(&json!({"LocalServiceAddress": ip}));
            let meta = json!({"version": version});
            let service = json!({"Name": "api", "ID": version, "Port": port, "Meta": meta, "Connect": connect});
            self.put(SERVICE_HOST_INDEX, SERVICE_REGISTER_PATH, &service)?;
        }
        Ok(())
    }

    fn request(&mut self, address: SocketAddr, method: &'static str, path: &str, body: &Value) -> Option<Response> {
        self.request_with_time_limit(REQUEST_TIME_LIMIT, address, method, path, body)
    }

    fn request_with_time_limit(
        &mut self,
        limit: Duration,
        address: SocketAddr,
        method: &'static str,
        path: &str,
        body: &Value,
    ) -> Option<Response> {
        let mut client = self.scene.client_for_address("operator", address);
        let path = path.to_owned();
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let sent =
            self.people.spawn(async move { request_with_timeout(&mut client, method, &path, body, limit).await });
        self.run_until(STEP_TIMEOUT, |_| sent.is_finished());
        self.people.block_on(sent).expect("clients do not panic")
    }

    /// Repeats a request until the response satisfies a condition.
    fn retry_request_until(
        &mut self,
        address: SocketAddr,
        method: &'static str,
        path: &str,
        body: &Value,
        is_expected: impl Fn(&Response) -> bool,
    ) -> Result<(), String> {
        let deadline = self.ground.clock.deadline_us(STEP_TIMEOUT);
        loop {
            match self.request(address, method, path, body) {
                Some(response) if is_expected(&response) => return Ok(()),
                other if self.ground.clock.elapsed_us() > deadline => {
                    return Err(format!("{method} {address}{path} {body} still gets {other:?}"));
                }
                _ => {}
            }
        }
    }

    fn put(&mut self, host: usize, path: &str, body: &Value) -> Result<(), String> {
        self.retry_request_until(self.hosts[host].http_address(), "PUT", path, body, |response| response.status == 200)
    }

    fn wait_for_response_body(&mut self, port: u16, path: &str, body: &str) -> Result<(), String> {
        let address = SocketAddr::new(self.hosts[CALLER_HOST_INDEX].ip, port);
        self.retry_request_until(address, "GET", path, &Value::Null, |response| response.body == body)
    }
}

fn sidecar_definition(proxy: &Value) -> Value {
    json!({"SidecarService": {"Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}}})
}

fn splitter_entry(percent_v2: u32) -> Value {
    let splits =
        json!([{"ServiceSubset": "v1", "Weight": 100 - percent_v2}, {"ServiceSubset": "v2", "Weight": percent_v2}]);
    json!({"Kind": "service-splitter", "Name": "api", "Splits": splits})
}

fn intentions_entry(action_for_shop: &str) -> Value {
    let permissions = json!([
        {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
    ]);
    json!({"Kind": "service-intentions", "Name": "api", "Sources": [
        {"Name": "shop", "Action": action_for_shop},
        {"Name": "batch", "Action": "allow"},
        {"Name": "edge", "Permissions": permissions},
        {"Name": "*", "Action": "deny"},
    ]})
}

/// Sends POST requests, each of which must succeed. The method is POST because proxies must not retry POST requests.
async fn send_load(scene: SharedClientState, address: SocketAddr, is_running: Arc<AtomicBool>) -> Result<(), String> {
    let mut client = scene.client_for_address("load", address);
    while is_running.load(Ordering::Relaxed) {
        let response = request_with_timeout(&mut client, "POST", "/orders", "", REQUEST_TIME_LIMIT).await;
        if response.as_ref().is_none_or(|response| response.status != 200) {
            return Err(format!("a request to {address} got {response:?}"));
        }
        scene.pause(20, 200).await;
    }
    Ok(())
}

/// Runs an instance of `api` that responds with its version.
async fn run_api_instance(version: &'static str, scene: SharedClientState, network: HostNetwork, port: u16) {
    let address = ListenAddress::Tcp(SocketAddr::new(network.host.ip(), port));
    let listener = network.listen(&address).await.expect("the port is free");
    while let Ok((stream, _)) = listener.accept().await {
        let scene = scene.clone();
        let respond = move |request: hyper::Request<Incoming>| {
            if request.uri().path() == DENIED_PATH {
                scene.record_violation(Err(format!("mesh: {version} received the request of a denied caller")));
            }
            async move { Ok::<_, Infallible>(hyper::Response::new(Full::<Bytes>::from(version))) }
        };
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond));
        tokio::spawn(async move { drop(connection.await) });
    }
}
