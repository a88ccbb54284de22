//! A single-agent simulation: the agent, its disk and network, clients and faults.
//!
//! A run has a fault phase and then a healing phase. In the healing phase, abandoned sessions must expire, and the
//! simulator verifies every acknowledged write. The run uses the real agent code, without DNS. Only the agent's
//! environment is simulated.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_core::state::tables::Status;
use agent_daemon::agent::{Agent, AgentDependencies, Settings};
use agent_local::checks::Prober;
use agent_node_rules::health::spec::{CheckOutcome, CheckSpec};
use agent_runtime::env::{BoxFuture, Env};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::clients::watcher::{self, KEY_TARGET, PREFIX_TARGET, SERVICE_TARGET, UNCHANGING_TARGETS};
use crate::clients::{SharedClientState, catalog, kv, lock, session};
use crate::disk::{FlushLatency, SimDisks};
use crate::environment::{self, SimRandom};
use crate::invariants::InvariantOracle;
use crate::network::{NetworkConditions, SimNetwork};
use crate::trace::Trace;

/// The agent's HTTP address.
const ADDRESS: ([u8; 4], u16) = ([10, 0, 0, 1], 8500);

/// The agent's node ID.
const NODE_ID: &str = "7a1a6d5e-0000-4000-8000-000000000001";

/// The timeout for the agent to accept a write after all faults have ended.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The duration of the fault phase, during which clients write.
    pub chaos: Duration,
    /// The duration of the healing phase. Sessions expire only if this phase is long.
    pub healing: Duration,
    /// Whether to inject a bug: the disk acknowledges writes before it flushes them.
    pub disk_lies: bool,
}

impl Plan {
    /// A plan with a few crashes.
    pub const SHORT: Plan = Plan { chaos: Duration::from_secs(5), healing: Duration::from_secs(2), disk_lies: false };

    /// A plan with a few crashes, and then enough time for every session to expire.
    pub const LONG: Plan = Plan { chaos: Duration::from_secs(8), healing: Duration::from_secs(27), disk_lies: false };

    /// Derives a plan from a seed: `Plan::LONG` for every tenth seed, and `Plan::SHORT` for the others.
    pub fn from_seed(seed: u64) -> Plan {
        if seed.is_multiple_of(10) { Plan::LONG } else { Plan::SHORT }
    }
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The hash of the trace and its number of lines.
    pub digest: (u64, u64),
    /// The invariant violations.
    pub broken: Vec<String>,
    /// The last lines of the trace.
    pub tail: String,
}

impl Report {
    /// Asserts that no invariant was violated.
    ///
    /// # Panics
    /// If an invariant was violated. The message includes the end of the trace.
    pub fn assert_passed(&self) {
        assert!(self.broken.is_empty(), "{}{:#?}", self.tail, self.broken);
    }
}

/// Runs the simulation for `seed`. Call with a paused clock.
///
/// # Panics
/// When a client panics.
pub async fn run(seed: u64, plan: Plan) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let world = World::new(seed, plan);
    let agent = world.boot().await;
    world.create_static_key_and_service().await;
    let mut clients = world.spawn_clients();
    let agent = world.inject_faults(agent, plan).await;
    world.heal();
    while let Some(ended) = clients.join_next().await {
        ended.expect("clients do not panic");
    }
    world.check_final_state(&agent).await;
    drop(agent);
    Report {
        digest: world.scene.trace.digest(),
        broken: world.scene.oracle.violations(),
        tail: world.scene.trace.tail(),
    }
}

struct World {
    started: Instant,
    seed: u64,
    disks: SimDisks,
    scene: SharedClientState,
}

impl World {
    fn new(seed: u64, plan: Plan) -> Self {
        let started = Instant::now();
        let random = SimRandom::new(seed);
        let trace = Trace::new();
        let disks = SimDisks::new(random.clone());
        if plan.disk_lies {
            disks.acknowledge_writes_before_flush();
        }
        let scene = SharedClientState {
            network: SimNetwork::new(random.clone(), NetworkConditions::RELIABLE),
            agent: SocketAddr::from(ADDRESS),
            oracle: InvariantOracle::new(&trace),
            writes_end: started + plan.chaos,
            ends: started + plan.chaos + plan.healing,
            random,
            trace,
        };
        World { started, seed, disks, scene }
    }

    /// Creates the key and service that never change.
    async fn create_static_key_and_service(&self) {
        let mut client = self.scene.client("prepare");
        let service = r#"{"Node":"still","Address":"10.1.0.2","Service":{"Service":"quiet"}}"#;
        for (path, body) in [("/v1/kv/quiet/key", "quiet"), ("/v1/catalog/register", service)] {
            let done = self.scene.write(&mut client, path, body).await;
            assert_eq!(done.as_deref().map(str::trim), Some("true"), "nothing has gone wrong yet");
        }
    }

    fn spawn_clients(&self) -> JoinSet<()> {
        let mut clients = JoinSet::new();
        let scene = || self.scene.clone();
        (0..2).for_each(|number| drop(clients.spawn(kv::run(scene(), number))));
        clients.spawn(watcher::change_watched_key(scene()));
        for (number, subject) in [KEY_TARGET, PREFIX_TARGET, SERVICE_TARGET].into_iter().enumerate() {
            clients.spawn(watcher::watch(scene(), number as u64, subject, false));
        }
        for (number, subject) in UNCHANGING_TARGETS.into_iter().enumerate() {
            clients.spawn(watcher::watch(scene(), 10 + number as u64, subject, true));
        }
        clients.spawn(watcher::abandon_blocking_queries(scene()));
        clients.spawn(catalog::run(scene()));
        clients.spawn(session::run(scene(), 0));
        (0..2).for_each(|number| drop(clients.spawn(lock::run(scene(), number))));
        clients
    }

    /// Starts the agent with the current contents of its disk.
    async fn boot(&self) -> Agent {
        let env = environment::env(self.started, &self.scene.random, &self.scene.network);
        let settings = Settings::single_server("one", NODE_ID, self.scene.agent, self.seed);
        let parts = AgentDependencies {
            disks: Arc::new(self.disks.clone()),
            prober: Arc::new(AlwaysPassingProber),
            plugins: None,
            notification_sender: None,
            log: None,
            updates: None,
            measures_memory: false,
        };
        let agent = start_agent(settings, env, parts).await;
        self.scene.oracle.checkers().booted = Instant::now();
        self.scene.trace.note(format_args!("world: the agent is up"));
        agent
    }

    /// Simulates a power failure of the agent's host.
    fn crash(&self, agent: Agent) {
        self.scene.trace.note(format_args!("world: crash"));
        self.scene.network.cut_all_connections();
        self.disks.crash();
        drop(agent);
    }

    /// Injects faults until the fault phase ends. Returns a running agent.
    async fn inject_faults(&self, mut agent: Agent, plan: Plan) -> Agent {
        let SharedClientState { random, network, trace, .. } = &self.scene;
        let ends = self.started + plan.chaos;
        loop {
            self.scene.pause(100, 2_000).await;
            if Instant::now() > ends {
                return agent;
            }
            match random.below(12) {
                0..=3 => {
                    self.crash(agent);
                    self.scene.pause(1, 800).await;
                    agent = self.boot().await;
                }
                4 => network.cut_all_connections(),
                5 => network.cut_random_connection(),
                6 => self.disks.set_flush_latency(FlushLatency::SLOW),
                7 => self.disks.set_flush_latency(FlushLatency::FAST),
                8 => network.set_conditions(NetworkConditions::HIGH_LATENCY),
                9 | 10 => agent.server().expect("it is one").consensus.compact().await,
                _ => network.set_conditions(NetworkConditions::RELIABLE),
            }
            trace.note(format_args!("world: something went wrong"));
        }
    }

    fn heal(&self) {
        self.scene.trace.note(format_args!("world: healed"));
        self.scene.network.set_conditions(NetworkConditions::RELIABLE);
        self.disks.set_flush_latency(FlushLatency::FAST);
    }

    /// Checks that the agent accepts a write, has a consistent state, and has every acknowledged record.
    async fn check_final_state(&self, agent: &Agent) {
        let SharedClientState { oracle, .. } = &self.scene;
        let mut client = self.scene.client("end");
        let write = self.scene.write(&mut client, "/v1/kv/end", "end");
        if !matches!(tokio::time::timeout(CONVERGENCE_TIMEOUT, write).await, Ok(Some(_))) {
            oracle.record_violation(Err("convergence: no write was taken after healing".to_owned()));
        }
        let records = oracle.checkers().durability.records_with_prefix("kv/");
        for key in records {
            let found = match client.request("GET", &format!("/v1/kv/{key}"), "").await {
                Ok(response) => kv::decode_entry_value(&response.json()[0]),
                Err(error) => {
                    return oracle.record_violation(Err(format!("convergence: {key} cannot be read: {error}")));
                }
            };
            let verdict = oracle.checkers().durability.check_read(&key, found.as_deref());
            oracle.record_violation(verdict);
        }
        catalog::check_instance_status(&self.scene, &mut client).await;
        let state = agent.server().expect("it is one").store.snapshot();
        oracle.record_violation(agent_core::state::invariants::check(&state).map_err(|error| error.to_string()));
    }
}

async fn start_agent(settings: Settings, env: Env, parts: AgentDependencies) -> Agent {
    match Agent::start(settings, env, parts).await {
        Ok(agent) => agent,
        Err(error) => panic!("the agent did not start on what a crash left: {error}"),
    }
}

/// A prober whose checks always pass, because their targets are not simulated.
struct AlwaysPassingProber;

impl Prober for AlwaysPassingProber {
    fn probe<'a>(&'a self, _: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome> {
        Box::pin(async { CheckOutcome::new(Status::Passing, String::new()) })
    }
}
