//! Opens the WAN port once this datacenter is federated, peered or has issued an invitation.

use std::sync::Arc;

use agent_cluster::ca::creation::agent_ca;
use agent_cluster::gossip::roster;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_tls::AgentTls;

use crate::ServerApi;

/// Waits until the WAN port is needed. Then creates the built-in CA, unless this server has certificate files.
pub async fn prepare(api: Arc<ServerApi>, tls: Arc<AgentTls>) {
    if api.wan.port() == 0 {
        return;
    }
    tokio::select! {
        biased;
        () = api.wan.until_open_requested() => {}
        () = until_invited(&api) => api.wan.request_open(),
        () = until_any_server_is_federated(&api) => api.wan.request_open(),
    }
    while !tls.has_files() && agent_ca(api.server()).await.is_err() {
        tokio::time::sleep(super::server::CA_WRITE_RETRY_DELAY).await;
    }
}

/// Waits until a server of this datacenter is federated. All servers of a datacenter share their WAN connections.
async fn until_any_server_is_federated(api: &ServerApi) {
    loop {
        let roster = api.gossip.roster();
        if !roster::federated_servers(&roster, &api.identity.datacenter).is_empty() {
            return;
        }
        api.gossip.roster_changed(roster.version).await;
    }
}

async fn until_invited(api: &ServerApi) {
    loop {
        let changed =
            api.store.watch(&[Collection::Authority, Collection::Invitation, Collection::Site].map(Topic::documents));
        if api.store.read(|state| state.has_remote_clusters(api.env.clock.wall_ms())) {
            return;
        }
        changed.await;
    }
}
