//! Rejoins the members that this agent knew in its previous run. This happens once, at startup.

use std::net::SocketAddr;

use super::handle::GossipHandle;

/// The number of peers contacted per attempt.
const REJOIN_BATCH_SIZE: usize = 8;

/// Tries these peers in batches until one responds.
pub(super) async fn rejoin(pool: GossipHandle, peers: Vec<SocketAddr>) {
    for some in peers.chunks(REJOIN_BATCH_SIZE) {
        let hosts: Vec<String> = some.iter().map(SocketAddr::to_string).collect();
        tracing::info!("Attempting re-join to previously known nodes: {}", hosts.join(" "));
        if pool.join(&hosts).await.is_ok() {
            return tracing::info!("Re-joined to previously known nodes");
        }
    }
    if !peers.is_empty() {
        tracing::warn!("Failed to re-join any previously known node");
    }
}
