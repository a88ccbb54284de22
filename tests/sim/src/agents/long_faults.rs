//! Sessions, locks, tokens and health checks under faults that outlast their timers, with 1, 3 or 5 servers.
//!
//! A run has one long fault and two short ones, and the wall clocks step throughout. The cluster must recover fully
//! after each fault. The `workload` module checks what clients see, and this module checks the replicated state.

mod workload;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::state::State;
use agent_core::state::catalog::SERF_HEALTH;
use agent_core::state::tables::{Collection, Status};

use self::workload::{COUNTER_CHECK, Fixtures, Workload};
use super::hosts::Host;
use super::{Plan, World};
use crate::world::Report;

/// The time within which all agents must be healthy, and all servers voters, after a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// The time within which a server must notice that it is cut off, or that its disk hangs.
const DETECTION_TIME: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Pause,
    Isolation,
    HungDisk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Leader,
    Follower,
    AllServers,
}

const FAULTS: [Fault; 3] = [Fault::Pause, Fault::Isolation, Fault::HungDisk];
const TARGETS: [Target; 3] = [Target::Leader, Target::Follower, Target::AllServers];

/// What must hold for the replicated state.
struct Expectations {
    fixtures: Fixtures,
    /// The hosts that the current fault separates from the majority.
    minority: Vec<usize>,
    /// The highest value of each node's counter check.
    counters: BTreeMap<String, u64>,
    /// The index of the state from which `counters` was last read.
    checked_index: u64,
}

/// Runs the simulation for `seed`. Each 27 seeds cover every long fault, target and cluster size.
pub fn run(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let digit = |place: u64| usize::try_from(seed / place % 3).unwrap_or_default();
    let mut world = World::new(seed, Plan { servers: [3, 1, 5][digit(9)], clients: 1, ..Plan::from_seed(seed) });
    world.may_exit = false;
    world.hosts.iter_mut().for_each(Host::enable_acls);
    if world.boot_cluster() {
        let verdict = world.run_long_faults(FAULTS[digit(1)], TARGETS[digit(3)]);
        world.scene.record_violation(verdict);
    }
    world.report()
}

fn require(holds: bool, violation: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation()) }
}

impl World {
    fn run_long_faults(&mut self, fault: Fault, target: Target) -> Result<(), String> {
        let workload = Workload::new(self.scene.clone(), self.hosts.len());
        let started = self.people.spawn(workload.clone().start());
        require(self.run_until(RECOVERY_TIMEOUT, |world| started.is_finished() && world.has_recovered()), || {
            "setup: timed out".into()
        })?;
        let fixtures = self.people.block_on(started).expect("clients do not panic");
        let expected =
            &mut Expectations { fixtures, minority: Vec::new(), counters: BTreeMap::new(), checked_index: 0 };
        // Sessions expire after 20 s, and writes time out after 30 s. The longest timer, autopilot's, runs for 120 s.
        let long_ms = if self.random.chance_per_mille(40) { 400_000 } else { 25_000 + self.random.below(50_000) };
        let short = |limit_ms| (self.random.pick(&FAULTS), self.random.pick(&TARGETS), 1 + self.random.below(limit_ms));
        for (fault, target, ms) in [short(700), (fault, target, long_ms), short(9_000)] {
            self.run_fault(&workload, expected, fault, target, Duration::from_millis(ms))?;
            self.heal();
            self.hosts.iter().for_each(|host| host.disks.set_hanging(false));
            self.watch_state(expected, Duration::from_secs(4), |_| false)?;
            require(self.watch_state(expected, RECOVERY_TIMEOUT, World::has_recovered)?, || {
                "recovery: an agent stays failed, or without a vote".into()
            })?;
        }
        let abandoned = expected.fixtures.abandoned_session.clone();
        let has_progress = |world: &World| {
            !world.newest_state().sessions.contains_key(&abandoned) && workload.has_passed_the_lock_on()
        };
        require(self.watch_state(expected, RECOVERY_TIMEOUT, has_progress)?, || {
            "progress: a session or a lock is never released".into()
        })?;
        require(expected.counters.len() == 2, || "progress: a check never reached the catalog".into())
    }

    fn run_fault(
        &mut self,
        workload: &Workload,
        expected: &mut Expectations,
        fault: Fault,
        target: Target,
        time: Duration,
    ) -> Result<(), String> {
        let servers = self.plan.servers;
        let leader = (0..servers).find(|place| self.scene.considers_itself_leader(*place)).unwrap_or_default();
        let places = match target {
            Target::Leader => vec![leader],
            Target::Follower => vec![(leader + 1 + self.scene.random_below(servers.max(2) - 1)) % servers],
            Target::AllServers => (0..servers).collect(),
        };
        self.note(&format!("{fault:?} of {target:?} {places:?} for {time:?}"));
        let has_majority = places.len() < servers;
        expected.minority = match fault {
            // A single server is its own majority, so the client agent is the one that is cut off.
            Fault::Isolation if servers == 1 => vec![servers],
            Fault::Pause | Fault::Isolation if has_majority => places.clone(),
            _ => Vec::new(),
        };
        let query = self.people.spawn(workload.clone().block_on_unchanged_key(places[0]));
        self.run_for(Duration::from_millis(200));
        let cut: Vec<_> = places.iter().map(|place| self.hosts[*place].ip).collect();
        for place in &places {
            match fault {
                Fault::Pause => self.hosts[*place].pause_process(&self.ground, time, !self.plan.freezes_clocks),
                Fault::HungDisk => self.hosts[*place].disks.set_hanging(true),
                Fault::Isolation => {
                    self.ground.net.set_partitions(&self.ips(), |from, to| cut.contains(&from) || cut.contains(&to))
                }
            }
        }
        self.watch_state(expected, time, |_| false)?;
        let serves_stale_reads = self.hosts[places[0]]
            .life
            .as_ref()
            .and_then(|life| life.store())
            .is_some_and(|store| store.is_ready_for_stale_reads());
        match fault {
            _ if time < DETECTION_TIME => Ok(()),
            Fault::Isolation if servers > 1 => {
                require(query.is_finished(), || "query: it waits at a server without a leader".into())
            }
            Fault::HungDisk if has_majority => {
                require(!serves_stale_reads, || "disk: a server serves the state of its hung disk".into())
            }
            _ => Ok(()),
        }
    }

    /// Runs until `is_done` or for `limit`, while it steps the clocks and checks the state. Returns whether `is_done`.
    fn watch_state(
        &mut self,
        expected: &mut Expectations,
        limit: Duration,
        is_done: impl Fn(&World) -> bool,
    ) -> Result<bool, String> {
        let ends = self.ground.clock.deadline_us(limit);
        while self.ground.clock.elapsed_us() < ends {
            self.step();
            // Anti-entropy can repair an overwritten check within milliseconds.
            self.check_counters(expected)?;
            if !self.ground.clock.elapsed_us().is_multiple_of(100_000) {
                continue;
            }
            if self.random.chance_per_mille(20) {
                let offset_ms = self.random.pick(&[0, 0, 4_000, -4_000, 90_000, -90_000, 3 * 86_400_000]);
                self.hosts[self.pick_fault_target()].wall.set_offset_ms(offset_ms);
            }
            self.check_newest_state(expected)?;
            if is_done(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn check_newest_state(&self, expected: &Expectations) -> Result<(), String> {
        let state = self.newest_state();
        let Fixtures { renewed_session, expiring_token, .. } = &expected.fixtures;
        require(self.scene.checkers().broken.is_empty(), || "the run ends at a client's violation".into())?;
        require(state.sessions.contains_key(renewed_session), || "session: it ended while it was renewed".into())?;
        require(state.document(Collection::AclToken, expiring_token).value.is_some(), || {
            "token: it was deleted before it expired".into()
        })?;
        for (place, host) in self.hosts.iter().enumerate() {
            require(expected.minority.contains(&place) || self.is_healthy_member(&state, host), || {
                format!("majority: {} lost its health or its vote", host.name)
            })?;
        }
        Ok(())
    }

    fn check_counters(&self, expected: &mut Expectations) -> Result<(), String> {
        let state = self.newest_state();
        if std::mem::replace(&mut expected.checked_index, state.index) == state.index {
            return Ok(());
        }
        for host in &self.hosts {
            if let Some(Ok(value)) =
                state.checks.find(&host.name, COUNTER_CHECK).map(|check| check.output.parse::<u64>())
            {
                let before = expected.counters.insert(host.name.clone(), value).unwrap_or_default();
                require(before <= value, || {
                    format!("check: update {value} of {} overwrote update {before}", host.name)
                })?;
            }
        }
        Ok(())
    }

    fn newest_state(&self) -> Arc<State> {
        let states = self.servers().filter_map(|host| Some(host.life.as_ref()?.store()?.snapshot()));
        states.max_by_key(|state| state.index).unwrap_or_default()
    }

    fn is_healthy_member(&self, state: &State, host: &Host) -> bool {
        let mut rafts = self.servers().filter_map(|server| server.life.as_ref()?.consensus());
        state.checks.find(&host.name, SERF_HEALTH).is_some_and(|check| check.status == Status::Passing)
            && (!host.is_server
                || rafts.all(|raft| {
                    !raft.leadership().is_self
                        || raft.servers().iter().any(|server| server.voter && server.node == host.name)
                }))
    }

    fn has_recovered(&self) -> bool {
        let state = self.newest_state();
        self.hosts.iter().all(|host| self.is_healthy_member(&state, host))
            && self.servers().all(|host| {
                host.life.as_ref().and_then(|life| life.inspect_consensus(|raft| raft.has_leader())) == Some(true)
            })
    }
}
