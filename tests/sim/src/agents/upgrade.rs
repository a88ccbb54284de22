//! A rolling upgrade: one server advertises a lower feature level, while the others try to use the higher one.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use agent_core::level::BASE_LEVEL;
use agent_core::state::Command;
use agent_core::state::command::{KvOp, KvWrite};

use super::agent_process::AgentProcess;
use super::hosts::Host;
use super::{Plan, World};
use crate::world::Report;

/// The timeout for a server to respond, or for the cluster to reach an expected state.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How long the simulation keeps checking that an outdated server is not added to the cluster.
const OUTDATED_SERVER_WAIT: Duration = Duration::from_secs(20);

/// Runs the upgrade for `seed`. Call outside a runtime.
///
/// # Panics
/// When a client panics.
pub fn run(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: 3, clients: 1, ..Plan::from_seed(seed) });
    world.hosts[1].set_feature_level(BASE_LEVEL - 1);
    if world.form_cluster() {
        let verdict = world.check_rolling_upgrade(seed);
        world.scene.record_violation(verdict);
    }
    world.report()
}

impl World {
    fn check_rolling_upgrade(&mut self, seed: u64) -> Result<(), String> {
        for place in 0..3 {
            let refused = self.submit_command(place, Command::ApplyBundle(Vec::new()))?;
            if !refused
                .as_ref()
                .is_err_and(|why| why.contains(&format!("requires feature level {BASE_LEVEL}: upgrade s1")))
            {
                return Err(format!("level: s{place} answers {refused:?} while s1 is old"));
            }
            self.submit_command(place, command_to_set_key("early"))??;
        }

        self.crash(1, false);
        self.hosts[1].set_feature_level(BASE_LEVEL);
        self.boot(1);
        let is_raised = |host: &Host| {
            host.life.as_ref().and_then(AgentProcess::store).is_some_and(|store| store.snapshot().level() == BASE_LEVEL)
        };
        if !self.run_until(TIMEOUT, |world| world.servers().all(is_raised)) {
            return Err("level: it does not rise although all understand it".to_owned());
        }
        for place in 0..3 {
            self.submit_command(place, Command::ApplyBundle(Vec::new()))??;
        }

        // An outdated server that joins later is not added until it is upgraded.
        let mut old = Host::new(seed, 4, 5, &self.ground);
        old.set_feature_level(BASE_LEVEL - 1);
        self.hosts.push(old);
        self.boot(4);
        let is_in = |world: &mut World| {
            let consensus = world.hosts[0].life.as_ref().and_then(AgentProcess::consensus);
            consensus.is_some_and(|consensus| consensus.servers().iter().any(|server| server.node == "s4"))
        };
        if self.run_until(OUTDATED_SERVER_WAIT, is_in) {
            return Err("level: a server is added that cannot read the log".to_owned());
        }
        self.crash(4, false);
        self.hosts[4].set_feature_level(BASE_LEVEL);
        self.boot(4);
        if self.run_until(TIMEOUT, is_in) { Ok(()) } else { Err("level: an upgraded server is not added".to_owned()) }
    }

    /// Submits a command to a server and returns the result.
    fn submit_command(&mut self, place: usize, command: Command) -> Result<Result<(), String>, String> {
        let answer = Arc::<Mutex<Option<Result<(), String>>>>::default();
        let life = self.hosts[place].life.as_ref().ok_or("it is down")?;
        let server = life.with_agent(|agent| agent.server().cloned()).flatten().ok_or("it is no server")?;
        let answered = Arc::clone(&answer);
        life.spawn(async move {
            let outcome = server.write(command).await.map(drop).map_err(|error| error.to_string());
            *answered.lock().unwrap_or_else(PoisonError::into_inner) = Some(outcome);
        });
        let take = || answer.lock().unwrap_or_else(PoisonError::into_inner).take();
        let mut outcome = None;
        self.run_until(TIMEOUT, |_| {
            outcome = take();
            outcome.is_some()
        });
        outcome.ok_or_else(|| format!("level: s{place} does not answer"))
    }
}

fn command_to_set_key(key: &str) -> Command {
    Command::Kv(KvOp::Set(KvWrite { key: key.to_owned(), value: b"value".as_slice().into(), flags: 0 }))
}
