//! Simulated Raft clusters: three to seven servers that replicate a log under seeded faults.
//!
//! This module drives a run: form the cluster, inject faults under client load, heal, converge, and check. The servers
//! use [`agent_raft`] with its real log and state; the network, disks, clocks and randomness are simulated.

pub mod clients;
pub mod crash_signal;
pub mod raft_network;
pub mod servers;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_core::state::command::Register;
use agent_core::state::tables::{Node, Session};
use agent_core::state::{Command, State};
use agent_raft::{Change, ReadMode};
use linear::Histories;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use self::clients::{KEYS, PendingQuery, SESSION_COUNT};
use self::raft_network::{NetworkConditions, RaftNetwork};
use self::servers::ServerProcess;
pub use self::servers::Servers;
use crate::disk::FlushLatency;
use crate::environment::SimRandom;
use crate::invariants::durability::DurabilityChecker;
use crate::invariants::index::IndexOrderChecker;
use crate::invariants::leader::SingleLeaderChecker;
use crate::invariants::prefix::{StateAgreementChecker, digest};
use crate::trace::Trace;
use crate::world::Report;

/// Deliberately injected bugs, each of which the simulation must detect.
#[derive(Clone, Copy, Debug, Default)]
pub struct InjectedBugs {
    /// Disks acknowledge before they flush.
    pub lying_disks: bool,
    /// A server that believes it is the leader serves reads without confirming its leadership.
    pub stale_leader_reads: bool,
    /// Watchers read before they subscribe.
    pub late_subscriptions: bool,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The number of servers.
    pub servers: usize,
    /// The duration of fault injection.
    pub chaos: Duration,
    /// The injected bugs.
    pub bugs: InjectedBugs,
}

impl Plan {
    /// Derives a plan from a seed. Half of the plans have three servers; a few have up to seven.
    pub fn from_seed(seed: u64) -> Plan {
        let servers = [3, 5, 3, 4, 3, 5, 3, 7][usize::try_from(seed % 8).expect("below 8")];
        Plan { servers, chaos: Duration::from_secs(8), bugs: InjectedBugs::default() }
    }
}

/// The timeout for a healed cluster to accept a write, and also the timeout for all servers to converge afterward.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The state shared by all tasks of a run. Cheap to clone.
#[derive(Clone)]
pub struct SharedRunState {
    /// The parameters of the run.
    pub plan: Plan,
    /// The seeded random number generator.
    pub random: SimRandom,
    /// The event trace.
    pub trace: Trace,
    /// The network.
    pub wires: RaftNetwork,
    /// The servers.
    pub servers: Servers,
    /// The time at which clients stop writing.
    pub writes_end: Instant,
    /// The time at which all clients stop.
    pub ends: Instant,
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
    /// The pending blocking queries, which must not miss a change.
    pub pending_queries: Vec<PendingQuery>,
    /// The violations found.
    pub broken: Vec<String>,
    values: u64,
}

impl SharedRunState {
    fn new(seed: u64, plan: Plan) -> Self {
        let random = SimRandom::new(seed);
        let trace = Trace::new();
        let wires = RaftNetwork::new(random.clone(), trace.clone());
        let servers = Servers::new(plan.servers, &random, &wires, &trace, plan.bugs.lying_disks);
        let now = Instant::now();
        let checks = Arc::default();
        SharedRunState { plan, random, trace, wires, servers, writes_end: now, ends: now, checks }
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

    /// Waits for a random number of milliseconds.
    pub async fn pause(&self, ms_min: u64, ms_max: u64) {
        tokio::time::sleep(Duration::from_millis(ms_min + self.random.below(ms_max - ms_min + 1))).await;
    }

    /// Returns a unique value to write.
    pub fn next_unique_value(&self) -> u64 {
        let mut checks = self.checkers();
        checks.values += 1;
        checks.values
    }

    /// Registers the query of a blocked watcher, and returns the query's ID.
    pub fn register_blocking_query(&self, life: &ServerProcess, key: &'static str, seen: u64) -> u64 {
        let number = self.next_unique_value();
        let server = life.id.clone();
        let asleep = PendingQuery { number, server, key, seen, store: life.store.clone(), overdue_since: None };
        self.checkers().pending_queries.push(asleep);
        number
    }

    /// Unregisters a watcher that has woken up.
    pub fn unregister_blocking_query(&self, number: u64) {
        self.checkers().pending_queries.retain(|asleep| asleep.number != number);
    }
}

/// Runs the cluster for `seed`. Call with a paused clock.
///
/// # Panics
/// If a client panics, or if the cluster fails to form before any fault is injected.
pub async fn run(seed: u64, plan: Plan) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut scene = SharedRunState::new(seed, plan);
    form_cluster(&scene).await;
    scene.writes_end = Instant::now() + plan.chaos;
    scene.ends = scene.writes_end + Duration::from_secs(1);
    let mut clients = JoinSet::new();
    (0..4).for_each(|number| drop(clients.spawn(clients::run_kv_client(scene.clone(), number))));
    (0..2).for_each(|number| drop(clients.spawn(clients::run_durability_writer(scene.clone(), number))));
    KEYS.iter().for_each(|key| drop(clients.spawn(clients::run_watcher(scene.clone(), key))));
    clients.spawn(clients::run_operator(scene.clone()));
    clients.spawn(monitor_invariants(scene.clone()));
    inject_faults(&scene).await;
    heal_all_faults(&scene).await;
    while let Some(ended) = clients.join_next().await {
        ended.expect("clients do not panic");
    }
    check_convergence(&scene).await;
    let verdict = scene.checkers().histories.check_linearizability();
    scene.record_violation(verdict);
    scene.servers.ids().iter().for_each(|id| scene.servers.crash(id));
    let (operations, leaders) = {
        let checks = scene.checkers();
        (checks.histories.completed_operation_count(), checks.leaders.term_count())
    };
    scene.trace.note(format_args!("{operations} operations were answered, {leaders} terms had a leader"));
    let mut broken = scene.checkers().broken.clone();
    broken.append(&mut scene.servers.startup_errors());
    Report { digest: scene.trace.digest(), broken, tail: scene.trace.tail() }
}

/// Starts all servers, forms the cluster, and creates the node and sessions that the clients need.
async fn form_cluster(scene: &SharedRunState) {
    let ids = scene.servers.ids();
    for id in &ids {
        scene.servers.boot(id).await;
    }
    let servers: Vec<_> = ids.iter().map(|id| Servers::server(id)).collect();
    for (_, life) in scene.servers.running_servers() {
        life.consensus.bootstrap(&servers, &[]).await.expect("everybody is among them");
    }
    let (_, life) = scene.servers.random_running_server().expect("all are up");
    let node = Node { name: "n".to_owned(), address: "10.1.0.1".to_owned(), ..Node::default() };
    let register = Register { node, ..Register::default() };
    let mut commands = vec![Command::Register(Box::new(register))];
    for number in 0..SESSION_COUNT {
        let session = Session { id: clients::session_id(number), node: "n".to_owned(), ..Session::default() };
        commands.push(Command::SessionCreate(Box::new(session)));
    }
    for command in commands {
        let formed = Instant::now() + CONVERGENCE_TIMEOUT;
        while let Err(error) = life.consensus.write(command.clone()).await {
            assert!(Instant::now() < formed, "the cluster does not form: {error}");
        }
    }
    scene.trace.note(format_args!("the cluster is formed"));
}

/// Injects faults for the duration in the plan.
async fn inject_faults(scene: &SharedRunState) {
    let SharedRunState { random, wires, servers, .. } = scene;
    let ids = servers.ids();
    let any = || ids[usize::try_from(random.below(ids.len() as u64)).expect("a small number")].clone();
    while Instant::now() < scene.writes_end {
        scene.pause(200, 1_700).await;
        // Heal often enough that a partition lasts about 1 to 2 seconds.
        if random.chance_per_mille(450) {
            wires.heal();
        }
        let id = pick_leader_half_the_time(scene, any());
        // Lying disks show only if a quorum loses power during writes, and random faults rarely cause that.
        let what = if scene.plan.bugs.lying_disks && random.chance_per_mille(500) { 5 } else { random.below(20) };
        scene.trace.note(format_args!("chaos {what} {id}"));
        match what {
            0..5 => servers.crash(&id),
            5 => ids.iter().filter(|_| random.chance_per_mille(600)).for_each(|id| servers.crash(id)),
            6 => wires.set_partitions(&ids, |from, to| from == id || to == id),
            7 => wires.set_partitions(&ids, |from, _| from == id),
            8 => wires.set_partitions(&ids, |_, to| to == id),
            9 => {
                let side: Vec<_> = ids.iter().filter(|_| random.chance_per_mille(500)).cloned().collect();
                let side_of = |id: &str| side.iter().any(|other| other == id);
                wires.set_partitions(&ids, |from, to| side_of(from) != side_of(to));
            }
            10..14 => wires.pause(&id, Duration::from_millis(random.below(3_000))),
            14 => wires.set_conditions(NetworkConditions::LOSSY),
            15 => servers.set_flush_latency(&id, FlushLatency::SLOW),
            16 => servers.set_flush_latency(&id, FlushLatency::FAST),
            _ => {
                for (_, life) in servers.running_servers() {
                    life.consensus.compact().await;
                }
            }
        }
        for id in servers.stopped_server_ids() {
            if random.chance_per_mille(750) {
                let servers = servers.clone();
                tokio::spawn(async move { servers.boot(&id).await });
            }
        }
    }
}

/// Returns the leader 50% of the time, and otherwise `other`.
fn pick_leader_half_the_time(scene: &SharedRunState, other: String) -> String {
    let up = scene.servers.running_servers();
    let leader = up.into_iter().find(|(_, life)| life.consensus.leadership().is_self);
    leader.filter(|_| scene.random.chance_per_mille(500)).map_or(other, |(id, _)| id)
}

/// Removes all faults and starts all stopped servers.
async fn heal_all_faults(scene: &SharedRunState) {
    scene.trace.note(format_args!("healed"));
    scene.wires.heal();
    for id in scene.servers.ids() {
        scene.servers.set_flush_latency(&id, FlushLatency::FAST);
        scene.servers.boot(&id).await;
    }
}

/// Periodically checks the invariants on all running servers.
async fn monitor_invariants(scene: SharedRunState) {
    while Instant::now() < scene.ends {
        tokio::time::sleep(Duration::from_millis(10)).await;
        for (id, life) in scene.servers.running_servers() {
            let leadership = life.consensus.leadership();
            if leadership.is_self {
                let verdict = scene.checkers().leaders.record_leader(leadership.term, &id);
                scene.record_violation(verdict);
            }
            if scene.random.chance_per_mille(100) {
                check_state_digest(&scene, &id, &life.store.snapshot());
            }
        }
        let oversleep = {
            let mut checks = scene.checkers();
            let late = checks.pending_queries.iter_mut().position(PendingQuery::is_overdue);
            late.map(|place| checks.pending_queries.remove(place))
        };
        if let Some(PendingQuery { server, key, seen, .. }) = oversleep {
            scene
                .record_violation(Err(format!("wake: a query on {server} sleeps past a change of {key} after {seen}")));
        }
    }
}

fn check_state_digest(scene: &SharedRunState, id: &str, state: &State) {
    let verdict = scene.checkers().prefixes.record_digest(id, state.index, digest(state));
    scene.record_violation(verdict);
}

/// Makes every server a voter again, and checks that all servers converge on a state that has every acknowledged write.
async fn check_convergence(scene: &SharedRunState) {
    for id in scene.servers.ids() {
        for change in [Change::Add(Servers::server(&id)), Change::Promote(id.clone())] {
            let ends = Instant::now() + CONVERGENCE_TIMEOUT;
            loop {
                let Some((_, life)) = scene.servers.random_running_server() else { return };
                let answer = timeout(CONVERGENCE_TIMEOUT, life.consensus.change_membership(&change)).await;
                scene.trace.note(format_args!("converge {change:?} {answer:?}"));
                if matches!(answer, Ok(Ok(()))) {
                    break;
                }
                if Instant::now() > ends {
                    return scene.record_violation(Err(format!("convergence: {change:?} is not taken: {answer:?}")));
                }
            }
        }
    }
    for (id, life) in scene.servers.running_servers() {
        match timeout(CONVERGENCE_TIMEOUT, life.consensus.barrier(ReadMode::Quorum)).await {
            Ok(Ok(())) => {}
            other => return scene.record_violation(Err(format!("convergence: {id} cannot read: {other:?}"))),
        }
        let state = life.store.snapshot();
        check_state_digest(scene, &id, &state);
        scene.record_violation(agent_core::state::invariants::check(&state).map_err(|error| error.to_string()));
        let missing = {
            let checks = scene.checkers();
            let records = checks.durability.records_with_prefix("ledger/");
            let found = |record: &str| state.kv.contains_key(record).then_some("1");
            records.iter().find_map(|record| checks.durability.check_read(record, found(record)).err())
        };
        scene.record_violation(missing.map_or(Ok(()), Err));
    }
}
