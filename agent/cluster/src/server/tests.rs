//! A single server with an in-memory disk and a manual wall clock, for tests of operations.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_core::level::{HIGHEST_SUPPORTED_LEVEL, raise_level_command};
use agent_mesh_rules::{Entry, Kind};
use agent_raft::disk::memory::MemoryDisk;
use agent_raft::network::NoPeersTransport;
use agent_raft::{Config, RaftTiming};
use agent_runtime::env::Clock;
use agent_runtime::telemetry::NamingConfig;

use super::*;

struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn wall_ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

pub(crate) struct TestServer {
    clock: Arc<ManualClock>,
    env: Env,
    store: Arc<Store>,
    consensus: Consensus,
    levels: FeatureLevels,
    metrics: Metrics,
}

impl TestServer {
    pub(crate) async fn start() -> TestServer {
        let real = Env::real();
        let clock = Arc::new(ManualClock(AtomicU64::new(1_790_000_000_000)));
        let env = Env::new(clock.clone(), real.random, real.network);
        let store = Arc::new(Store::new(State::default()));
        let counter = AtomicU64::new(1);
        let consensus = Consensus::start(Config {
            server: agent_raft::Server {
                id: env.uuid(),
                node: "n1".to_owned(),
                address: "127.0.0.1:8300".parse().unwrap(),
                voter: true,
            },
            bootstrap: true,
            timing: RaftTiming::default(),
            hold_time: Duration::from_secs(7),
            disk: Arc::new(MemoryDisk::new()),
            transport: Arc::new(NoPeersTransport),
            store: Arc::clone(&store),
            stamp: Arc::new(move || (u128::from(counter.fetch_add(1, Ordering::Relaxed)), 1_000)),
        })
        .await
        .unwrap();
        consensus.write(raise_level_command(&store.snapshot(), HIGHEST_SUPPORTED_LEVEL)).await.unwrap();
        let metrics = Metrics::new(clock.clone(), NamingConfig::default(), &[]);
        TestServer { levels: FeatureLevels::new(Arc::clone(&store)), clock, env, store, consensus, metrics }
    }

    pub(crate) fn server(&self) -> Server<'_> {
        let TestServer { env, store, consensus, levels, metrics, .. } = self;
        Server { datacenter: "dc1", env, store, consensus, levels, metrics }
    }

    pub(crate) fn advance_minutes(&self, minutes: u64) {
        self.clock.0.fetch_add(minutes * 60_000, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn a_document_update_returns_a_conflict_error_if_its_cas_index_does_not_match() {
    let test = TestServer::start().await;
    let create = || vec![Entry::new(Kind::ServiceDefaults, "web").put_op(Some(0))];
    assert_eq!(test.server().update_documents(create()).await, Ok(()));
    assert_eq!(test.server().write_documents(create()).await, Ok(false));
    assert_eq!(test.server().update_documents(create()).await, Err(ServerError::Conflict));
}
