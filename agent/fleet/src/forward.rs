//! Carries the connections of `site forward` over a site connection. The rules are in [`agent_fleet_records::forward`].
//!
//! The hub sends [`SiteRequest::Forward`], and the site replies with success or a [`Refusal`]. The stream then carries
//! the frames of `tunnel.rs`. Forwarded connections have their own quotas, so mesh traffic cannot lock out an operator
//! who is repairing a site.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, split_message, write_message};
use agent_fleet_records::forward::{CONNECTIONS_PER_SITE_MAX, ForwardPolicy, ForwardRequest, Refusal};
use agent_fleet_records::wire::SiteRequest;
use agent_fleet_rules::repair::route_name;
use agent_runtime::env::Stream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::connections::{Connections, Route};
use crate::context::Context;
use crate::records::Registry;
use crate::tunnel;
use crate::tunnel_quota::{ReceiveWindow, TunnelQuota};

/// The maximum number of connections that one hub server forwards to all sites.
const CONNECTIONS_PER_HUB_SERVER_MAX: u32 = 1_024;

/// How long a request waits for a site connection that is being reopened.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);

/// The time limit for the site's reply, which includes the site's attempts to connect.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

const REPLY_BYTES_MAX: usize = 1 << 10;

/// One server's forwarded connections, as a hub and as a site.
pub struct PortForwards {
    context: Arc<Context>,
    registry: Arc<Registry>,
    connections: Arc<Connections>,
    policy: watch::Sender<ForwardPolicy>,
    from_hub: Arc<TunnelQuota>,
    to_sites: Arc<TunnelQuota>,
}

/// One forwarded connection's slot in the quota for such connections. It holds the connection's flow control window.
pub struct PortForwardSlot(pub(crate) ReceiveWindow);

impl PortForwardSlot {
    /// Copies between the stream of a site connection and a local connection, until both directions have ended.
    ///
    /// # Errors
    /// One of the two connections failed, or the other side closed the stream early.
    pub async fn copy_bidirectional(self, remote: Box<dyn Stream>, local: Box<dyn Stream>) -> io::Result<()> {
        tunnel::copy(remote, local, self.0).await
    }
}

/// Sends the reply that precedes the data of a forwarded connection.
pub async fn write_reply(stream: &mut Box<dyn Stream>, reply: Result<(), Refusal>) {
    // Ignore the error: if the requester is gone, the next use of the stream fails too.
    let _ = write_message(stream, &reply, &[]).await;
}

/// Reads the reply that [`write_reply`] sends.
///
/// # Errors
/// Returns the refusal in the reply, or `Refusal::Unavailable` if the reply has extra bytes. Returns
/// [`Refusal::NoResponse`] if no reply can be read or decoded.
pub async fn read_reply(stream: &mut Box<dyn Stream>) -> Result<(), Refusal> {
    let message = read_message_up_to(stream, REPLY_BYTES_MAX).await.map_err(|_| Refusal::NoResponse)?;
    let (reply, rest) = split_message::<Result<(), Refusal>>(&message).map_err(|_| Refusal::NoResponse)?;
    // An overloaded site answers every request with an HTTP error, even a request to forward a port. The first byte of
    // that response happens to decode as `Ok(())`. It can be told from a real reply because more bytes follow, so treat
    // any extra bytes as a refusal.
    if rest.is_empty() { reply } else { Err(Refusal::Unavailable) }
}

impl PortForwards {
    pub(crate) fn new(context: &Arc<Context>, registry: &Arc<Registry>, connections: &Arc<Connections>) -> Arc<Self> {
        Arc::new(PortForwards {
            context: Arc::clone(context),
            registry: Arc::clone(registry),
            connections: Arc::clone(connections),
            policy: watch::Sender::default(),
            from_hub: Arc::default(),
            to_sites: Arc::default(),
        })
    }

    /// Sets the policy that decides which targets this server may connect to on behalf of its hub.
    pub fn set_forward_policy(&self, policy: ForwardPolicy) {
        self.policy.send_replace(policy);
    }

    /// Watches the policy that decides which targets this server may connect to on behalf of its hub.
    pub fn watch_forward_policy(&self) -> watch::Receiver<ForwardPolicy> {
        self.policy.subscribe()
    }

    /// On a site: admits a connection that the hub forwards to one of the site's ports.
    ///
    /// # Errors
    /// Returns [`Refusal::TooMany`] if the quota for forwarded connections is used up.
    pub fn admit_port_forward(&self) -> Result<PortForwardSlot, Refusal> {
        let window = self.from_hub.admit(CONNECTIONS_PER_SITE_MAX, &self.context.tunnel_windows);
        window.map(PortForwardSlot).map_err(|_| Refusal::TooMany)
    }

    /// Prefers the repair connection of the target's own node, then the site's leader, then any repair connection.
    async fn select_route(&self, site: &str, request: &ForwardRequest) -> Option<(String, Route)> {
        let broken = self.connections.repair_routes(site);
        let named = |route: &Route| (route_name(site, &route.presence.server.node), route.clone());
        if let Some(own) = broken.iter().find(|route| request.target.is_on_node(&route.presence.server.node)) {
            return Some(named(own));
        }
        let leader = self.connections.wait_for_routes(site, RECONNECT_GRACE).await.into_iter().next();
        leader.map(|route| (site.to_owned(), route)).or_else(|| broken.first().map(named))
    }

    /// On a hub: asks a site for a connection, through another server if necessary. The caller must have authorized the
    /// request.
    ///
    /// # Errors
    /// The site is unknown or offline, or has refused the request.
    pub async fn open_port_forward(
        &self,
        site: &str,
        request: &ForwardRequest,
    ) -> Result<(Box<dyn Stream>, PortForwardSlot), Refusal> {
        self.registry.site(site).ok_or(Refusal::UnknownSite)?;
        let (name, route) = self.select_route(site, request).await.ok_or(Refusal::Offline)?;
        let window = self.to_sites.admit(CONNECTIONS_PER_HUB_SERVER_MAX, &self.context.tunnel_windows);
        let slot = window.map(PortForwardSlot).map_err(|_| Refusal::TooMany)?;
        let exchange = async {
            let (mut stream, class) = route.open_stream(&name).await.map_err(|_| Refusal::Offline)?;
            class.mark_as_tunnel();
            write_message(&mut stream, &SiteRequest::Forward(request.clone()), &[])
                .await
                .map_err(|_| Refusal::Offline)?;
            let reply = read_reply(&mut stream).await;
            reply.map(|()| stream)
        };
        match timeout(route.extend_timeout_for_rtt(REPLY_TIMEOUT), exchange).await.unwrap_or(Err(Refusal::TimedOut)) {
            Err(Refusal::NoResponse) if route.uplink.has_ended() => Err(Refusal::Offline),
            opened => opened.map(|stream| (stream, slot)),
        }
    }
}
