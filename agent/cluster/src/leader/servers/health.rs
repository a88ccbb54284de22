//! Server health and autopilot settings, shared by the autopilot loop and the API.
//!
//! A health report combines the autopilot loop's health history with the current Raft and gossip state.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use agent_core::Instant;
use agent_core::leader::autopilot::{
    self, ClusterView, GossipServer, Health, LastingFaults, Peer, Report, Settings, UnhealthyCause,
};
use agent_core::state::State;
use agent_core::state::tables::AutopilotConfig;
use agent_raft::{Consensus, Server};
use parking_lot::Mutex;

/// The autopilot settings and the leader's last health assessment of each server.
#[derive(Debug)]
pub struct ServerHealth {
    /// The initial autopilot configuration. It applies until the first leader stores a configuration in the replicated
    /// state.
    initial: AutopilotConfig,
    /// This server's heartbeat interval.
    heartbeat: Duration,
    /// Each server's health at the last check, by node ID. Empty unless this server is the leader.
    health: Mutex<BTreeMap<String, Health>>,
    faults: Mutex<LastingFaults>,
}

impl ServerHealth {
    /// Starts with no health history.
    pub fn new(initial: AutopilotConfig, heartbeat: Duration) -> Self {
        ServerHealth { initial, heartbeat, health: Mutex::default(), faults: Mutex::default() }
    }

    /// The settings from this agent's configuration.
    pub fn initial_autopilot_config(&self) -> &AutopilotConfig {
        &self.initial
    }

    /// The effective configuration: the replicated configuration if there is one, or else the initial configuration.
    pub fn config<'a>(&'a self, state: &'a State) -> &'a AutopilotConfig {
        state.autopilot.as_deref().unwrap_or(&self.initial)
    }

    /// The effective settings for the autopilot rules.
    pub fn settings(&self, state: &State) -> Settings {
        let settings = Settings::from(self.config(state));
        // Raise the last-contact threshold to at least 2 heartbeat intervals. Servers send nothing between heartbeats,
        // so a lower threshold would mark healthy servers as unhealthy.
        Settings { last_contact_max: settings.last_contact_max.max(2 * self.heartbeat), ..settings }
    }

    /// Publishes autopilot's health assessment.
    pub(crate) fn publish_health(&self, health: &BTreeMap<String, Health>) {
        let mut noted = self.health.lock();
        if *noted != *health {
            noted.clone_from(health);
        }
    }

    /// Why each server that stays unhealthy is unhealthy. Empty unless this server is the leader.
    pub fn lasting_faults(&self) -> BTreeMap<SocketAddr, UnhealthyCause> {
        self.faults.lock().causes()
    }

    /// Records and logs the servers that stay unhealthy. `report` is `None` unless this server is the leader.
    pub(super) fn track_faults(&self, now: Instant, report: Option<&Report>) {
        let mut faults = self.faults.lock();
        let Some(report) = report else { return *faults = LastingFaults::default() };
        for (Peer { name, voter, link, .. }, cause) in faults.update(now, report) {
            tracing::warn!(node = name, voter, error = link.error, "a Raft server is unhealthy: {cause}");
        }
    }

    /// Builds the health report of the servers. The report is meaningful only on the leader.
    pub fn build_health_report(
        &self,
        now: Instant,
        state: &State,
        consensus: &Consensus,
        own_id: &str,
        known: &[GossipServer],
    ) -> Report {
        let peers = raft_peers(consensus);
        let view = ClusterView { own_id, known, peers: &peers };
        let noted = self.health.lock();
        autopilot::build_health_report(now, &self.settings(state), view, &noted)
    }
}

/// The servers in the Raft log's membership, including this server, each with its last contact and log lag.
pub(super) fn raft_peers(consensus: &Consensus) -> Vec<Peer> {
    let last = consensus.stats().last_log_index;
    let followers = consensus.followers();
    let peer = |server: Server| {
        let follower = followers.iter().find(|follower| follower.server.id == server.id);
        Peer {
            silence: follower.map_or(Some(Duration::ZERO), |follower| follower.last_contact),
            behind: follower.map_or(0, |follower| last.saturating_sub(follower.last_log_index)),
            link: follower.map(|follower| follower.link.clone()).unwrap_or_default(),
            id: server.id,
            name: server.node,
            address: server.address,
            voter: server.voter,
        }
    };
    consensus.servers_as_recorded_in_log().into_iter().map(peer).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn server_health() -> ServerHealth {
        let initial = AutopilotConfig { min_quorum: 3, ..AutopilotConfig::default() };
        ServerHealth::new(initial, Duration::from_millis(100))
    }

    #[test]
    fn replicated_autopilot_settings_override_the_local_configuration() {
        let server_health = server_health();
        assert_eq!(server_health.settings(&State::default()).quorum_min, 3);
        let replicated = AutopilotConfig { min_quorum: 5, ..AutopilotConfig::default() };
        let state = State { autopilot: Some(Arc::new(replicated)), ..State::default() };
        assert_eq!(server_health.settings(&state).quorum_min, 5);
    }

    #[test]
    fn the_last_contact_threshold_is_at_least_two_heartbeats() {
        for (set_ms, taken_ms) in [(0, 200), (200, 200), (300, 300)] {
            let config =
                AutopilotConfig { last_contact_threshold_ns: set_ms * 1_000_000, ..AutopilotConfig::default() };
            let state = State { autopilot: Some(Arc::new(config)), ..State::default() };
            assert_eq!(server_health().settings(&state).last_contact_max, Duration::from_millis(taken_ms));
        }
    }
}
