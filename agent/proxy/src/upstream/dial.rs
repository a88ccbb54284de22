//! Opens an mTLS connection to an instance and verifies its identity.

use std::sync::Arc;
use std::time::Duration;

use agent_compat::host_port::join_host_port;
use agent_mesh_rules::authority::SpiffeId;
use agent_mesh_rules::chain::Destination;
use agent_runtime::dial::connect;
use agent_runtime::env::{BoxFuture, Env, Stream};
use agent_runtime::silence;
use agent_runtime::task::spawn;
use agent_wan_rules::target::{DatacenterOfflineError, NoRouteError};
use parking_lot::Mutex;
use rustls::pki_types::{IpAddr, Ipv4Addr, ServerName};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

use crate::counter::ConcurrencyCounter;
use crate::http::Connect;
use crate::node_failure::NodeFailureSignal;
use crate::revocable_stream::RevocableStream;
use crate::{Context, Endpoint, HANDSHAKE_TIMEOUT, TLS_BUFFER_LIMIT};

/// The timeout for a direct connection to an offline site. The timeout is short because most sites are behind NAT,
/// where the attempt cannot succeed. It is still long enough to reach a site on a nearby network.
const OFFLINE_SITE_CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// The timeout for a direct connection to a federated datacenter or a peer whose servers are unreachable.
const UNREACHABLE_DATACENTER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The minimum time between two tests of a failed direct route.
const DIRECT_ROUTE_TEST_INTERVAL: Duration = Duration::from_secs(5);

/// When a direct connection to a remote instance last failed. Only a background test waits for that route again.
#[derive(Default)]
pub(super) struct DirectRouteFailure(Arc<Mutex<Option<Instant>>>);

impl DirectRouteFailure {
    /// Returns whether the route has failed, and starts a test if one is due.
    fn check(&self, env: &Env, address: &str, timeout: Duration) -> bool {
        let mut failure = self.0.lock();
        if failure.is_some_and(|at| at.elapsed() >= DIRECT_ROUTE_TEST_INTERVAL) {
            *failure = Some(Instant::now());
            let shared = Arc::clone(&self.0);
            let env = env.clone();
            let address = address.to_owned();
            spawn(async move {
                if connect(&env, &address, timeout).await.is_ok() {
                    *shared.lock() = None;
                }
            });
        }
        failure.is_some()
    }
}

/// Opens mTLS connections from this proxy to one instance of an upstream's destination.
pub(super) struct MeshDialer<'a> {
    pub context: &'a Context,
    pub destination: &'a Destination,
    pub endpoint: &'a Endpoint,
    /// Signals that the destination's datacenter no longer exists, as after `site remove`.
    pub removals: &'a watch::Sender<()>,
    pub node_failure: &'a NodeFailureSignal,
    pub direct_failure: &'a DirectRouteFailure,
    pub direct_connections: &'a Arc<ConcurrencyCounter>,
}

impl Connect for MeshDialer<'_> {
    fn connect(&self, timeout: Duration) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
        Box::pin(async move {
            let address = join_host_port(&self.endpoint.host, self.endpoint.port);
            let opened = self.node_failure.run_unless_node_fails(self.open(&address, timeout)).await;
            opened.map_err(|error| format!("{address} for {}: {error}", self.destination.service))
        })
    }
}

impl MeshDialer<'_> {
    async fn open(&self, address: &str, timeout: Duration) -> Result<Box<dyn Stream>, String> {
        let identity = &self.context.identity;
        let tls = identity.current_tls_config().await?;
        let started = Instant::now();
        let stream = self.node_failure.wrap_stream(self.dial(address, timeout).await?);
        // Connecting took one round trip.
        let limit = HANDSHAKE_TIMEOUT + silence::ordinary_pause(started.elapsed());
        let handshake = TlsConnector::from(Arc::clone(&tls.outgoing)).connect(self.server_name(), stream);
        let handshake = tokio::time::timeout(limit, handshake).await;
        let mut secured = handshake.map_err(|_| "the TLS handshake timed out")?.map_err(|error| error.to_string())?;
        secured.get_mut().1.set_buffer_limit(TLS_BUFFER_LIMIT);
        let verified = identity.verify(&tls, secured.get_ref().1.peer_certificates().unwrap_or_default()).await?;
        if !verified.matches(self.destination) {
            let uris: Vec<String> = verified.services.iter().map(SpiffeId::uri).collect();
            return Err(format!("the upstream presented a certificate for another service: {}", uris.join(", ")));
        }
        Ok(Box::new(secured))
    }

    /// Returns the TLS server name, from which a terminating gateway selects the service. Certificates are verified by
    /// their SPIFFE IDs, not by this name.
    fn server_name(&self) -> ServerName<'static> {
        let Destination { service, datacenter, peer, .. } = self.destination;
        let location = if peer.is_empty() { datacenter } else { peer };
        // If the name is invalid, fall back to an IP address, which suppresses SNI.
        ServerName::try_from(format!("{service}.default.{location}.internal.consul"))
            .unwrap_or(ServerName::IpAddress(IpAddr::V4(Ipv4Addr::from([0; 4]))))
    }

    /// Connects to the instance at `address`. If the instance is in another datacenter or a peer, first tries a tunnel
    /// through the servers, if one is available.
    async fn dial(&self, address: &str, timeout: Duration) -> Result<Box<dyn Stream>, String> {
        let host = &self.context.host;
        let destination = self.destination;
        let target = crate::remote_target(&destination.datacenter, &destination.peer);
        let mut removals = self.removals.subscribe();
        let direct = |timeout: Duration| async move {
            let stream = connect(&host.env, address, timeout).await?;
            let slot = self.direct_connections.try_acquire_slot(None);
            // Close the direct connection when the datacenter is removed. A tunnel does not need this, because it ends
            // with its WAN connection.
            let removed = async move {
                let _held = slot;
                if removals.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            Ok::<Box<dyn Stream>, String>(Box::new(RevocableStream::new(stream, removed, "the datacenter was removed")))
        };
        let Some(dialer) = host.dialer.as_ref().filter(|dialer| dialer.reaches(target)) else {
            return direct(timeout).await;
        };
        match dialer.dial(target, &destination.service, self.endpoint).await {
            Ok(stream) => Ok(stream),
            // Fall back to a direct connection, because the instance may be routable even while the WAN connection is
            // down.
            Err(tunnel_error) => {
                let timeout = timeout.min(match DatacenterOfflineError::decode(&tunnel_error) {
                    Some(_) => OFFLINE_SITE_CONNECT_TIMEOUT,
                    None if NoRouteError::is_in(&tunnel_error) => UNREACHABLE_DATACENTER_CONNECT_TIMEOUT,
                    None => timeout,
                });
                if self.direct_failure.check(&host.env, address, timeout) {
                    return Err(tunnel_error);
                }
                direct(timeout).await.map_err(|error| {
                    *self.direct_failure.0.lock() = Some(Instant::now());
                    format!("{tunnel_error}; {error}")
                })
            }
        }
    }
}
