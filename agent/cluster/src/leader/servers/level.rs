//! Raises the datacenter's feature level once it is requested and all agents support it.

use std::collections::BTreeSet;

use agent_core::leader::autopilot::{CandidateServer, servers_below_feature_level};
use agent_core::level::{DatacenterAgents, first_release_with_level};

use super::Deps;
use crate::gossip::{Roster, roster};
use crate::leader::propose;

/// If a higher feature level is requested, records the level that each agent supports. On the leader, also raises the
/// datacenter's level once all agents support the new one.
pub(super) async fn update_feature_level(deps: &Deps, roster: &Roster, leads: bool) {
    let wish = deps.levels.pending_requested_level();
    if wish == 0 && !roster::any_member_awaits_feature_level(roster) {
        return;
    }
    let now = deps.levels.current_level();
    let servers = deps.consensus.servers().into_iter().map(|server| (server.id, server.node)).collect();
    let view = DatacenterAgents { agents: roster::agent_feature_levels(roster, &deps.identity.datacenter), servers };
    if let Some(level) = view.next_feature_level(now).filter(|_| leads) {
        tracing::info!(
            level,
            "all agents run lictor {} or later, so the features of that version are now enabled in this \
             datacenter",
            first_release_with_level(level)
        );
        if let Err(error) = propose::raise_feature_level(&deps.consensus, &deps.store, &deps.metrics, level).await {
            tracing::warn!(
                %error,
                "could not enable the features of the new lictor version in this datacenter; retrying"
            );
        }
    }
    deps.levels.set_agent_levels(view);
}

/// Logs one warning for each server whose version is too old to be added to the cluster.
pub(super) fn warn_about_outdated_servers(deps: &Deps, candidates: &[CandidateServer], warned: &mut BTreeSet<String>) {
    let level = deps.levels.current_level();
    for server in servers_below_feature_level(deps.consensus.cluster_id(), level, candidates) {
        if warned.insert(server.id.clone()) {
            tracing::warn!(
                node = %server.name,
                "not adding an outdated server to the Raft cluster: the server must run lictor {} or later", first_release_with_level(level)
            );
        }
    }
}
