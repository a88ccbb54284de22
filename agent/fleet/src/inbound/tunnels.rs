//! Serves the mesh tunnels that the other end of a site connection opens.
//!
//! The clients of mesh services determine how many tunnels are opened, and how fast. Tunnels therefore have their own
//! limits, so that mesh traffic cannot crowd out other requests.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use agent_cluster::load_shedding::TunnelSlot;
use agent_cluster::wan::exchange::write_message;
use agent_core::token_bucket::TokenBucket;
use agent_fleet_records::wire::{Operation, RemoteCall};
use agent_http::message::{ApiError, Response};
use agent_runtime::env::Stream;
use agent_uplink::TrafficClass;
use bytes::Bytes;
use hyper::StatusCode;
use tokio::sync::{Mutex, Semaphore};

use super::{Connection, ForwardingPermits, RemoteEnd, overloaded_response};
use crate::reply::{Reply, ReplyHeader, UNKNOWN_DATACENTER_STATUS};
use crate::tunnel_quota::{ReceiveWindow, TunnelQuota};
use crate::{quota, tunnel};

/// The limits on the tunnels of one connection.
pub(super) struct TunnelLimits {
    quota: Arc<TunnelQuota>,
    tunnels_max: u32,
    /// The token bucket that limits how fast a site opens tunnels. The mutex is fair, so waiting tunnels proceed in the
    /// order of their arrival.
    rate: Mutex<TokenBucket>,
    forwarding: Semaphore,
    /// The number of upcoming streams that are exempt from the request rate limit.
    ///
    /// Tunnels should not count against that limit. But every new stream is counted before its type is known. When a
    /// stream turns out to be a tunnel, a later stream is exempted to make up for it.
    refunds: AtomicUsize,
}

impl TunnelLimits {
    pub fn new(tunnels_max: u32) -> TunnelLimits {
        TunnelLimits {
            quota: Arc::default(),
            tunnels_max,
            rate: Mutex::default(),
            forwarding: Semaphore::new(quota::FORWARDED_REQUESTS_PER_SOURCE_MAX),
            refunds: AtomicUsize::new(0),
        }
    }

    /// Uses up one refund, if there is any. Returns true if so, and the current stream then does not count against the
    /// request rate limit.
    ///
    /// Tunnels should not count against that limit, but each stream is counted before its type is known. So a stream
    /// that turns out to be a tunnel earns a refund for a later stream.
    pub fn try_take_rate_limit_refund(&self) -> bool {
        self.refunds.try_update(Ordering::Relaxed, Ordering::Relaxed, |refunds| refunds.checked_sub(1)).is_ok()
    }
}

/// A tunnel that has been admitted and is connected to its destination proxy.
struct OpenTunnel<'a> {
    proxy: Box<dyn Stream>,
    window: ReceiveWindow,
    memory: TunnelSlot,
    forwarding: Option<ForwardingPermits<'a>>,
}

impl Connection {
    /// Serves a tunnel until it ends or is no longer allowed. `reserved` is the buffer reservation for the request
    /// message, which is released once the tunnel is open.
    pub(super) async fn serve_tunnel(
        &self,
        mut call: RemoteCall,
        reserved: impl Sized,
        mut stream: Box<dyn Stream>,
        class: TrafficClass,
    ) -> io::Result<()> {
        self.tunnels.refunds.fetch_add(1, Ordering::Relaxed);
        let OpenTunnel { proxy, window, memory, forwarding: _forwarding } =
            match Box::pin(self.open_tunnel(&call)).await {
                Ok(tunnel) => tunnel,
                Err(refusal) => return Box::pin(self.respond(stream, *refusal)).await,
            };
        call.caller.limits.clear();
        drop(reserved);
        class.mark_as_tunnel();
        let accepted = tunnel::flow_control_trailer(&self.fleet.context.identity.datacenter);
        write_message(&mut stream, &ReplyHeader::Tunnel, &accepted).await?;
        tokio::select! {
            biased;
            () = self.wait_until_tunnel_revoked(&call) => Ok(()),
            () = memory.wait_for_memory_pressure() => Ok(()),
            copied = Box::pin(tunnel::copy(stream, proxy, window)) => copied,
        }
    }

    /// Admits a tunnel and connects it to its proxy. On failure, returns the HTTP response that refuses the tunnel.
    async fn open_tunnel(&self, call: &RemoteCall) -> Result<OpenTunnel<'_>, Box<Response>> {
        let fleet = &self.fleet;
        let limits = &self.tunnels;
        let refusal = |status, message: String| Box::new(ApiError::new(status, message).response());
        let window = limits.quota.admit(limits.tunnels_max, &fleet.context.tunnel_windows);
        let window = window.map_err(|error| refusal(StatusCode::TOO_MANY_REQUESTS, error.to_string()))?;
        if matches!(self.remote, RemoteEnd::Site(_)) {
            quota::throttle(&mut *limits.rate.lock().await, 1, 0, &fleet.context.env).await;
        }
        let forwarding = self.acquire_forwarding_permits(&call.to, &limits.forwarding, |route| route.forwarded_tunnels);
        let forwarding = forwarding.map_err(|_| Box::new(overloaded_response()))?;
        let memory = self.handlers.admit_tunnel().map_err(|error| Box::new(error.response()))?;
        let limited = self.restrict_permissions(call.clone()).await;
        let limited = limited.ok_or_else(|| refusal(UNKNOWN_DATACENTER_STATUS, String::new()))?;
        match self.execute(limited, &Bytes::new()).await {
            Reply::Tunnel(proxy) => Ok(OpenTunnel { proxy, window, memory, forwarding }),
            Reply::Http(response) => Err(Box::new(response)),
        }
    }

    async fn wait_until_tunnel_revoked(&self, call: &RemoteCall) {
        let (RemoteEnd::Site(name), Operation::Tunnel { service, .. }) = (&self.remote, &call.operation) else {
            return std::future::pending().await;
        };
        let fleet = &self.fleet;
        while let Some(grant) = fleet
            .registry
            .site_permissions_in_datacenter(name, &call.to)
            .filter(|grant| grant.can_connect_to_service(service))
        {
            fleet.registry.wait_for_site_permissions_change(name, &call.to, &grant).await;
        }
    }
}
