//! Opens the WAN port once this datacenter is federated, peered or has issued an invitation.

use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_tls::AgentTls;

use super::creation::get_or_create_agent_ca;
use crate::Server;
use crate::gossip::{GossipHandle, roster};
use crate::wan::Wan;

/// Waits until the WAN port is needed, and requests that it be opened. The port needs a certificate, so this function
/// also creates the built-in CA. A server with certificate files skips that step.
pub async fn open_wan_port_when_needed(server: Server<'_>, wan: &Wan, gossip: &GossipHandle, tls: &AgentTls) {
    if wan.port() == 0 {
        return;
    }
    tokio::select! {
        biased;
        () = wan.wait_until_port_requested() => {}
        () = wait_until_wan_is_needed(server) => wan.ask_to_open_port(),
        () = wait_until_any_server_is_federated(gossip, server.datacenter) => wan.ask_to_open_port(),
    }
    while !tls.uses_certificate_files() && get_or_create_agent_ca(server).await.is_err() {
        tokio::time::sleep(super::server_certificate::CA_WRITE_RETRY_DELAY).await;
    }
}

/// Waits until a server of this datacenter is federated. All servers of a datacenter share their WAN connections.
async fn wait_until_any_server_is_federated(gossip: &GossipHandle, datacenter: &str) {
    loop {
        let roster = gossip.roster();
        if !roster::federated_servers(&roster, datacenter).is_empty() {
            return;
        }
        gossip.wait_for_roster_change(roster.version).await;
    }
}

async fn wait_until_wan_is_needed(server: Server<'_>) {
    loop {
        let changed = server.store.watch(
            &[Collection::Authority, Collection::Invitation, Collection::Setting, Collection::Site]
                .map(Topic::documents),
        );
        if server.store.read(|state| state.has_other_datacenters_or_peers(server.env.clock.wall_ms())) {
            return;
        }
        changed.await;
    }
}
