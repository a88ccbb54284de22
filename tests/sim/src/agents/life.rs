//! One life of an agent's process: from its start until it ends by itself, or is ended.
//!
//! Each has a runtime of its own, so that an end takes all its tasks at once, and so that its clock is its own. What it
//! finds when it starts (disk, addresses, wall time) belongs to its host.

use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_cluster::gossip::RetryJoin;
use agent_cluster::gossip::retry_join::{NO_PROVIDERS, maintain_membership};
use agent_cluster::notify::NotificationSender;
use agent_cluster::rpc::DnsHead;
use agent_core::dns::DnsConfig;
use agent_core::store::Store;
use agent_daemon::agent::{Agent, Parts, Settings};
use agent_dns::{DnsResponder, policy};
use agent_local::checks::Prober;
use agent_raft::Consensus;
use agent_runtime::env::Env;
use tokio::runtime::Runtime;

use super::blocking::BlockingGate;
use super::clock::WallClock;
use super::sockets::HostNetwork;
use crate::disk::SimDisks;
use crate::outside::SimRandom;
use crate::runtime;

/// What an agent finds outside of itself.
pub struct Outside {
    /// What its host's clock shows.
    pub wall: WallClock,
    /// Its randomness.
    pub random: SimRandom,
    /// The network as its host sees it.
    pub network: HostNetwork,
    /// Its host's disk.
    pub disks: SimDisks,
    /// What runs its checks.
    pub prober: Arc<dyn Prober>,
    /// Delivers the messages of its notifiers.
    pub notification_sender: Option<Arc<dyn NotificationSender>>,
}

/// One life of an agent's process.
pub struct Life {
    /// Declared first, so that it is dropped before the runtime.
    gate: BlockingGate,
    runtime: Runtime,
    seat: Seat,
    /// Which life of the world it is.
    pub number: u64,
    /// How many milliseconds it has run.
    pub ran_ms: u64,
}

/// Where an agent is put when it has started.
type Seat = Arc<Mutex<Started>>;

#[derive(Default)]
enum Started {
    #[default]
    NotYet,
    /// The agent, and a server's desk for DNS.
    Runs(Box<(Agent, Option<DnsResponder>)>),
    /// Why it ended by itself, or did not start.
    Failed(String),
    /// It ends because it was told to.
    Stopping,
}

impl Life {
    /// Starts an agent, which joins `peers` once it runs.
    ///
    /// # Panics
    /// When the runtime cannot be built.
    pub fn start(number: u64, mut settings: Settings, outside: Outside, peers: RetryJoin) -> Life {
        let mut builder = runtime::builder(number);
        let gate = BlockingGate::install(&mut builder);
        let runtime = builder.build().expect("a runtime without I/O asks nothing of the system");
        let seat = Seat::default();
        let taken = seat.clone();
        runtime.spawn(async move {
            let Outside { wall, random, network, disks, prober, notification_sender } = outside;
            let env = Env::new(Arc::new(wall), Arc::new(random), Arc::new(network));
            let parts = Parts { disks: Arc::new(disks), prober, plugins: None, notification_sender, log: None };
            let put = |started| *taken.lock().unwrap_or_else(PoisonError::into_inner) = started;
            if let Err(error) = settings.enroll(&env, &*parts.disks).await {
                return put(Started::Failed(format!("does not start: {error}")));
            }
            let agent = match Agent::start(settings, env.clone(), parts).await {
                Ok(agent) => agent,
                Err(error) => return put(Started::Failed(format!("does not start on what a crash left: {error}"))),
            };
            let (broken, pool) = (agent.broken(), agent.gossip().clone());
            let desk =
                agent.server().map(|server| DnsResponder::new(server.store.clone(), "dc1", env, server.access.clone()));
            put(Started::Runs(Box::new((agent, desk))));
            tokio::spawn(
                async move { maintain_membership(pool, peers, NO_PROVIDERS).await.expect("it never gives up") },
            );
            let why = broken.await;
            put(Started::Failed(format!("stopped: {why}")));
        });
        Life { gate, runtime, seat, number, ran_ms: 0 }
    }

    /// Lets the process run for so many milliseconds.
    pub fn run_for_ms(&mut self, ms: u64) {
        self.ran_ms += ms;
        self.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(ms)).await });
    }

    /// The process finds its clock ahead: it stood still for so long.
    pub fn oversleep(&self, time: Duration) {
        self.runtime.block_on(async { tokio::time::advance(time).await });
    }

    fn seat(&self) -> MutexGuard<'_, Started> {
        self.seat.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks at the agent, if it has started.
    pub fn look<T>(&self, look: impl FnOnce(&Agent) -> T) -> Option<T> {
        match &*self.seat() {
            Started::Runs(running) => Some(look(&running.0)),
            Started::NotYet | Started::Failed(_) | Started::Stopping => None,
        }
    }

    /// The replicated state it holds, if it has started and is a server.
    pub fn store(&self) -> Option<Arc<Store>> {
        self.look(|agent| agent.server().map(|server| server.store.clone()))?
    }

    /// Its consensus handle, if it has started and is a server.
    pub fn consensus(&self) -> Option<Consensus> {
        self.look(|agent| agent.server().map(|server| server.consensus.clone()))?
    }

    /// What it answers to a client agent's DNS packet over UDP, if it is a server whose state is usable.
    pub fn ask_dns(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let Started::Runs(running) = &*self.seat() else { return None };
        let head = DnsHead { tcp: false, policy: policy::encode(&DnsConfig::default()), resolved: None };
        let reply = running.1.as_ref()?.answer("", &head, packet, false);
        assert_eq!(reply.is_ok(), running.0.server()?.store.is_ready(), "{:?}", reply.as_ref().err());
        Some(reply.ok()?.packet.to_vec())
    }

    /// Runs something beside the agent, in its time and with its end.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        // Nobody waits for it.
        drop(self.runtime.spawn(work));
    }

    /// Why it ended by itself, or did not start.
    pub fn failure(&self) -> Option<String> {
        match &*self.seat() {
            Started::Failed(why) => Some(why.clone()),
            Started::NotYet | Started::Runs(_) | Started::Stopping => None,
        }
    }

    /// Tells the agent to end in good order, which takes its time: [`Life::failure`] says when it has.
    pub fn stop(&self) {
        let running = std::mem::replace(&mut *self.seat(), Started::Stopping);
        let seat = self.seat.clone();
        self.spawn(async move {
            if let Started::Runs(running) = running {
                let (agent, desk) = *running;
                drop(desk);
                agent.shutdown().await;
            }
            *seat.lock().unwrap_or_else(PoisonError::into_inner) = Started::Failed("was stopped".to_owned());
        });
    }

    /// Ends the process with everything it was doing.
    pub fn end(self) {
        let Life { gate, runtime, seat, .. } = self;
        drop(gate);
        // The runtime goes first: its tasks hold the seat, too.
        drop(runtime);
        drop(seat);
    }
}
