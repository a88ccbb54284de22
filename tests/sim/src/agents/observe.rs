//! Continuous invariant checks: leaders, states, blocking queries, DNS and agent exits.

use agent_core::state::State;
use agent_core::state::tables::Status;

use super::World;
use super::agent_process::AgentProcess;
use super::clients::WATCHED_KEY;
use super::hosts::Host;
use crate::invariants::prefix::digest;

/// The maximum time that a blocking query may stay blocked after its agent has applied a change to the watched key, in
/// milliseconds on the agent's clock.
pub(super) const WAKE_DELAY_MS_MAX: u64 = 2_000;

impl World {
    /// Checks every agent.
    pub(super) fn check_all_agents(&mut self) {
        self.reap_exited_agents();
        let mut leading = Vec::new();
        for host in &self.hosts {
            let leadership =
                host.life.as_ref().and_then(AgentProcess::consensus).map(|consensus| consensus.leadership());
            let leads = leadership.filter(|leadership| leadership.is_self);
            leading.push(leads.is_some());
            if let Some(leadership) = leads {
                let verdict = self.scene.checkers().leaders.record_leader(leadership.term, &host.name);
                self.scene.record_violation(verdict);
            }
            if self.random.chance_per_mille(20) {
                self.check_host_state(host);
            }
        }
        let lives = self.hosts.iter().map(|host| host.life.as_ref().map_or(0, |life| life.number)).collect();
        let mut checks = self.scene.checkers();
        (checks.leading, checks.process_numbers) = (leading, lives);
        drop(checks);
        self.check_blocking_queries();
    }

    /// Cleans up agents that exited on their own, so that they can be restarted as a supervisor would restart them.
    /// Records a violation if an agent failed to start, or if it exited while `may_exit` is false.
    fn reap_exited_agents(&mut self) {
        for place in 0..self.hosts.len() {
            let Some(why) = self.hosts[place].life.as_ref().and_then(AgentProcess::failure) else { continue };
            self.ground.trace.note(format_args!("{} {why}", self.hosts[place].name));
            if why.starts_with("does not start") || !self.may_exit {
                self.scene.record_violation(Err(format!("restart: {} {why}", self.hosts[place].name)));
            }
            self.crash(place, false);
        }
    }

    /// Compares an agent's state with the states of other agents at the same index, and compares the agent's DNS
    /// answers with its state.
    pub(super) fn check_host_state(&self, host: &Host) {
        let Some(store) = host.life.as_ref().and_then(AgentProcess::store) else { return };
        let state = store.snapshot();
        if state.index == 0 {
            return;
        }
        let verdict = self.scene.checkers().prefixes.record_digest(&host.name, state.index, digest(&state));
        self.scene.record_violation(verdict);
        self.scene.record_violation(check_dns_matches_health(host, &state));
    }

    /// Checks that blocking queries return soon after their agent applies a change.
    fn check_blocking_queries(&self) {
        let mut checks = self.scene.checkers();
        let mut overslept = None;
        for (number, asleep) in &mut checks.pending_queries {
            let host = &self.hosts[asleep.agent_index];
            let Some((life, store)) = host.life.as_ref().and_then(|life| Some((life, life.store()?))) else { continue };
            let index = store.snapshot().kv.get(WATCHED_KEY).map_or(0, |entry| entry.modify_index);
            // A query may stay blocked in three cases:
            // - The watched key has not changed.
            // - The agent process that received the query has died. The query stays open, because a power loss closes
            //   no connections.
            // - The server has restarted and is still catching up. It must not respond yet, because it may have
            //   returned newer data before the restart.
            if index <= asleep.seen || life.number != asleep.process_number || store.is_behind_leader() {
                continue;
            }
            let since_ms = *asleep.overdue_since_ms.get_or_insert(life.ran_ms);
            if life.ran_ms - since_ms > WAKE_DELAY_MS_MAX {
                overslept = Some((*number, format!("wake: a query of {} sleeps past {index}", host.name)));
            }
        }
        drop(checks);
        if let Some((number, what)) = overslept {
            self.scene.unregister_blocking_query(number);
            self.scene.record_violation(Err(what));
        }
    }
}

/// A DNS query for the A records of `web.service.consul`.
const WEB_SERVICE_DNS_QUERY: &[u8] =
    b"\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03web\x07service\x06consul\x00\x00\x01\x00\x01";

/// Checks that DNS lists the instance of `web` exactly when its check is not critical. `web` has one instance, with one
/// check.
fn check_dns_matches_health(host: &Host, state: &State) -> Result<(), String> {
    let Some(answer) = host.life.as_ref().and_then(|life| life.ask_dns(WEB_SERVICE_DNS_QUERY)) else { return Ok(()) };
    let check = state.checks.iter().find(|check| check.id == "web1").map(|check| check.status);
    let listed = answer.get(6..8).map_or(0, |count| u16::from_be_bytes([count[0], count[1]]));
    let expected = u16::from(check.is_some_and(|status| status != Status::Critical));
    if listed == expected {
        return Ok(());
    }
    Err(format!("dns: {} lists {listed} instances while the only check is {check:?}", host.name))
}
