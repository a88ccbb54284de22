//! One run of an agent process, from its start until it exits or is killed.
//!
//! Each run has its own runtime. The run therefore has its own clock, and killing the process drops all its tasks at
//! once. The disk, addresses and wall time belong to the host.

use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_cluster::gossip::RetryJoin;
use agent_cluster::gossip::retry_join::{DISABLED_DISCOVER_FN, maintain_membership};
use agent_cluster::notify::NotificationSender;
use agent_cluster::rpc::DnsHead;
use agent_core::store::Store;
use agent_daemon::agent::{Agent, AgentDependencies, Settings};
use agent_daemon::release::UpdaterDependencies;
use agent_dns::{DnsResponder, policy};
use agent_local::checks::Prober;
use agent_query_rules::dns::DnsConfig;
use agent_raft::Consensus;
use agent_runtime::env::Env;
use tokio::runtime::Runtime;

use super::blocking::SpawnBlockingGate;
use super::clock::WallClock;
use super::sockets::HostNetwork;
use crate::disk::SimDisks;
use crate::environment::SimRandom;
use crate::runtime;

/// An agent's external dependencies.
pub struct HostDependencies {
    /// The host's wall clock.
    pub wall: WallClock,
    /// The random number generator.
    pub random: SimRandom,
    /// The host's view of the network.
    pub network: HostNetwork,
    /// The host's storage, which survives crashes.
    pub disks: SimDisks,
    /// The prober that runs the agent's health checks.
    pub prober: Arc<dyn Prober>,
    /// The sender that delivers the messages of the agent's notifiers.
    pub notification_sender: Option<Arc<dyn NotificationSender>>,
    /// The dependencies of the agent's updater, if it has one.
    pub updates: Option<UpdaterDependencies>,
}

/// One run of an agent process.
pub struct AgentProcess {
    /// Makes the runtime and its `spawn_blocking` thread take turns. This field is declared first, so that it is
    /// dropped before the runtime.
    gate: SpawnBlockingGate,
    runtime: Runtime,
    seat: SharedProcessState,
    /// The sequence number of this process among all agent processes that the simulation has started.
    pub number: u64,
    /// The time that the process has run, in milliseconds.
    pub ran_ms: u64,
}

/// The shared process state, which holds the agent once it has started.
type SharedProcessState = Arc<Mutex<ProcessState>>;

#[derive(Default)]
enum ProcessState {
    #[default]
    NotYet,
    /// The running agent, and its DNS responder if it is a server.
    Runs(Box<(Agent, Option<DnsResponder>)>),
    /// The reason that the agent exited or failed to start.
    Failed(String),
    /// The agent is shutting down on request.
    Stopping,
}

impl AgentProcess {
    /// Starts an agent, which joins `peers` once it runs.
    ///
    /// # Panics
    /// When the runtime cannot be built.
    pub fn start(number: u64, mut settings: Settings, outside: HostDependencies, peers: RetryJoin) -> AgentProcess {
        let mut builder = runtime::builder(number);
        let gate = SpawnBlockingGate::install(&mut builder);
        let runtime = builder.build().expect("a runtime without I/O asks nothing of the system");
        let seat = SharedProcessState::default();
        let taken = seat.clone();
        runtime.spawn(async move {
            let HostDependencies { wall, random, network, disks, prober, notification_sender, updates } = outside;
            let env = Env::new(Arc::new(wall), Arc::new(random), Arc::new(network));
            let parts = AgentDependencies {
                disks: Arc::new(disks),
                prober,
                plugins: None,
                notification_sender,
                log: None,
                updates,
                measures_memory: false,
            };
            let put = |started| *taken.lock().unwrap_or_else(PoisonError::into_inner) = started;
            if let Err(error) = settings.load_or_obtain_certificate(&env, &*parts.disks).await {
                return put(ProcessState::Failed(format!("does not start: {error}")));
            }
            let agent = match Agent::start(settings, env.clone(), parts).await {
                Ok(agent) => agent,
                Err(error) => {
                    return put(ProcessState::Failed(format!("does not start on what a crash left: {error}")));
                }
            };
            let broken = agent.wait_for_raft_failure();
            let pool = agent.gossip().clone();
            let desk =
                agent.server().map(|server| DnsResponder::new(server.store.clone(), "dc1", env, server.access.clone()));
            put(ProcessState::Runs(Box::new((agent, desk))));
            tokio::spawn(async move {
                maintain_membership(pool, peers, DISABLED_DISCOVER_FN).await.expect("it never gives up")
            });
            let why = broken.await;
            put(ProcessState::Failed(format!("stopped: {why}")));
        });
        AgentProcess { gate, runtime, seat, number, ran_ms: 0 }
    }

    /// Runs the process for `ms` milliseconds.
    pub fn run_for_ms(&mut self, ms: u64) {
        self.ran_ms += ms;
        self.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(ms)).await });
    }

    /// Advances the process's clock by `time`, the duration for which the process was paused.
    pub fn advance_clock(&self, time: Duration) {
        self.runtime.block_on(async { tokio::time::advance(time).await });
    }

    fn lock_state(&self) -> MutexGuard<'_, ProcessState> {
        self.seat.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `look` with the agent, if it is running.
    pub fn with_agent<T>(&self, look: impl FnOnce(&Agent) -> T) -> Option<T> {
        match &*self.lock_state() {
            ProcessState::Runs(running) => Some(look(&running.0)),
            ProcessState::NotYet | ProcessState::Failed(_) | ProcessState::Stopping => None,
        }
    }

    /// Returns the replicated store, if the agent is a running server.
    pub fn store(&self) -> Option<Arc<Store>> {
        self.with_agent(|agent| agent.server().map(|server| server.store.clone()))?
    }

    /// Returns the consensus handle, if the agent is a running server.
    pub fn consensus(&self) -> Option<Consensus> {
        self.with_agent(|agent| agent.server().map(|server| server.consensus.clone()))?
    }

    /// Calls `look` with the consensus handle, under the process's own clock.
    pub fn inspect_consensus<T>(&self, look: impl FnOnce(Consensus) -> T) -> Option<T> {
        let _entered = self.runtime.enter();
        self.consensus().map(look)
    }

    /// Answers a UDP DNS query as if a client agent had forwarded it. Returns `None` unless this agent is a running
    /// server whose state is ready.
    pub fn ask_dns(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let ProcessState::Runs(running) = &*self.lock_state() else { return None };
        let head = DnsHead { tcp: false, policy: policy::encode(&DnsConfig::default()), resolved: None };
        let reply = running.1.as_ref()?.answer("", &head, packet, false);
        assert_eq!(reply.is_ok(), running.0.server()?.store.is_ready_for_stale_reads(), "{:?}", reply.as_ref().err());
        Some(reply.ok()?.packet.to_vec())
    }

    /// Spawns a task on the agent's runtime. The task ends with the process.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        // The task is detached.
        drop(self.runtime.spawn(work));
    }

    /// Returns the reason that the agent exited or failed to start.
    pub fn failure(&self) -> Option<String> {
        match &*self.lock_state() {
            ProcessState::Failed(why) => Some(why.clone()),
            ProcessState::NotYet | ProcessState::Runs(_) | ProcessState::Stopping => None,
        }
    }

    /// Starts a graceful shutdown. Once the shutdown is complete, [`AgentProcess::failure`] reports the exit reason
    /// "was stopped".
    pub fn stop(&self) {
        let running = std::mem::replace(&mut *self.lock_state(), ProcessState::Stopping);
        let seat = self.seat.clone();
        self.spawn(async move {
            if let ProcessState::Runs(running) = running {
                let (agent, desk) = *running;
                drop(desk);
                agent.shutdown().await;
            }
            *seat.lock().unwrap_or_else(PoisonError::into_inner) = ProcessState::Failed("was stopped".to_owned());
        });
    }

    /// Kills the process and all its tasks.
    pub fn kill_process(self) {
        let AgentProcess { gate, runtime, seat, .. } = self;
        drop(gate);
        // Drop the runtime before `seat`, the shared state that holds the agent, because the runtime's tasks also hold
        // references to that state.
        drop(runtime);
        drop(seat);
    }
}
