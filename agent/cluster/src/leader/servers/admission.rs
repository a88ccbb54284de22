//! Applies [`crate::acl::ServerAdmission`] to autopilot: the leader ignores servers without a credential, and the other
//! servers show theirs.

use std::collections::BTreeSet;

use agent_core::leader::autopilot::GossipServer;
use agent_core::leader::reconcile::GossipPresence;
use agent_runtime::faults::FaultKind;

use super::Deps;
use crate::gossip::{Roster, roster};

/// Removes the servers that autopilot must neither add nor move to a new address. `warned` holds the names that were
/// logged.
pub(super) fn retain_admitted_servers(
    deps: &Deps,
    roster: &Roster,
    servers: &mut Vec<GossipServer>,
    warned: &mut BTreeSet<String>,
) {
    let faults = &deps.env.faults;
    servers.retain(|server| {
        let is_admitted = server.presence != GossipPresence::Alive
            || is_recorded_at_its_address(deps, server)
            || server.id == deps.identity.id
            || deps.admission.admits(roster, server);
        if is_admitted {
            faults.clear(FaultKind::ServerCredential, &server.name);
        } else {
            faults.record(FaultKind::ServerCredential, &server.name, &"");
        }
        is_admitted
    });
    let refused = faults.lasting().into_iter().filter(|fault| fault.kind == FaultKind::ServerCredential);
    let refused: BTreeSet<String> = refused.map(|fault| fault.subject).collect();
    for node in refused.difference(warned) {
        tracing::warn!(
            node,
            "not adding a server without a credential to the Raft cluster: set its acl.tokens.agent to a token that \
             has node:write on its name"
        );
    }
    *warned = refused;
}

/// Returns this server's credential while a leader may need it. A member in good standing publishes none, because a
/// credential lets its readers test guesses of a weak secret.
pub(super) fn credential_to_publish(deps: &Deps) -> Option<String> {
    let roster = deps.gossip.roster();
    let mut servers = roster::servers_in_datacenter(&roster, &deps.identity.datacenter).into_iter();
    let is_alone = servers.len() == 1;
    let own = servers.find(|candidate| candidate.server.name == deps.identity.name)?.server;
    // A removed server's log still lists it, so only contact with a leader shows that the log is current.
    let is_settled = deps.consensus.has_leader() && (is_alone || is_recorded_at_its_address(deps, &own));
    if is_settled { None } else { deps.admission.own_credential(&roster, &own.id, own.address) }
}

fn is_recorded_at_its_address(deps: &Deps, server: &GossipServer) -> bool {
    let members = deps.consensus.servers_as_recorded_in_log();
    members.iter().any(|member| member.id == server.id && member.address == server.address)
}
