//! Holds 5,000 simulated client agents on three servers, and kills the leader.
//!
//! Each one has the agent's own connection pool and forwarding loop, but no gossip. It holds a lock, renews its session,
//! and watches a shared key.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use agent_cluster::acl::AccessControl;
use agent_cluster::client::Servers;
use agent_cluster::rpc::{HttpHead, PeerIdentity, Pool, RequestHead, TrafficLane};
use agent_core::forwarding::{Policy, RouteNeeds, Urgency};
use agent_core::leader::autopilot::{CandidateServer, GossipServer};
use agent_core::leader::reconcile::GossipPresence;
use agent_runtime::env::Env;
use agent_runtime::telemetry::{Metrics, NamingConfig};
use hyper::StatusCode;
use hyper::body::Bytes;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::options::{Options, SystemKind};
use crate::process::read_usage;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{CONNECTION_COUNT, ERRORS, Figure, RESIDENT_MEMORY, TIME, WORST_LATENCY, bytes_to_mib};

const CLIENTS: usize = 5_000;
const RPC_PORT: u16 = 8300;
const HOLD_TIME: Duration = Duration::from_secs(7);
const SESSION: &str = r#"{"Node": "clients", "NodeChecks": [], "TTL": "15s"}"#;
const RENEWAL_INTERVAL: Duration = Duration::from_millis(7_500);

/// How long the clients are observed before and after the change of leader. It outlasts twice the sessions' TTL.
const OBSERVATION_TIME: Duration = Duration::from_secs(40);

const STEP_TIMEOUT: Duration = Duration::from_secs(120);

const RENEWAL: RouteNeeds = RouteNeeds { is_repeatable: true, needs_leader: true, urgency: Urgency::Renewal };

/// What all clients have seen.
#[derive(Default)]
struct Progress {
    locks: AtomicUsize,
    /// The number of new values of the shared key that have reached a watcher.
    updates: AtomicUsize,
    /// The number of clients that had a request fail.
    failures: AtomicUsize,
    slowest_renewal_ms: AtomicUsize,
}

/// Measures the servers under the clients, and how the clients get through a `kill -9` of the leader.
pub fn measure_many_clients(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    // All clients connect from one address.
    let arguments = ["-hcl=limits { rpc_max_conns_per_client = 20000 }".to_owned()];
    let mut cluster = Cluster::start_with_server_arguments(options, kind, LaunchMode::Durable, 0, &arguments)?;
    cluster.servers[0].caller.put("/v1/catalog/register", br#"{"Node": "clients", "Address": "192.0.2.1"}"#)?;
    cluster.servers[0].caller.put("/v1/kv/shared", b"0")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let progress = Arc::default();
    let addresses = Vec::from_iter(cluster.servers.iter().map(|server| SocketAddr::from((server.address, RPC_PORT))));
    runtime.spawn(start_clients(addresses, Arc::clone(&progress)));
    wait_for_count(&cluster.servers[0], &progress.locks, CLIENTS, "the locks")?;
    wait_for_count(&cluster.servers[0], &progress.updates, CLIENTS, "the first value")?;
    cluster.servers[0].pause(OBSERVATION_TIME);

    let leader = cluster.leader()?;
    let leader = cluster.servers.remove(leader);
    let connections = std::fs::read_dir(format!("/proc/{}/fd", leader.id()))?.count();
    let memory = read_usage(leader.id())?;
    let killed = Instant::now();
    leader.kill()?;
    let survivor = &mut cluster.servers[0];
    while survivor.caller.put("/v1/kv/shared", b"1").is_err() && killed.elapsed() < STEP_TIMEOUT {
        survivor.pause(Duration::from_millis(5));
    }
    wait_for_count(survivor, &progress.updates, 2 * CLIENTS, "the second value")?;
    let notified = killed.elapsed();
    survivor.pause(OBSERVATION_TIME);
    let locks: Vec<Value> = serde_json::from_slice(&survivor.caller.get("/v1/kv/locks/?recurse")?)?;
    let held = locks.iter().filter(|entry| entry["Session"].is_string()).count();
    let figure = |line, metric, value| Figure { line, metric, value };
    let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed) as f64;
    let figures = vec![
        figure("5 000 clients: the leader", CONNECTION_COUNT, connections as f64),
        figure("5 000 clients: the leader", RESIDENT_MEMORY, bytes_to_mib(memory.resident)),
        figure("5 000 clients: kill -9 of the leader to a write at every watcher", TIME, notified.as_secs_f64() * 1e3),
        figure("5 000 clients: renewals", WORST_LATENCY, count(&progress.slowest_renewal_ms)),
        figure("5 000 clients: failed requests", ERRORS, count(&progress.failures)),
        figure("5 000 clients: lost locks", ERRORS, (CLIENTS - held) as f64),
    ];
    runtime.shutdown_background();
    Ok(figures)
}

fn wait_for_count(server: &ProcessUnderTest, counter: &AtomicUsize, count: usize, what: &str) -> io::Result<()> {
    let started = Instant::now();
    while counter.load(Ordering::Relaxed) < count {
        if started.elapsed() > STEP_TIMEOUT {
            return Err(io::Error::other(format!("timed out waiting for {what}: {counter:?} of {count}")));
        }
        server.pause(Duration::from_millis(5));
    }
    Ok(())
}

/// Starts the clients evenly over one renewal interval.
async fn start_clients(addresses: Vec<SocketAddr>, progress: Arc<Progress>) {
    let env = Env::real();
    let metrics = Arc::new(Metrics::new(env.clock.clone(), NamingConfig::default(), &[]));
    let access = AccessControl::with_acls_disabled(env.clone());
    let candidate = |address: &SocketAddr| {
        let id = address.to_string();
        let name = address.to_string();
        let server = GossipServer { id, name, address: *address, presence: GossipPresence::Alive };
        CandidateServer { server, expect: 3, bootstrap: false, cluster: Some(1), level: 0, may_limit_requests: false }
    };
    let mut starts = tokio::time::interval(RENEWAL_INTERVAL / CLIENTS as u32);
    for number in 0..CLIENTS {
        starts.tick().await;
        let datacenter = "dc1".to_owned();
        let node = format!("client-{number}");
        let identity = PeerIdentity { datacenter, node, cluster: Arc::new(|| None), tls: Arc::default() };
        let pool = Pool::new(env.clone(), identity);
        let servers = Servers::new(env.clone(), pool, Arc::clone(&metrics), Arc::clone(&access), HOLD_TIME, 0);
        servers.set_servers(addresses.iter().map(candidate).collect());
        let client = Client { servers, progress: Arc::clone(&progress) };
        tokio::spawn(async move {
            if let Err(error) = tokio::try_join!(client.hold_lock(number), client.watch()) {
                eprintln!("client {number}: {error}");
                client.progress.failures.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
}

struct Client {
    servers: Arc<Servers>,
    progress: Arc<Progress>,
}

impl Client {
    async fn hold_lock(&self, number: usize) -> io::Result<()> {
        let session = self.send(RouteNeeds::WRITE, "PUT", "/v1/session/create", SESSION).await?;
        let session = session["ID"].as_str().unwrap_or_default();
        self.send(RouteNeeds::WRITE, "PUT", &format!("/v1/kv/locks/{number}?acquire={session}"), "").await?;
        self.progress.locks.fetch_add(1, Ordering::Relaxed);
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let sent = Instant::now();
            self.send(RENEWAL, "PUT", &format!("/v1/session/renew/{session}"), "").await?;
            self.progress.slowest_renewal_ms.fetch_max(sent.elapsed().as_millis() as usize, Ordering::Relaxed);
        }
    }

    async fn watch(&self) -> io::Result<()> {
        let mut index = 0;
        loop {
            let entries = self.send(RouteNeeds::READ, "GET", &format!("/v1/kv/shared?index={index}"), "").await?;
            let newest = entries[0]["ModifyIndex"].as_u64().unwrap_or_default();
            self.progress.updates.fetch_add(usize::from(newest > index), Ordering::Relaxed);
            index = newest;
        }
    }

    async fn send(&self, needs: RouteNeeds, method: &str, uri: &str, body: &'static str) -> io::Result<Value> {
        let policy = Policy::for_route(needs, HOLD_TIME, method == "GET");
        let lane = TrafficLane::for_http_request(needs.urgency, policy, body.as_bytes());
        let head = RequestHead::Http(HttpHead { method, uri: uri.into(), token: "", agent: "clients", peer: None });
        let call = |to| self.servers.pool.forward_http_on_lane(to, lane, &head, Bytes::from_static(body.as_bytes()));
        let response = self.servers.call_with_retries(policy, call).await.map_err(io::Error::other)?;
        match response.status {
            StatusCode::OK => Ok(serde_json::from_slice(response.body_bytes())?),
            status => {
                Err(io::Error::other(format!("{uri}: {status} {}", String::from_utf8_lossy(response.body_bytes()))))
            }
        }
    }
}
