//! A week at a small site: three servers and three clients on hosts that change addresses, lose disks, network and
//! power, and have clock jumps.
//!
//! This module drives the week: the cluster forms, events happen in sequence, and after each event the catalog must be
//! correct within 2 minutes. All acknowledged writes must be present at the end. [`event`] defines the events,
//! `event_execution` executes them, `catalog_comparison` computes the expected catalog, `settle` enforces the deadline,
//! `service_lookups` queries the agents, and `ledger` writes keys.

mod catalog_comparison;
pub mod event;
mod event_execution;
mod host;
mod ledger;
mod service_lookups;
mod services;
mod settle;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::runtime::Runtime;

use self::catalog_comparison::CONVERGENCE_TIMEOUT;
use self::event::{Event, EventGenerator};
use self::host::{HTTP_PORT, Host, SERVERS};
use self::ledger::Workload;
use crate::agents::clock::Clock;
use crate::agents::hosts::SharedEnvironment;
use crate::agents::net::Net;
use crate::agents::shared_client_state::CLIENT_IP;
use crate::environment::SimRandom;
use crate::invariants::leader::SingleLeaderChecker;
use crate::invariants::prefix::StateAgreementChecker;
use crate::log;
use crate::trace::Trace;
use crate::world::Report;

/// The step length while traffic is in flight, which is also the minimum latency between hosts.
const STEP_MS: u64 = 5;

/// The step length while the network is idle. A multiple of `STEP_MS`.
const QUIET_STEP_MS: u64 = 20;

/// The number of hosts.
const HOSTS: usize = 6;

/// The services on each host.
const SERVICES_BY_HOST: [&[&str]; HOSTS] =
    [&["store"], &["store", "mail"], &["clock"], &["web"], &["web", "mail"], &["web"]];

/// Before each `Event`, the simulation starts a rapid series of KV writes. This is the maximum delay from the start of
/// those writes to the event, in milliseconds.
const EVENT_DELAY_MAX_MS: u64 = 500;

/// How long the catalog must stay correct at the end.
const FINAL_STABLE_PERIOD: Duration = Duration::from_secs(60);

/// The polling interval for checks.
const POLL_INTERVAL_MS: u64 = 1_000;

/// The state of a simulated week.
pub struct WeekSimulation {
    ground: SharedEnvironment,
    random: SimRandom,
    fate: EventGenerator,
    hosts: Vec<Host>,
    people: Runtime,
    users: Workload,
    leaders: SingleLeaderChecker,
    prefixes: StateAgreementChecker,
    /// The number of agent starts so far.
    lives: u64,
    /// The number of times that any host has been renamed. Used to make each new node name unique.
    names: u64,
    /// The simulation time by which the catalog must be correct.
    due: u64,
    slowest: (Duration, String),
    broken: Vec<String>,
}

/// Simulates a site's week for `seed`, with `events` random events such as power cuts. Call outside a runtime.
pub fn run(seed: u64, events: usize) -> Report {
    let mut week = WeekSimulation::new(seed);
    if week.start_cluster_and_writer() {
        week.run_events(events);
        week.stop_writer_and_verify();
    }
    week.report()
}

/// Runs the same simulation as `run`, but all servers first lose their disks, and therefore all data.
pub fn run_after_total_disk_loss(seed: u64, events: usize) -> Report {
    let mut week = WeekSimulation::new(seed);
    if week.start_cluster_and_writer() {
        week.lose_all_servers();
        week.run_events(events);
        week.stop_writer_and_verify();
    }
    week.report()
}

impl WeekSimulation {
    fn new(seed: u64) -> WeekSimulation {
        agent_raft::runtime::set_random_seed(seed);
        let clock = Clock::default();
        let random = SimRandom::new(seed);
        let trace = Trace::with_clock(&clock);
        let net = Net::new(&clock, &random, &trace);
        net.boot(CLIENT_IP);
        // Let a stream survive a partition for about as long as a kernel keeps retransmitting unacknowledged data.
        net.set_stall_timeout(900_000_000, 1_000_000_000);
        let ground = SharedEnvironment { clock, net, trace };
        let host = |number: usize| {
            let ip = IpAddr::from([10, 0, 0, u8::try_from(number + 1).expect("few hosts")]);
            let host = Host::new(number, ip, seed.wrapping_mul(1_000).wrapping_add(number as u64), &ground);
            SERVICES_BY_HOST[number].iter().for_each(|name| host.services.set_health(name, true));
            host
        };
        let hosts = (0..HOSTS).map(host).collect();
        let people = crate::runtime::new(seed);
        let users = Workload::new(&ground.net, &ground.trace, SimRandom::new(seed.rotate_left(32)));
        WeekSimulation {
            ground,
            random,
            fate: EventGenerator::new(SimRandom::new(!seed), HOSTS),
            hosts,
            people,
            users,
            leaders: SingleLeaderChecker::default(),
            prefixes: StateAgreementChecker::default(),
            lives: 0,
            names: 0,
            due: 0,
            slowest: Default::default(),
            broken: Vec::new(),
        }
    }

    /// Runs events in sequence, stopping at the first violation.
    fn run_events(&mut self, events: usize) {
        for _ in 0..events {
            if !self.broken.is_empty() {
                return;
            }
            let event = self.fate.next();
            self.run_event(&event);
        }
    }

    /// Executes an event during a write burst, waits for convergence, and checks that the catalog stays correct.
    fn run_event(&mut self, event: &Event) {
        self.users.start_write_burst();
        self.run_for(Duration::from_millis(self.random.below(EVENT_DELAY_MAX_MS)));
        self.ground.trace.note(format_args!("{event:?}"));
        self.execute_event(event);
        if self.wait_for_convergence() {
            self.verify_catalog_stays_correct(self.fate.random_duration(2, 60));
        }
    }

    /// Wipes the disks of all servers, so that only the client hosts retain state.
    fn lose_all_servers(&mut self) {
        let event = Event::DisksLost { hosts: (0..SERVERS).collect(), off: self.fate.random_duration(1, 60) };
        self.ground.trace.note(format_args!("event: {event:?}"));
        // Reset the checkers, because the new servers' terms and states are not comparable with those of the old
        // servers.
        (self.leaders, self.prefixes) = Default::default();
        self.execute_event(&event);
        self.users.clear_recorded_writes();
        drop(self.people.spawn(self.users.clone().register_external_node()));
        self.wait_for_convergence();
    }

    /// Advances the simulation by one step.
    fn step(&mut self) {
        let now = self.ground.clock.elapsed_us();
        let quiet_until = now + QUIET_STEP_MS * 1_000;
        let is_quiet = self.ground.net.next_event_time_us().is_none_or(|due| due > quiet_until);
        let step_ms = if is_quiet && now.is_multiple_of(QUIET_STEP_MS * 1_000) { QUIET_STEP_MS } else { STEP_MS };
        self.ground.clock.advance(step_ms);
        self.ground.net.deliver_due_events();
        let now = self.ground.clock.elapsed_us();
        for host in &mut self.hosts {
            if host.boots_at.is_some_and(|at| at <= now) {
                host.boots_at = None;
                self.lives += 1;
                host.boot(&self.ground, self.lives);
            }
            if let Some(life) = &mut host.life {
                log::set_log_prefix(&host.name, now);
                life.run_for_ms(step_ms);
            }
        }
        self.people.block_on(async { tokio::time::sleep(Duration::from_millis(step_ms)).await });
        if now.is_multiple_of(POLL_INTERVAL_MS * 1_000) {
            self.restart_agents_and_check_leaders();
        }
    }

    /// Schedules a restart for each agent that has exited, as a supervisor would. Also updates the agent addresses that
    /// the clients use, and checks that no term has two leaders.
    fn restart_agents_and_check_leaders(&mut self) {
        for host in &mut self.hosts {
            if let Some(why) = host.life.as_ref().and_then(|life| life.failure()) {
                self.ground.trace.note(format_args!("{} {why}", host.name));
                host.crash(&self.ground, false);
                host.boots_at = Some(self.ground.clock.deadline_us(Duration::from_secs(1)));
            }
        }
        let doors = self.hosts.iter().map(|host| SocketAddr::new(host.ip(), HTTP_PORT)).collect();
        self.users.set_agent_addresses(doors);
        let mut verdicts = Vec::new();
        for host in &self.hosts {
            let leadership =
                host.life.as_ref().and_then(|life| life.consensus()).map(|consensus| consensus.leadership());
            if let Some(leadership) = leadership.filter(|leadership| leadership.is_self) {
                verdicts.push(self.leaders.record_leader(leadership.term, &host.id));
            }
        }
        verdicts.into_iter().for_each(|verdict| self.record_violation(verdict));
    }

    /// Runs until `is_done` returns true or `limit` elapses. Polls `is_done` every `POLL_INTERVAL_MS`. Returns whether
    /// `is_done` returned true.
    fn run_until(&mut self, limit: Duration, mut is_done: impl FnMut(&mut WeekSimulation) -> bool) -> bool {
        let ends = self.ground.clock.deadline_us(limit);
        while self.ground.clock.elapsed_us() < ends {
            self.step();
            if self.ground.clock.elapsed_us().is_multiple_of(POLL_INTERVAL_MS * 1_000) && is_done(self) {
                return true;
            }
        }
        false
    }

    fn run_for(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    fn servers(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.is_server)
    }

    fn record_violation(&mut self, verdict: Result<(), String>) {
        if let Err(what) = verdict {
            self.ground.trace.note(format_args!("BROKEN {what}"));
            self.broken.push(what);
        }
    }

    /// Starts all agents and the writer. Returns whether the cluster converged.
    fn start_cluster_and_writer(&mut self) -> bool {
        self.restart_agents_and_check_leaders();
        for host in &mut self.hosts {
            host.boots_at = Some(self.ground.clock.deadline_us(Duration::from_millis(self.random.below(5_000))));
        }
        let printer = self.people.spawn(self.users.clone().register_external_node());
        let writes = self.users.clone().run_kv_writer();
        let is_there = self.run_until(CONVERGENCE_TIMEOUT, |_| printer.is_finished()) && self.wait_for_convergence();
        drop(self.people.spawn(writes));
        is_there
    }

    /// Stops the writer, and checks that the catalog stays correct and every server has all acknowledged writes.
    fn stop_writer_and_verify(&mut self) {
        self.users.stop_writing();
        let until_due = Duration::from_micros(self.due.saturating_sub(self.ground.clock.elapsed_us()));
        self.verify_catalog_stays_correct(until_due + FINAL_STABLE_PERIOD);
        let stores: Vec<_> = self.servers().filter_map(|host| host.life.as_ref()?.store()).collect();
        for store in stores {
            let state = store.snapshot();
            self.record_violation(self.users.verify_writes(&state));
        }
    }

    fn report(mut self) -> Report {
        for host in &mut self.hosts {
            host.crash(&self.ground, false);
        }
        let (slowest, why) = &self.slowest;
        let why = why.lines().next().unwrap_or_default();
        self.ground.trace.note(format_args!("the slowest truth took {slowest:?}: {why}"));
        let trace = &self.ground.trace;
        Report { digest: trace.digest(), broken: self.broken, tail: trace.tail() }
    }
}
