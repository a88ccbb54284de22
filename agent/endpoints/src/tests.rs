//! In-process tests of the whole API on a single server.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_cluster::acl::AccessControl;
use agent_cluster::catalog::Catalog;
use agent_cluster::gossip::{self, GossipHandle};
use agent_cluster::leader::levels::FeatureLevels;
use agent_cluster::leader::servers::ServerHealth;
use agent_cluster::load_shedding::LoadShedding;
use agent_cluster::wan::Wan;
use agent_core::state::command::Register;
use agent_core::state::tables::{AutopilotConfig, Check, Index, Node, Status};
use agent_core::state::{Command, State};
use agent_core::store::Store;
use agent_fleet::{Fleet, FleetDeps, FleetSettings};
use agent_local::checks::Prober;
use agent_local::sync::{self, RaftCatalog};
use agent_node_rules::health::spec::{CheckOutcome, CheckSpec};
use agent_node_rules::local::anti_entropy::CatalogNodeRecords;
use agent_node_rules::local::{Definitions, Settings, SyncResult};
use agent_raft::disk::memory::MemoryDisk;
use agent_raft::network::NoPeersTransport;
use agent_raft::{Config, Consensus, RaftTiming, ReadError, Server};
use agent_runtime::control;
use agent_runtime::env::{BoxFuture, Env, ListenAddress};
use agent_runtime::telemetry::{Metrics, NamingConfig};
use arc_swap::ArcSwap;
use bytes::Bytes;
use hyper::Method;
use hyper::header::HeaderMap;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::*;

#[tokio::test]
async fn a_blocking_query_is_canceled_when_the_client_disconnects() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let index = put(&api, "a", "1").await;
    let (mut client, server) = connect(&api).await;
    client.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let read = client.read(&mut [0; 1024]).await.unwrap();
    assert!(read > 0);
    // The listener task, this test and the connection each hold one reference.
    assert_eq!(Arc::strong_count(&api), 3);

    let query = format!("GET /v1/kv/a?index={index} HTTP/1.1\r\nHost: x\r\n\r\n");
    client.write_all(query.as_bytes()).await.unwrap();
    drop(client);

    while Arc::strong_count(&api) > 2 {
        tokio::task::yield_now().await;
    }
    server.abort();
}

#[tokio::test]
async fn an_oversized_body_is_rejected_and_the_connection_is_closed() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let (mut client, server) = connect(&api).await;
    client.write_all(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 600000\r\n\r\n").await.unwrap();

    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();

    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
    assert!(answer.contains("\r\nConnection: close\r\n"), "{answer}");
    server.abort();
}

#[tokio::test]
async fn request_lines_with_unescaped_characters_are_accepted() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    put(&api, "a%23%22", "it").await;
    let (mut client, server) = connect(&api).await;
    for _ in 0..2 {
        client.write_all(b"GET /v1/kv/a#\"?raw&x=<> HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut room = [0; 1024];
        let count = client.read(&mut room).await.unwrap();
        let answer = std::str::from_utf8(&room[..count]).unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("\r\n\r\nit"), "{answer}");
    }
    server.abort();
}

#[tokio::test]
async fn an_agents_delayed_check_update_does_not_overwrite_a_newer_one() {
    let ApiFixture { api } = fixture_without_catalog_sync().await;
    let Api::Server(server) = &*api else { unreachable!() };
    let catalog = RaftCatalog {
        consensus: server.consensus.clone(),
        levels: server.levels.clone(),
        store: server.store.clone(),
        metrics: server.metrics.clone(),
        access: server.access.clone(),
        node: "n1".to_owned(),
        pool: server.servers.clone(),
    };
    let index = || server.store.read(|state| state.index);
    let update = async |status, seen_index| {
        let checks = vec![Check { id: "web".to_owned(), status, ..Check::default() }];
        let command = Command::Register(Box::new(Register { node: test_node(), checks, ..Register::default() }));
        catalog.write_on_behalf_of_agent(&command, seen_index, "", None).await.unwrap();
        server.store.read(|state| state.checks.find("n1", "web").unwrap().status)
    };
    let before = index();
    assert_eq!(update(Status::Critical, before).await, Status::Critical);
    assert_eq!(update(Status::Passing, before).await, Status::Critical);
    assert_eq!(update(Status::Passing, index()).await, Status::Passing);
}

#[tokio::test]
async fn renewing_a_session_returns_the_session() {
    let ApiFixture { api } = fixture_without_catalog_sync().await;
    let created = send(&api, Method::PUT, "/v1/session/create", &[], br#"{"TTL":"10s"}"#).await;
    let created: Value = serde_json::from_slice(created.body_bytes()).unwrap();
    let id = created["ID"].as_str().unwrap();

    let renewed = send(&api, Method::PUT, &format!("/v1/session/renew/{id}"), &[], b"").await;

    assert_eq!(renewed.status.as_u16(), 200);
    assert_eq!(serde_json::from_slice::<Value>(renewed.body_bytes()).unwrap()[0]["ID"], id);
}

#[tokio::test]
async fn a_read_uses_the_normalized_key_if_the_exact_key_does_not_exist() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    put(&api, "config/app/data", "clean").await;
    let get = async |path: &str| {
        let response = get(Arc::clone(&api), format!("/v1/kv/{path}")).await;
        String::from_utf8_lossy(response.body_bytes()).into_owned()
    };
    for path in ["/config/app/data?raw", "config//app/data?raw", "config/./app/x/../data?raw"] {
        assert_eq!(get(path).await, "clean", "{path}");
    }
    assert!(get("/config/app/?recurse").await.contains(r#""Key":"config/app/data""#));
    assert_eq!(get("//config/?keys").await, r#"["config/app/data"]"#);

    put(&api, "/config/app/data", "as written").await;
    assert_eq!(get("/config/app/data?raw").await, "as written");
    assert_eq!(get("config/app/data?raw").await, "clean");
}

#[tokio::test]
async fn a_write_succeeds_if_the_base_url_ends_in_a_slash() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let written = send(&api, Method::PUT, "//v1/kv/a//b", &[], b"1").await;
    assert_eq!(written.body_bytes(), b"true");
    assert_eq!(get(api, "/v1/kv/a//b?raw".to_owned()).await.body_bytes(), b"1");
}

#[tokio::test]
async fn a_byte_order_mark_is_accepted_in_json_bodies_and_preserved_in_kv_values() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let bodies = [
        ("/v1/agent/service/register", r#"{"Name": "web"}"#),
        ("/v1/agent/check/register", r#"{"Name": "c", "TTL": "10s"}"#),
        ("/v1/catalog/register", r#"{"Node": "x", "Address": "1.1.1.1"}"#),
        ("/v1/session/create", r#"{"Name": "s"}"#),
        ("/v1/txn", r#"[{"KV": {"Verb": "get-or-empty", "Key": "a"}}]"#),
    ];
    for (path, body) in bodies {
        let marked = format!("\u{feff}{body}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for body in [marked.as_bytes(), &utf16] {
            let answer = send(&api, Method::PUT, path, &[], body).await;
            assert_eq!(answer.status.as_u16(), 200, "{path}: {}", String::from_utf8_lossy(answer.body_bytes()));
        }
    }
    put(&api, "a", "\u{feff}{}").await;
    assert_eq!(get(api, "/v1/kv/a?raw".to_owned()).await.body_bytes(), "\u{feff}{}".as_bytes());
}

#[tokio::test]
async fn the_root_path_serves_as_a_liveness_check() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    for method in [Method::GET, Method::HEAD, Method::OPTIONS] {
        assert_eq!(send(&api, method.clone(), "/", &[], b"").await.status.as_u16(), 200, "{method}");
    }
    assert_eq!(get(Arc::clone(&api), "/?x".to_owned()).await.body_bytes(), b"Consul Agent");
    assert_eq!(get(api, "/x".to_owned()).await.status.as_u16(), 404);
}

/// Starts an HTTP server, and returns a client connection and the server's task.
pub(super) async fn connect(api: &Arc<Api>) -> (TcpStream, JoinHandle<()>) {
    let any = ListenAddress::Tcp("127.0.0.1:0".parse().unwrap());
    let listener = api.env.network.listen(&any).await.unwrap();
    let ListenAddress::Tcp(address) = listener.local_address() else { unreachable!("it is TCP") };
    let server = tokio::spawn(server::serve(listener, Arc::clone(api), Box::pin(std::future::pending())));
    (TcpStream::connect(address).await.unwrap(), server)
}

pub(super) async fn send(api: &Api, method: Method, path: &str, headers: &[(String, String)], body: &[u8]) -> Response {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        map.insert(hyper::header::HeaderName::from_bytes(name.as_bytes()).unwrap(), value.parse().unwrap());
    }
    match Request::new(method, &path.parse().unwrap(), &map, Bytes::copy_from_slice(body), None) {
        Ok(request) => respond_by_value(api, request).await,
        Err(error) => error.response(),
    }
}

pub(super) async fn get(api: Arc<Api>, path: String) -> Response {
    send(&api, Method::GET, &path, &[], b"").await
}

/// Writes a key and returns its index.
pub(super) async fn put(api: &Arc<Api>, key: &str, value: &str) -> u64 {
    let written = send(api, Method::PUT, &format!("/v1/kv/{key}"), &[], value.as_bytes()).await;
    assert_eq!(written.body_bytes(), b"true");
    index_of(&get(Arc::clone(api), format!("/v1/kv/{key}")).await)
}

pub(super) fn index_of(response: &Response) -> u64 {
    response.headers["x-consul-index"].to_str().unwrap().parse().unwrap()
}

/// The API of a single-server datacenter.
pub(super) struct ApiFixture {
    pub(super) api: Arc<Api>,
}

/// Returns an API whose local state is never synced to the catalog, so that only requests change its indexes.
pub(super) async fn fixture_without_catalog_sync() -> ApiFixture {
    fixture_with_acls_and_catalog(&AccessControl::with_acls_disabled(Env::real()), |_, _, _| {
        Arc::new(NeverSyncingCatalog)
    })
    .await
}

/// Returns an API that syncs its local state to the catalog, like a full agent.
pub(super) async fn api_with_catalog_sync() -> Arc<Api> {
    api_with_acls(AccessControl::with_acls_disabled(Env::real())).await
}

/// Returns an API that syncs its local state to the catalog and has the given ACL configuration.
pub(super) async fn api_with_acls(access: Arc<AccessControl>) -> Arc<Api> {
    let catalog = |consensus: &Consensus, store: &Arc<Store>, metrics: &Arc<Metrics>| -> Arc<dyn Catalog> {
        let levels = Arc::new(FeatureLevels::new(store.clone()));
        let consensus = consensus.clone();
        let store = store.clone();
        let metrics = metrics.clone();
        let access = access.clone();
        let node = "n1".to_owned();
        let pool = agent_cluster::rpc::Pool::new(Env::real(), test_peer_identity());
        Arc::new(RaftCatalog { consensus, levels, store, metrics, access, node, pool })
    };
    let ApiFixture { api } = fixture_with_acls_and_catalog(&access, catalog).await;
    api
}

async fn fixture_with_acls_and_catalog(
    access: &Arc<AccessControl>,
    catalog: impl FnOnce(&Consensus, &Arc<Store>, &Arc<Metrics>) -> Arc<dyn Catalog>,
) -> ApiFixture {
    let server = start_server(true, access, catalog).await;
    let alive =
        Check { node: "n1".to_owned(), id: "serfHealth".to_owned(), status: Status::Passing, ..Check::default() };
    let register = Register { node: test_node(), checks: vec![alive], ..Register::default() };
    server.write(Command::Register(Box::new(register))).await.unwrap();
    ApiFixture { api: Arc::new(Api::Server(server)) }
}

/// Returns the API of a server that is waiting for peers and has no leader.
pub(super) async fn leaderless_api() -> Arc<Api> {
    Arc::new(Api::Server(
        start_server(false, &AccessControl::with_acls_disabled(Env::real()), |_, _, _| Arc::new(NeverSyncingCatalog))
            .await,
    ))
}

fn test_node() -> Node {
    Node { id: NODE_ID.to_owned(), name: "n1".to_owned(), address: "127.0.0.1".to_owned(), ..Node::default() }
}

async fn start_server(
    leads: bool,
    access: &Arc<AccessControl>,
    catalog: impl FnOnce(&Consensus, &Arc<Store>, &Arc<Metrics>) -> Arc<dyn Catalog>,
) -> Arc<ServerApi> {
    let env = Env::real();
    let store = Arc::new(Store::new(State::default()));
    let consensus = start_consensus(&store, leads).await;
    let metrics = Arc::new(Metrics::new(env.clock.clone(), NamingConfig::default(), routes::route_metric_names()));
    let (local, _) = sync::start(sync::SyncDependencies {
        env: env.clone(),
        catalog: catalog(&consensus, &store, &metrics),
        prober: Arc::new(NeverFinishingProber),
        persist: None,
        settings: Settings::new(test_node(), 1),
        config: Definitions::default(),
    })
    .await
    .expect("no file defines anything");
    let control = control::channel().0;
    let limits = ApiLimits::default();
    let gossip = start_gossip_pool().await;
    let views = agent_cluster::views::Views::new(env.clone(), Arc::clone(&metrics), "n1", 16 << 20, Default::default());
    let agent = AgentApi {
        shortages: Default::default(),
        findings: Default::default(),
        load: Default::default(),
        subscriptions: crate::Subscriptions::new(&env, views),
        agent_tls: Arc::default(),
        https_tls: Arc::default(),
        metrics,
        env,
        identity: test_agent_identity(),
        limits,
        adjustable: ArcSwap::default(),
        local,
        gossip,
        control,
        plugins: None,
        templates: Arc::default(),
        site_node: crate::fleet::SiteNode::new(None, Default::default(), false, false),
        log: None,
        audit: None,
        access: Arc::clone(access),
        shedding: LoadShedding::default(),
        sessions: Sessions::new(Env::real(), NODE_ID),
        next_events: InFlightFetches::default(),
        backup: arc_swap::ArcSwapOption::empty(),
        leaves: Default::default(),
        last_known: None,
        proxies: Arc::default(),
    };
    let wan = Wan::disabled(Env::real());
    let levels = Arc::new(FeatureLevels::new(Arc::clone(&store)));
    let fleet = Fleet::new_attached_to_wan(
        &wan,
        FleetSettings::default(),
        FleetDeps {
            store: Arc::clone(&store),
            consensus: consensus.clone(),
            levels: Arc::clone(&levels),
            metrics: Arc::clone(&agent.metrics),
            release_files: agent.site_node.release_files.clone(),
            responses: Default::default(),
            access: Arc::clone(access),
        },
    );
    Arc::new(ServerApi {
        levels,
        agent,
        store,
        consensus,
        servers: agent_cluster::rpc::Pool::new(Env::real(), test_peer_identity()),
        encoded: BodyCache::default(),
        lists: crate::ListCache::new(1 << 20),
        offered_keys: Default::default(),
        plugin_reports: Default::default(),
        authenticator: Default::default(),
        sessions: Default::default(),
        server_health: Arc::new(ServerHealth::new(AutopilotConfig::default(), RaftTiming::default().heartbeat)),
        wan,
        fleet,
        replication: Arc::default(),
        notifiers: Arc::default(),
        mesh_authority: Some(Default::default()),
    })
}

/// The RPC identity of the test server, which is the only server in its cluster.
fn test_peer_identity() -> agent_cluster::rpc::PeerIdentity {
    agent_cluster::rpc::PeerIdentity {
        datacenter: "dc1".to_owned(),
        node: "n1".to_owned(),
        cluster: Arc::new(|| None),
        tls: Arc::default(),
    }
}

const NODE_ID: &str = "40e4a748-2192-161a-0510-9bf59fe950b5";

fn test_agent_identity() -> AgentIdentity {
    AgentIdentity {
        datacenter: "dc1".to_owned(),
        node_name: "n1".to_owned(),
        node_id: NODE_ID.to_owned(),
        address: "127.0.0.1".to_owned(),
        rpc_port: 8300,
        serf_port: 8301,
        server: true,
        ..AgentIdentity::default()
    }
}

/// Starts a single-member gossip pool that runs until the test ends.
async fn start_gossip_pool() -> GossipHandle {
    let env = Env::real();
    let identity = gossip::MemberIdentity {
        name: "n1".to_owned(),
        id: NODE_ID.to_owned(),
        datacenter: "dc1".to_owned(),
        server_port: Some(8300),
        ..gossip::MemberIdentity::default()
    };
    let bound = gossip::bind(&env, "127.0.0.1:0".parse().unwrap()).await.unwrap();
    let settings = gossip::PoolSettings::lan(identity, "127.0.0.1:8301".parse().unwrap());
    let (stop, stopped) = watch::channel(false);
    let local = Box::new(|| Arc::new(agent_node_rules::local::LocalView::default()));
    let mut tasks = JoinSet::new();
    let deps = gossip::Deps { env, settings, bound, local };
    let handle = gossip::start(deps, &mut tasks, &stopped).await.unwrap();
    tasks.spawn(async move { stop.closed().await });
    tasks.detach_all();
    handle
}

/// Starts a single Raft node with sequential proposal IDs.
async fn start_consensus(store: &Arc<Store>, leads: bool) -> Consensus {
    let counter = AtomicU64::new(1);
    Consensus::start(Config {
        server: Server {
            id: NODE_ID.to_owned(),
            node: "n1".to_owned(),
            address: "127.0.0.1:8300".parse().unwrap(),
            voter: true,
        },
        bootstrap: leads,
        timing: RaftTiming::default(),
        hold_time: Duration::from_secs(7),
        disk: Arc::new(MemoryDisk::new()),
        transport: Arc::new(NoPeersTransport),
        store: Arc::clone(store),
        stamp: Arc::new(move || (u128::from(counter.fetch_add(1, Ordering::Relaxed)), 1_000)),
    })
    .await
    .unwrap()
}

/// A prober that never completes. The tests use only TTL checks and checks that have not run yet.
struct NeverFinishingProber;

impl Prober for NeverFinishingProber {
    fn probe<'a>(&'a self, _: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome> {
        Box::pin(std::future::pending())
    }
}

/// A catalog that never syncs local state, so that only requests change the indexes.
struct NeverSyncingCatalog;

impl Catalog for NeverSyncingCatalog {
    fn write<'a>(&'a self, _: Command, _: &'a str) -> BoxFuture<'a, SyncResult> {
        Box::pin(std::future::pending())
    }

    fn read<'a>(&'a self, _: &'a str, _: Index) -> BoxFuture<'a, Result<(Index, CatalogNodeRecords), ReadError>> {
        Box::pin(std::future::pending())
    }

    fn members(&self) -> usize {
        1
    }

    fn wait_for_new_server<'a>(&'a self, _: &'a mut u64) -> BoxFuture<'a, ()> {
        Box::pin(std::future::pending())
    }
}
