//! The servers of a simulated cluster: their disks, clocks and processes.
//!
//! This module tracks which servers are up. A crash is immediate: the disk keeps a random part of the unflushed writes,
//! and the server's messages and pending operations are lost.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_core::state::State;
use agent_core::store::Store;
use agent_daemon::agent::disks::Disks;
use agent_raft::{Config, Consensus, RaftTiming, Server};
use agent_runtime::env::Random;

use super::crash_signal::CrashSignal;
use super::raft_network::{RaftNetwork, SimTransport};
use crate::disk::{FlushLatency, SimDisks};
use crate::environment::SimRandom;
use crate::trace::Trace;

/// How long a request waits for a leader.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A server process, from its start until it crashes.
#[derive(Clone)]
pub struct ServerProcess {
    /// The server's ID.
    pub id: String,
    /// The consensus handle.
    pub consensus: Consensus,
    /// The applied state.
    pub store: Arc<Store>,
    /// The signal that fires when the process crashes.
    pub gone: Arc<CrashSignal>,
}

enum ServerStatus {
    Down,
    Booting,
    Up(ServerProcess),
}

struct Host {
    disks: SimDisks,
    timing: RaftTiming,
    standing: ServerStatus,
}

/// All servers of one simulation. Cheap to clone.
#[derive(Clone)]
pub struct Servers {
    random: SimRandom,
    trace: Trace,
    wires: RaftNetwork,
    hosts: Arc<Mutex<BTreeMap<String, Host>>>,
    unreadable: Arc<Mutex<Vec<String>>>,
}

impl Servers {
    /// Creates `count` hosts with empty disks. Their clock speeds deviate by up to 10%.
    pub fn new(count: usize, random: &SimRandom, wires: &RaftNetwork, trace: &Trace, disks_lie: bool) -> Self {
        let hosts = (0..count).map(|number| {
            let disks = SimDisks::new(random.clone());
            if disks_lie {
                disks.acknowledge_writes_before_flush();
            }
            let timing = scaled_timing(90 + u32::try_from(random.below(21)).expect("below 21"));
            (format!("s{number}"), Host { disks, timing, standing: ServerStatus::Down })
        });
        let hosts = Arc::new(Mutex::new(hosts.collect()));
        Servers {
            random: random.clone(),
            trace: trace.clone(),
            wires: wires.clone(),
            hosts,
            unreadable: Arc::default(),
        }
    }

    fn hosts(&self) -> MutexGuard<'_, BTreeMap<String, Host>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the errors of servers that failed to start. Any such error is a violation, because the disk must stay
    /// readable after a crash.
    pub fn startup_errors(&self) -> MutexGuard<'_, Vec<String>> {
        self.unreadable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the IDs of all servers.
    pub fn ids(&self) -> Vec<String> {
        self.hosts().keys().cloned().collect()
    }

    /// Returns the Raft membership entry of a server.
    pub fn server(id: &str) -> Server {
        let number: u8 = id.trim_start_matches('s').parse().expect("ids are numbered");
        Server { id: id.to_owned(), node: id.to_owned(), address: ([10, 0, 0, number + 1], 8300).into(), voter: true }
    }

    /// Returns the running servers, sorted by ID.
    pub fn running_servers(&self) -> Vec<(String, ServerProcess)> {
        let hosts = self.hosts();
        let lives = hosts.iter().filter_map(|(id, host)| match &host.standing {
            ServerStatus::Up(life) => Some((id.clone(), life.clone())),
            ServerStatus::Down | ServerStatus::Booting => None,
        });
        lives.collect()
    }

    /// Returns the IDs of the stopped servers, sorted.
    pub fn stopped_server_ids(&self) -> Vec<String> {
        let hosts = self.hosts();
        hosts.iter().filter(|(_, host)| matches!(host.standing, ServerStatus::Down)).map(|(id, _)| id.clone()).collect()
    }

    /// Returns a random running server.
    pub fn random_running_server(&self) -> Option<(String, ServerProcess)> {
        let up = self.running_servers();
        if up.is_empty() {
            return None;
        }
        let place = usize::try_from(self.random.below(up.len() as u64)).expect("a small number");
        up.into_iter().nth(place)
    }

    /// Changes how long a server's flushes take.
    pub fn set_flush_latency(&self, id: &str, speed: FlushLatency) {
        if let Some(host) = self.hosts().get(id) {
            host.disks.set_flush_latency(speed);
        }
    }

    /// Starts a stopped server from the current contents of its disk. If the server fails to start, the error is
    /// recorded in [`Servers::startup_errors`].
    ///
    /// # Panics
    /// When a simulated disk does not open.
    pub async fn boot(&self, id: &str) {
        let (disks, timing) = {
            let mut hosts = self.hosts();
            let Some(host) = hosts.get_mut(id).filter(|host| matches!(host.standing, ServerStatus::Down)) else {
                return;
            };
            host.standing = ServerStatus::Booting;
            (host.disks.clone(), host.timing)
        };
        let gone = Arc::new(CrashSignal::default());
        let store = Arc::new(Store::new(State::default()));
        let ids = self.random.clone();
        let config = Config {
            server: Self::server(id),
            bootstrap: false,
            timing,
            hold_time: LEADER_WAIT_TIMEOUT,
            disk: disks.open(None).await.expect("simulated disks open"),
            transport: Arc::new(SimTransport { from: id.to_owned(), gone: gone.clone(), wires: self.wires.clone() }),
            store: store.clone(),
            stamp: Arc::new(move || (u128::from(ids.u64()), ids.below(1_000_000))),
        };
        let consensus = match Consensus::start(config).await {
            Ok(consensus) => consensus,
            Err(error) => {
                self.trace.note(format_args!("{id} does not start: {error}"));
                self.startup_errors().push(format!("restart: {id} does not start on what a crash left: {error}"));
                return;
            }
        };
        self.trace.note(format_args!("{id} is up"));
        self.wires.connect_server(id, consensus.clone());
        tokio::spawn(crash_on_fatal_error(self.clone(), id.to_owned(), consensus.clone(), gone.clone()));
        let life = ServerProcess { id: id.to_owned(), consensus, store, gone };
        if let Some(host) = self.hosts().get_mut(id) {
            host.standing = ServerStatus::Up(life);
        }
    }

    /// Cuts a server's power.
    pub fn crash(&self, id: &str) {
        let life = {
            let mut hosts = self.hosts();
            let Some(host) = hosts.get_mut(id) else { return };
            // This simulation does not crash servers while they boot.
            let ServerStatus::Up(life) = &host.standing else { return };
            let life = life.clone();
            host.standing = ServerStatus::Down;
            life
        };
        self.trace.note(format_args!("{id} crashes"));
        life.gone.trigger();
        self.wires.disconnect_server(id);
        let disks = self.hosts().get(id).map(|host| host.disks.clone());
        if let Some(disks) = disks {
            disks.crash();
        }
    }
}

/// Waits for a fatal Raft error and then crashes the server. The simulation can then restart the server, as a
/// supervisor would.
async fn crash_on_fatal_error(servers: Servers, id: String, consensus: Consensus, gone: Arc<CrashSignal>) {
    if let Some(why) = gone.run_until_crashed(consensus.wait_for_fatal_error()).await {
        servers.trace.note(format_args!("{id} stopped: {why}"));
        drop(consensus);
        servers.crash(&id);
    }
}

/// Returns the default timing scaled to `percent`, to simulate a fast or slow clock.
fn scaled_timing(percent: u32) -> RaftTiming {
    let RaftTiming { heartbeat, election_min, election_max } = RaftTiming::default();
    let scaled = |time: Duration| Duration::from_millis(u64::from((time * percent / 100).subsec_millis()));
    RaftTiming { heartbeat: scaled(heartbeat), election_min: scaled(election_min), election_max: scaled(election_max) }
}
