//! Raises the datacenter's feature level once it is requested and all agents support it.

use std::collections::BTreeSet;

use agent_core::leader::autopilot::{CandidateServer, servers_below_feature_level};
use agent_core::level::DatacenterAgents;

use super::Deps;
use crate::gossip::{Roster, roster};
use crate::leader::Leader;

/// Returns the level that each agent supports, if any agent requests a higher feature level.
pub(super) fn agents_if_level_is_requested(deps: &Deps, roster: &Roster) -> Option<DatacenterAgents> {
    if deps.levels.pending_requested_level() == 0 && !roster::any_member_awaits_feature_level(roster) {
        return None;
    }
    let servers = deps.consensus.servers().into_iter().map(|server| (server.id, server.node)).collect();
    Some(DatacenterAgents { agents: roster::agent_feature_levels(roster, &deps.identity.datacenter), servers })
}

/// Raises the datacenter's level if all agents support a requested one. Returns false if that write failed.
pub(super) async fn raise_feature_level(deps: &Deps, leader: &Leader, roster: &Roster) -> bool {
    let agents = agents_if_level_is_requested(deps, roster);
    if let Some(level) = agents.and_then(|agents| agents.next_feature_level(deps.levels.current_level())) {
        tracing::debug!(level, "raising the feature level of this datacenter");
        if let Err(error) = leader.raise_feature_level(&deps.store, level).await {
            tracing::warn!(
                %error,
                "could not enable the features of the new lictor version in this datacenter; retrying"
            );
            return false;
        }
    }
    true
}

/// Logs one warning for each server whose version is too old to be added to the cluster.
pub(super) fn warn_about_outdated_servers(deps: &Deps, candidates: &[CandidateServer], warned: &mut BTreeSet<String>) {
    let level = deps.levels.current_level();
    for server in servers_below_feature_level(deps.consensus.cluster_id(), level, candidates) {
        if warned.insert(server.id.clone()) {
            tracing::warn!(
                node = %server.name,
                level,
                "not adding an outdated server to the Raft cluster, because it lacks the feature level: upgrade it"
            );
        }
    }
}
