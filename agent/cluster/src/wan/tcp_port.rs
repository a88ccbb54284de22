//! Opens the WAN port for TCP connections. Other clusters connect over TCP if their uplinks block QUIC.
//!
//! A site makes only outbound connections, and often runs on a network that its operator does not control. A site's
//! servers therefore keep the TCP port closed, unless the site is also a hub, is federated, or has a cluster peer.

use std::net::SocketAddr;

use agent_core::ca::invitation::Invitation;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::store::Watch;
use agent_core::watch::Topic;
use agent_uplink::QuicEndpoint;

use super::WanSettings;
use super::links::Links;

/// The TCP side of the WAN port.
pub(super) struct TcpPort {
    address: SocketAddr,
    /// Whether the configuration makes this datacenter a site. That is the case if `retry_join_wan` contains a site
    /// invitation. The invitation may not be in the state store yet.
    is_configured_as_site: bool,
    is_wanted: bool,
    /// Resolves when [`TcpPort::open_or_close_as_needed`] may have something to do.
    pub changed: Watch,
}

impl TcpPort {
    /// Creates a `TcpPort` that is not listening yet.
    pub fn new(settings: &WanSettings, links: &Links) -> TcpPort {
        let topics = [Collection::Authority, Collection::Invitation, Collection::Site].map(Topic::documents);
        TcpPort {
            address: settings.bind,
            is_configured_as_site: settings.join.iter().any(|text| Invitation::parse_site_invitation(text).is_some()),
            is_wanted: false,
            changed: links.deps.store.watch(&topics),
        }
    }

    /// Closes the port if this datacenter is a site that accepts no inbound connections, and opens the port otherwise.
    /// Does nothing if the decision is the same as in the previous call. Existing connections are not affected.
    pub async fn open_or_close_as_needed(&mut self, links: &Links, quic: &mut QuicEndpoint) {
        let is_wanted = !links.deps.store.read(|state| self.is_outbound_only_site(state, links.env.clock.wall_ms()))
            || !links.remote_members().is_empty();
        match (std::mem::replace(&mut self.is_wanted, is_wanted), is_wanted) {
            (false, true) => listen(quic, self.address).await,
            (true, false) => quic.close_tcp_ports().await,
            _ => {}
        }
    }

    fn is_outbound_only_site(&self, state: &State, now_ms: u64) -> bool {
        (self.is_configured_as_site || state.has_hub()) && !state.expects_inbound_wan_connections(now_ms)
    }
}

/// Listens on a TCP address. If the port is unavailable, only logs an error, so the other ports keep working.
pub(super) async fn listen(quic: &mut QuicEndpoint, address: SocketAddr) {
    if let Err(error) = quic.listen_tcp(address).await {
        tracing::error!(
            %address, %error,
            "could not listen for WAN connections on this TCP port: to use it, free the port and restart the agent"
        );
    }
}
