//! The state shared by simulated clients: agent addresses, randomness and invariant checkers.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use super::Plan;
use super::net::Net;
use super::sockets::HostNetwork;
use crate::client::Client;
use crate::environment::SimRandom;
use crate::invariants::durability::DurabilityChecker;
use crate::invariants::index::IndexOrderChecker;
use crate::invariants::leader::SingleLeaderChecker;
use crate::invariants::prefix::StateAgreementChecker;
use crate::trace::Trace;
use linear::Histories;

/// The IP address of all clients.
pub const CLIENT_IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 9, 0, 1));

/// The state shared by all clients. Cheap to clone.
#[derive(Clone)]
pub struct SharedClientState {
    /// The parameters of the run.
    pub plan: Plan,
    /// The event trace.
    pub trace: Trace,
    /// Whether clients should keep writing.
    pub writing: Arc<AtomicBool>,
    /// Whether clients should keep running.
    pub running: Arc<AtomicBool>,
    network: Arc<HostNetwork>,
    random: SimRandom,
    doors: Vec<SocketAddr>,
    sessions: Arc<OnceLock<Vec<String>>>,
    checks: Arc<Mutex<InvariantCheckers>>,
}

/// The invariant checkers.
#[derive(Default)]
pub struct InvariantCheckers {
    /// Checks that each term has at most one leader.
    pub leaders: SingleLeaderChecker,
    /// Checks that all servers apply the same log prefix.
    pub prefixes: StateAgreementChecker,
    /// Checks that acknowledged writes survive.
    pub durability: DurabilityChecker,
    /// Checks that an agent's indexes never decrease.
    pub index: IndexOrderChecker,
    /// Checks that the history of each key is linearizable.
    pub histories: Histories,
    /// The pending blocking queries, each with its ID. The simulation checks that they return when the watched key
    /// changes.
    pub pending_queries: Vec<(u64, PendingQuery)>,
    /// Whether each agent believes that it is the leader.
    pub leading: Vec<bool>,
    /// The number of each agent's current process (`AgentProcess::number`), or zero while the agent is down.
    pub process_numbers: Vec<u64>,
    /// The violations found.
    pub broken: Vec<String>,
    values: u64,
}

/// A pending blocking query.
#[derive(Clone, Copy, Debug)]
pub struct PendingQuery {
    /// The index of the agent that received the query.
    pub agent_index: usize,
    /// The index that the query is blocking on.
    pub seen: u64,
    /// The number of the agent process that received the query (`AgentProcess::number`).
    pub process_number: u64,
    /// When the query became overdue, as the agent's uptime. A query is overdue once the simulation sees that the
    /// watched key has changed on that agent.
    pub overdue_since_ms: Option<u64>,
}

impl SharedClientState {
    /// Creates the shared state. `doors` has the HTTP address of each agent.
    pub fn new(seed: u64, plan: Plan, net: &Net, trace: &Trace, doors: Vec<SocketAddr>) -> Self {
        SharedClientState {
            plan,
            trace: trace.clone(),
            writing: Arc::new(AtomicBool::new(true)),
            running: Arc::new(AtomicBool::new(true)),
            network: Arc::new(HostNetwork { net: net.clone(), host: CLIENT_IP.into() }),
            random: SimRandom::new(!seed),
            doors,
            sessions: Arc::default(),
            checks: Arc::default(),
        }
    }

    /// Locks the invariant checkers.
    pub fn checkers(&self) -> MutexGuard<'_, InvariantCheckers> {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a violation if `verdict` is an error.
    pub fn record_violation(&self, verdict: Result<(), String>) {
        if let Err(broken) = verdict {
            self.trace.note(format_args!("BROKEN {broken}"));
            self.checkers().broken.push(broken);
        }
    }

    /// Returns whether clients should keep writing.
    pub fn should_keep_writing(&self) -> bool {
        self.writing.load(Ordering::Relaxed)
    }

    /// Returns a random number below `end`.
    pub fn random_below(&self, end: usize) -> usize {
        usize::try_from(self.random.below(end as u64)).expect("a small number")
    }

    /// Waits for a random number of milliseconds.
    pub async fn pause(&self, ms_min: u64, ms_max: u64) {
        tokio::time::sleep(Duration::from_millis(ms_min + self.random.below(ms_max - ms_min + 1))).await;
    }

    /// Returns an HTTP client that sends its requests to the agent at index `door`.
    pub fn client(&self, name: &str, door: usize) -> Client {
        self.client_for_address(&format!("{name}@{door}"), self.doors[door])
    }

    /// Returns an HTTP client for an arbitrary address.
    pub fn client_for_address(&self, name: &str, address: SocketAddr) -> Client {
        Client::new(name, address, self.network.clone(), &self.trace)
    }

    /// Returns the index of a random agent, which may be down, and a client for that agent.
    pub fn random_client(&self, name: &str) -> (usize, Client) {
        let door = self.random_below(self.doors.len());
        (door, self.client(name, door))
    }

    /// Returns a unique value to write.
    pub fn next_unique_value(&self) -> u64 {
        let mut checks = self.checkers();
        checks.values += 1;
        checks.values
    }

    /// The sessions that lock keys.
    pub fn sessions(&self) -> &[String] {
        self.sessions.get().map_or(&[], Vec::as_slice)
    }

    /// Sets the session IDs. Only the first call has an effect.
    pub fn set_sessions(&self, sessions: Vec<String>) {
        // Sessions are created only once per run.
        let _ = self.sessions.set(sessions);
    }

    /// Returns whether an agent believes that it is the leader.
    pub fn considers_itself_leader(&self, door: usize) -> bool {
        self.checkers().leading.get(door).copied().unwrap_or(false)
    }

    /// Records a pending blocking query for the invariant checks, and returns its ID. `door` is the position of the
    /// queried agent in the list of agents. `seen` is the last Raft index that the client has seen, and the query waits
    /// for a later change.
    pub fn register_blocking_query(&self, door: usize, seen: u64) -> u64 {
        let number = self.next_unique_value();
        let mut checks = self.checkers();
        let process_number = checks.process_numbers.get(door).copied().unwrap_or(0);
        checks
            .pending_queries
            .push((number, PendingQuery { agent_index: door, seen, process_number, overdue_since_ms: None }));
        number
    }

    /// Unregisters a blocking query that has returned or was abandoned.
    pub fn unregister_blocking_query(&self, number: u64) {
        self.checkers().pending_queries.retain(|(known, _)| *known != number);
    }
}
