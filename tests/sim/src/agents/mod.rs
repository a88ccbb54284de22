//! Simulated clusters of whole agents: gossip, Raft, RPC, HTTP, the catalog and DNS together.
//!
//! This module drives a run. It boots the agents, lets them form a cluster by gossip, and injects faults under client
//! load. It then heals the faults, waits for convergence, crashes one agent permanently, and runs the final checks.
//! Agents start as they do in the real process; the network, disks, clocks and randomness are simulated.

pub mod access;
pub mod address_changes;
pub mod agent_process;
pub mod alerts;
mod blocking;
pub mod chaos;
pub mod clients;
pub mod clock;
pub mod final_checks;
pub mod hosts;
pub mod long_faults;
pub mod mesh;
pub mod migration;
pub mod nat;
pub mod net;
pub mod observe;
pub mod outages;
pub mod plugin_reports;
pub mod plugin_uploads;
mod quic;
pub mod shared_client_state;
pub mod slow_links;
pub mod snapshot;
pub mod sockets;
pub mod streams;
pub mod upgrade;
pub mod views;

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use self::clock::{Clock, STEP_US};
use self::hosts::{Host, SharedEnvironment};
use self::net::Net;
use self::shared_client_state::{CLIENT_IP, SharedClientState};
use crate::environment::SimRandom;
use crate::trace::Trace;
use crate::world::Report;

/// Deliberately injected bugs, each of which the simulation must detect.
#[derive(Clone, Copy, Debug, Default)]
pub struct InjectedBugs {
    /// Disks acknowledge before they flush.
    pub lying_disks: bool,
    /// A server that believes it is the leader serves reads without confirming its leadership.
    pub stale_leader_reads: bool,
    /// Blocking queries subscribe to changes too late, so they miss the next change.
    pub late_subscriptions: bool,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The number of servers.
    pub servers: usize,
    /// The number of client agents.
    pub clients: usize,
    /// Whether a process's clock stops while the process is paused, as on a suspended machine. Leader leases are then
    /// unreliable, so linearizability is required only of consistent reads.
    pub freezes_clocks: bool,
    /// The duration of fault injection.
    pub chaos: Duration,
    /// Whether one agent is permanently lost at the end.
    pub loses_one: bool,
    /// The injected bugs.
    pub bugs: InjectedBugs,
}

impl Plan {
    /// Derives a plan from a seed. Most plans have three servers; a few have up to seven.
    pub fn from_seed(seed: u64) -> Plan {
        let servers = [3, 3, 5, 3, 3, 4, 3, 3, 5, 3, 3, 7][usize::try_from(seed % 12).expect("below 12")];
        Plan {
            servers,
            clients: 1 + usize::from(seed.is_multiple_of(4)),
            freezes_clocks: seed % 5 == 3,
            chaos: Duration::from_secs(6),
            loses_one: seed % 3 == 1,
            bugs: InjectedBugs::default(),
        }
    }
}

/// The timeout for a cluster to form.
const CLUSTER_FORMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for in-flight requests to finish after the clients are stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// A simulation: the agents, their clients and the network.
pub struct World {
    plan: Plan,
    ground: SharedEnvironment,
    random: SimRandom,
    hosts: Vec<Host>,
    people: Runtime,
    scene: SharedClientState,
    lives: u64,
    /// Whether an agent may exit on its own and be restarted.
    may_exit: bool,
}

/// Runs the simulation for `seed`. Call outside a runtime.
///
/// # Panics
/// When a client panics.
pub fn run(seed: u64, plan: Plan) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, plan);
    if world.form_cluster() {
        let mut clients = world.spawn_clients();
        world.inject_faults();
        world.heal();
        world.stop_clients(&mut clients);
        world.check_convergence();
        if plan.loses_one {
            world.crash_one_agent_permanently();
        }
    }
    world.report()
}

impl World {
    fn new(seed: u64, plan: Plan) -> Self {
        let clock = Clock::default();
        let random = SimRandom::new(seed);
        let trace = Trace::with_clock(&clock);
        let net = Net::new(&clock, &random, &trace);
        net.boot(CLIENT_IP);
        let ground = SharedEnvironment { clock, net, trace };
        let hosts = (0..plan.servers + plan.clients).map(|number| Host::new(seed, number, plan.servers, &ground));
        let hosts: Vec<Host> = hosts.collect();
        if plan.bugs.lying_disks {
            hosts.iter().for_each(|host| host.disks.acknowledge_writes_before_flush());
        }
        let doors = hosts.iter().map(Host::http_address).collect();
        let scene = SharedClientState::new(seed, plan, &ground.net, &ground.trace, doors);
        let people = crate::runtime::new(seed);
        World { plan, ground, random, hosts, people, scene, lives: 0, may_exit: true }
    }

    /// Advances the simulation by 1 ms.
    fn step(&mut self) {
        self.ground.clock.advance_one_step();
        self.ground.net.deliver_due_events();
        for host in &mut self.hosts {
            host.step(&self.ground.clock);
        }
        self.people.block_on(async { tokio::time::sleep(Duration::from_micros(STEP_US)).await });
        if self.ground.clock.elapsed_us().is_multiple_of(10 * STEP_US) {
            self.check_all_agents();
        }
    }

    /// Runs the simulation until `is_done` returns true or `limit` elapses. `is_done` is polled every 100 ms. Returns
    /// whether it returned true.
    fn run_until(&mut self, limit: Duration, mut is_done: impl FnMut(&mut World) -> bool) -> bool {
        let ends = self.ground.clock.deadline_us(limit);
        while self.ground.clock.elapsed_us() < ends {
            self.step();
            if self.ground.clock.elapsed_us().is_multiple_of(100 * STEP_US) && is_done(self) {
                return true;
            }
        }
        false
    }

    fn run_for(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    fn note(&self, what: &str) {
        self.ground.trace.note(format_args!("world: {what}"));
    }

    fn servers(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.is_server)
    }

    fn ips(&self) -> Vec<IpAddr> {
        self.hosts.iter().map(|host| host.ip).collect()
    }

    fn boot(&mut self, place: usize) {
        if self.hosts[place].life.is_none() {
            self.lives += 1;
            self.hosts[place].boot(&self.ground, self.lives);
        }
    }

    fn crash(&mut self, place: usize, power_failed: bool) {
        self.hosts[place].crash(&self.ground, power_failed);
    }

    /// Starts all agents at about the same time, and waits for a cluster to form.
    fn boot_cluster(&mut self) -> bool {
        for place in 0..self.hosts.len() {
            self.boot(place);
            let late = Duration::from_millis(self.random.below(300));
            self.run_for(late);
        }
        let is_formed = self.run_until(CLUSTER_FORMATION_TIMEOUT, |world| {
            world.servers().all(|host| {
                let servers = host.life.as_ref().and_then(|life| life.consensus()).map(|consensus| consensus.servers());
                servers.is_some_and(|servers| servers.len() == world.plan.servers)
            })
        });
        if !is_formed {
            self.scene.record_violation(Err("convergence: no cluster is formed".to_owned()));
        }
        is_formed
    }

    /// Forms a cluster and creates the node and sessions that the clients need.
    fn form_cluster(&mut self) -> bool {
        if !self.boot_cluster() {
            return false;
        }
        let scene = self.scene.clone();
        let prepared = self.people.spawn(clients::create_node_and_sessions(scene));
        if !self.run_until(CLUSTER_FORMATION_TIMEOUT, |_| prepared.is_finished()) {
            self.scene.record_violation(Err("convergence: the cluster takes no write".to_owned()));
            return false;
        }
        let sessions = self.people.block_on(prepared).expect("clients do not panic");
        self.scene.set_sessions(sessions);
        self.note("the cluster is formed");
        true
    }

    fn spawn_clients(&self) -> JoinSet<()> {
        let _inside = self.people.enter();
        let mut clients = JoinSet::new();
        let scene = || self.scene.clone();
        (0..4).for_each(|number| drop(clients.spawn(clients::run_kv_client(scene(), number))));
        (0..2).for_each(|number| drop(clients.spawn(clients::run_durability_writer(scene(), number))));
        (0..3).for_each(|number| drop(clients.spawn(clients::run_watcher(scene(), number))));
        clients.spawn(clients::change_watched_key(scene()));
        clients.spawn(clients::run_registrar(scene()));
        clients
    }

    /// Removes all faults and starts all stopped agents.
    fn heal(&mut self) {
        self.note("healed");
        self.ground.net.heal();
        for place in 0..self.hosts.len() {
            self.hosts[place].resume();
            self.hosts[place].disks.set_flush_latency(crate::disk::FlushLatency::FAST);
            self.hosts[place].disks.set_outage(None);
            self.boot(place);
        }
    }

    /// Stops the clients and waits for them to exit.
    fn stop_clients(&mut self, clients: &mut JoinSet<()>) {
        self.run_for(Duration::from_millis(1_000));
        self.scene.writing.store(false, Ordering::Relaxed);
        let last_changes = self.people.spawn(clients::write_final_watched_values(self.scene.clone()));
        self.run_until(DRAIN_TIMEOUT, |_| last_changes.is_finished());
        last_changes.abort();
        self.scene.running.store(false, Ordering::Relaxed);
        let mut panicked = false;
        let all_ended = self.run_until(DRAIN_TIMEOUT, |_| {
            while let Some(ended) = clients.try_join_next() {
                panicked |= ended.is_err();
            }
            clients.is_empty()
        });
        assert!(all_ended && !panicked, "clients end and do not panic");
    }

    fn report(mut self) -> Report {
        let verdict = self.scene.checkers().histories.check_linearizability();
        self.scene.record_violation(verdict);
        for place in 0..self.hosts.len() {
            self.crash(place, false);
        }
        let (operations, leaders) = {
            let checks = self.scene.checkers();
            (checks.histories.completed_operation_count(), checks.leaders.term_count())
        };
        let summary = format!("{operations} operations were answered, {leaders} terms had a leader");
        self.note(&summary);
        let trace = &self.ground.trace;
        Report { digest: trace.digest(), broken: self.scene.checkers().broken.clone(), tail: trace.tail() }
    }
}
