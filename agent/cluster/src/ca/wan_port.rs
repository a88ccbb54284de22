//! Opens the WAN port once this datacenter is federated, peered or has issued an invitation.

use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_tls::AgentTls;

use super::creation::get_or_create_agent_ca;
use crate::Server;
use crate::gossip::{GossipHandle, roster};
use crate::wan::Wan;

/// Waits until the WAN port is needed. Then creates the built-in CA, unless this server has certificate files.
pub async fn open_when_needed(server: Server<'_>, wan: &Wan, gossip: &GossipHandle, tls: &AgentTls) {
    if wan.port() == 0 {
        return;
    }
    tokio::select! {
        biased;
        () = wan.wait_for_port_open_request() => {}
        () = wait_for_remote_clusters(server) => wan.request_port_opening(),
        () = wait_until_any_server_is_federated(gossip, server.datacenter) => wan.request_port_opening(),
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
        gossip.roster_changed(roster.version).await;
    }
}

async fn wait_for_remote_clusters(server: Server<'_>) {
    loop {
        let changed = server
            .store
            .watch(&[Collection::Authority, Collection::Invitation, Collection::Site].map(Topic::documents));
        if server.store.read(|state| state.has_remote_clusters(server.env.clock.wall_ms())) {
            return;
        }
        changed.await;
    }
}
