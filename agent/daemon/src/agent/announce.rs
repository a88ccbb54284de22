//! Announces a server over multicast DNS (`announce`), on every interface that the host has or gains.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_dns::mdns::{self, Announcement};
use agent_endpoints::ServerApi;

use super::host_addresses::HostAddressWatcher;
use crate::auto_join::server_mdns_attributes;

/// Answers multicast DNS queries for this server, whose gossip address is `gossip`. Runs until the future is dropped.
pub(super) async fn run(api: Arc<ServerApi>, gossip: SocketAddr, bind: SocketAddr) {
    let announcement = match Announcement::new(&api.identity.node_id, gossip, bind.ip().is_unspecified()) {
        Ok(announcement) => announcement,
        Err(error) => return tracing::error!(%error, "could not announce this server over multicast DNS"),
    };
    let attributes = || {
        server_mdns_attributes(
            &api.identity.node_name,
            &api.identity.datacenter,
            api.identity.rpc_port,
            &api.fleet.hubs(),
        )
    };
    let mut addresses = HostAddressWatcher::listen();
    loop {
        tokio::select! {
            biased;
            () = addresses.changed() => {}
            never = mdns::respond(&api.env, &announcement, attributes) => match never {},
        }
    }
}
