//! Tests of three servers over real sockets: election, write forwarding and leader failure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_core::ca::identity::Principal;
use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::{Command, State};
use agent_core::store::Store;
use agent_http::message::Response;
use agent_node_rules::pressure::RpcConnectionLimits;
use agent_raft::disk::memory::MemoryDisk;
use agent_raft::{Change, Config, Consensus, RaftTiming, ReadMode, Rpc, RpcRejection, Server};
use agent_runtime::env::{BoxFuture, Env, ListenAddress};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::frame::DnsAnswer;
use super::*;

/// Raft timing with long election timeouts, so that a brief stall of the host does not start an election. An election
/// would leave the outcome of an in-flight write unknown.
const TIMING: RaftTiming = RaftTiming {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_secs(1),
    election_max: Duration::from_secs(2),
};

/// A handler that serves only Raft RPCs.
struct RequestHandler(Arc<OnceLock<Consensus>>);

impl RpcHandlers for RequestHandler {
    fn raft(&self, rpc: Rpc, message: Bytes) -> BoxFuture<'static, Result<Vec<u8>, RpcRejection>> {
        let consensus = self.0.get().cloned();
        Box::pin(async move {
            let consensus = consensus.ok_or_else(|| RpcRejection::Stopped("it has not started".into()))?;
            consensus.handle(rpc, &message).await
        })
    }

    fn http(&self, _: HttpHead<'_>, _: Bytes) -> BoxFuture<'static, Response> {
        Box::pin(async { Response::empty(hyper::StatusCode::NOT_FOUND) })
    }

    fn catalog(
        &self,
        _: Option<&Principal>,
        _: &str,
        _: CatalogRequestHead,
        _: Bytes,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(async { Err("there is none".to_owned()) })
    }

    fn dns(&self, _: &str, _: &DnsHead, _: &[u8]) -> Result<DnsAnswer, String> {
        Err("there is no catalog".to_owned())
    }
}

struct TestServer {
    consensus: Consensus,
    store: Arc<Store>,
    /// Stops the listener when dropped.
    _stop: oneshot::Sender<()>,
}

fn raft_server(id: usize, address: SocketAddr) -> Server {
    Server { id: format!("server-{id}"), node: format!("n{id}"), address, voter: true }
}

async fn start_test_server(id: usize, listener: Box<dyn agent_runtime::env::Listener>) -> (Server, TestServer) {
    let ListenAddress::Tcp(address) = listener.local_address() else { panic!("it listens on TCP") };
    let handle = Arc::<OnceLock<Consensus>>::default();
    let knows = handle.clone();
    let cluster = move || knows.get().and_then(Consensus::cluster_id);
    let identity = PeerIdentity {
        datacenter: "dc1".into(),
        node: format!("n{id}"),
        cluster: Arc::new(cluster),
        tls: Arc::default(),
    };
    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = async move { drop(stopped.await) };
    let handler = Arc::new(RequestHandler(handle.clone()));
    tokio::spawn(serve(
        listener,
        identity.clone(),
        handler,
        Arc::default(),
        RpcConnectionLimits::for_open_files(None),
        Box::pin(stopped),
    ));
    let store = Arc::new(Store::new(State::default()));
    let env = Env::real();
    let pool = Pool::new(env.clone(), identity);
    let server = raft_server(id, address);
    let config = Config {
        server: server.clone(),
        bootstrap: false,
        timing: TIMING,
        hold_time: Duration::from_secs(30),
        disk: Arc::new(MemoryDisk::new()),
        transport: Arc::new(RpcTransport::new(pool, Arc::default())),
        store: store.clone(),
        stamp: Arc::new(move || (u128::from(env.random.u64()), 0)),
    };
    let consensus = Consensus::start(config).await.unwrap();
    assert!(handle.set(consensus.clone()).is_ok());
    (server, TestServer { consensus, store, _stop: stop })
}

fn kv_put_command(key: &str) -> Command {
    Command::Kv(KvOp::Set(KvWrite { key: key.into(), value: vec![7; 300].into(), flags: 0 }))
}

/// Waits until this server knows a leader, and returns its node name.
async fn leader_seen_by(consensus: &Consensus) -> String {
    let mut seen = consensus.leadership();
    while seen.leader.is_none() {
        seen = consensus.wait_for_leadership_change(&seen).await;
    }
    seen.leader.unwrap().node
}

/// Starts and bootstraps three servers, keyed by node name.
async fn start_three_servers() -> (Vec<Server>, BTreeMap<String, TestServer>) {
    let mut servers = Vec::new();
    let mut running = BTreeMap::new();
    for id in 0..3 {
        let any = ListenAddress::Tcp("127.0.0.1:0".parse().unwrap());
        let (server, started) = start_test_server(id, Env::real().network.listen(&any).await.unwrap()).await;
        running.insert(server.node.clone(), started);
        servers.push(server);
    }
    for started in running.values() {
        started.consensus.bootstrap(&servers, &[]).await.unwrap();
    }
    (servers, running)
}

#[tokio::test]
async fn three_servers_keep_accepting_writes_after_the_leader_fails() {
    let (_, mut running) = start_three_servers().await;

    for (node, started) in &running {
        started.consensus.write(kv_put_command(node)).await.unwrap();
    }
    for started in running.values() {
        started.consensus.barrier(ReadMode::Quorum).await.unwrap();
        assert_eq!(started.store.snapshot().kv.len(), 3);
    }

    let leader = leader_seen_by(&running["n0"].consensus).await;
    let dead = running.remove(&leader).unwrap();
    dead.consensus.shutdown().await;
    drop(dead);
    let (_, survivor) = running.first_key_value().unwrap();
    survivor.consensus.write(kv_put_command("after")).await.unwrap();
    assert_ne!(leader_seen_by(&survivor.consensus).await, leader);
}

#[tokio::test]
async fn a_fourth_server_is_added_promoted_and_made_leader() {
    let (_, running) = start_three_servers().await;
    let any = ListenAddress::Tcp("127.0.0.1:0".parse().unwrap());
    let (fourth, started) = start_test_server(3, Env::real().network.listen(&any).await.unwrap()).await;
    let asked = &running["n1"].consensus;

    asked.change_membership(&Change::Add(fourth.clone())).await.unwrap();
    asked.change_membership(&Change::Promote(fourth.id.clone())).await.unwrap();
    asked.change_membership(&Change::Transfer(Some(fourth.id.clone()))).await.unwrap();

    started.consensus.write(kv_put_command("k")).await.unwrap();
    assert!(started.consensus.leadership().is_self);
    assert_eq!(started.consensus.cluster_id(), asked.cluster_id());
}
