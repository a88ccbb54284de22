//! The final checks of a run: all agents converge, no acknowledged write is lost, and a lost agent is detected.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::state::State;
use agent_core::state::catalog::SERF_HEALTH;
use agent_core::state::tables::Status;
use agent_gossip as gossip;

use super::World;
use super::agent_process::AgentProcess;
use super::clients::WEB_STATUS_RECORD;
use super::hosts::Host;

/// How long the servers may take to become voters and converge after the faults are healed.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for the catalog to show that an agent is gone.
const FAILURE_DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

impl World {
    /// Checks that all servers are voters, that they have converged, and that they have not lost any acknowledged
    /// write.
    pub(super) fn check_convergence(&mut self) {
        let mut why = String::new();
        let agrees = self.run_until(CONVERGENCE_TIMEOUT, |world| match world.describe_divergence() {
            None => true,
            Some(what) => {
                why = what;
                false
            }
        });
        if !agrees {
            return self.scene.record_violation(Err(format!("convergence: {why}")));
        }
        self.note("all agree");
        for host in self.servers() {
            self.check_host_state(host);
            let Some(store) = host.life.as_ref().and_then(AgentProcess::store) else { continue };
            let state = store.snapshot();
            self.scene
                .record_violation(agent_core::state::invariants::check(&state).map_err(|error| error.to_string()));
            let missing = self.describe_missing_record(&state);
            self.scene.record_violation(missing.map_or(Ok(()), |what| Err(format!("{what}, on {}", host.name))));
        }
    }

    /// Describes an acknowledged record that is missing from `state`, if any.
    fn describe_missing_record(&self, state: &State) -> Option<String> {
        let checks = self.scene.checkers();
        let pages = checks.durability.records_with_prefix("ledger/");
        let has = |page: &str| state.kv.contains_key(page).then_some("1");
        let page = pages.iter().find_map(|page| checks.durability.check_read(page, has(page)).err());
        let status = status_by_node(state, "web1").remove("n").map(|status| status.as_str().to_owned());
        page.or_else(|| checks.durability.check_read(WEB_STATUS_RECORD, status.as_deref()).err())
    }

    /// Returns the reason that the cluster has not converged, if any.
    fn describe_divergence(&self) -> Option<String> {
        let mut states = Vec::new();
        for host in self.servers() {
            let Some(consensus) = host.life.as_ref().and_then(AgentProcess::consensus) else {
                return Some(format!("{} is not up", host.name));
            };
            let voters = consensus.servers().iter().filter(|server| server.voter).count();
            if voters != self.plan.servers {
                return Some(format!("{} knows {voters} voters", host.name));
            }
            if consensus.leadership().leader.is_none() {
                return Some(format!("{} knows no leader", host.name));
            }
            states.extend(host.life.as_ref().and_then(AgentProcess::store).map(|store| store.snapshot()));
        }
        if let Some(what) = self.hosts.iter().find_map(|host| self.describe_missing_member(host)) {
            return Some(what);
        }
        let first = states.first()?;
        if let Some(other) = states.iter().find(|state| state.index != first.index) {
            return Some(format!("one server is at {}, another at {}", first.index, other.index));
        }
        let healths = status_by_node(first, SERF_HEALTH);
        let wrong = self.hosts.iter().find(|host| healths.get(&host.name) != Some(&Status::Passing));
        wrong.map(|host| format!("serfHealth of {} is {:?}", host.name, healths.get(&host.name)))
    }

    /// Returns an error message if the agent on `host` does not list every host as alive. After a crash, an agent may
    /// have an incomplete member list until its next state exchange.
    fn describe_missing_member(&self, host: &Host) -> Option<String> {
        let roster = host.life.as_ref()?.with_agent(|agent| agent.gossip().roster())?;
        let lives = |name: &str| {
            roster.members.iter().any(|member| &*member.profile.name == name && member.status == gossip::Status::Alive)
        };
        let unknown = self.hosts.iter().find(|other| !lives(&other.name))?;
        Some(format!("{} does not see {} in its pool", host.name, unknown.name))
    }

    /// Permanently crashes one agent, and checks that the catalog marks only that agent as failed.
    pub(super) fn crash_one_agent_permanently(&mut self) {
        let place = usize::try_from(self.random.below(self.hosts.len() as u64)).expect("a small number");
        let power_failed = self.random.chance_per_mille(500);
        self.crash(place, power_failed);
        let name = self.hosts[place].name.clone();
        let is_noticed = self.run_until(FAILURE_DETECTION_TIMEOUT, |world| {
            world.hosts.iter().filter_map(|host| host.life.as_ref()?.store()).all(|store| {
                let healths = status_by_node(&store.snapshot(), SERF_HEALTH);
                // Also accept a missing check, because the crashed node may already have been removed from the catalog.
                healths.get(&name).is_none_or(|status| *status == Status::Critical)
            })
        });
        if !is_noticed {
            return self.scene.record_violation(Err(format!("catalog: {name} is gone and still passes")));
        }
        for host in self.hosts.iter().filter(|host| host.name != name) {
            let Some(store) = host.life.as_ref().and_then(AgentProcess::store) else { continue };
            let healths = status_by_node(&store.snapshot(), SERF_HEALTH);
            let wrong = self.hosts.iter().map(|host| &host.name).filter(|other| **other != name);
            let wrong: Vec<&String> = wrong.filter(|other| healths.get(*other) != Some(&Status::Passing)).collect();
            if !wrong.is_empty() {
                self.scene
                    .record_violation(Err(format!("catalog: {wrong:?} are there, but {} does not say so", host.name)));
            }
        }
    }
}

/// Returns the status of the check `id` on every node that has this check.
fn status_by_node(state: &State, id: &str) -> BTreeMap<String, Status> {
    let of_id = state.checks.iter().filter(|check| check.id.eq_ignore_ascii_case(id));
    of_id.map(|check| (check.node.to_ascii_lowercase(), check.status)).collect()
}
