//! Outbound connections: selects an instance of the upstream and verifies its identity.

use std::sync::Arc;

use agent_core::mesh::authority::SpiffeId;
use agent_core::mesh::chain::Destination;
use agent_runtime::accept;
use agent_runtime::dial::{connect, joined};
use agent_runtime::env::{Env, Listener, Stream};
use rustls::pki_types::{IpAddr, Ipv4Addr, ServerName};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::{
    CONNECT_TIMEOUT, ConnectionLimits, DRAIN, Destinations, Endpoint, HANDSHAKE_TIMEOUT, Identity, RemoteDialer,
    Upstream, forward,
};

/// How many instances of a destination are tried for one connection.
const TRIES: usize = 3;

/// Forwards connections from the local service to one upstream.
pub(crate) struct OutboundProxy {
    pub env: Env,
    pub identity: Identity,
    pub dialer: Option<Arc<dyn RemoteDialer>>,
    pub destinations: Destinations,
    pub upstream: Upstream,
}

impl OutboundProxy {
    /// Accepts connections for as long as it is polled.
    pub async fn serve(self: Arc<Self>, listener: Box<dyn Listener>, mut limits: ConnectionLimits) {
        if !limits.loaded().await {
            return;
        }
        let admit = |open: &mut JoinSet<()>, stream: Box<dyn Stream>, _| {
            let limit = limits.upstream(&self.upstream);
            if open.len() >= limit {
                tracing::warn!(
                    upstream = self.upstream.service,
                    limit,
                    "connection rejected: the upstream has reached its connection limit"
                );
                return;
            }
            let proxy = Arc::clone(&self);
            open.spawn(async move {
                match proxy.open_any().await {
                    Ok(remote) => forward(stream, remote).await,
                    Err(error) => tracing::warn!(
                        upstream = proxy.upstream.service,
                        error,
                        "could not connect to the upstream service"
                    ),
                }
            });
        };
        accept::connections(listener, "an upstream connection", admit, std::future::pending(), DRAIN).await;
    }

    /// Connects to the first instance that responds with the expected identity.
    async fn open_any(&self) -> Result<TlsStream<Box<dyn Stream>>, String> {
        let mut failure = "the service has no healthy instance in the mesh".to_owned();
        let random = self.env.random.u64();
        for destination in self.destinations.route(random).await? {
            let endpoints = self.destinations.endpoints(&destination).await;
            let first = random as usize % endpoints.len().max(1);
            for endpoint in endpoints[first..].iter().chain(&endpoints[..first]).take(TRIES) {
                match self.open(&destination, endpoint).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => {
                        failure =
                            format!("{} for {}: {error}", joined(&endpoint.host, endpoint.port), destination.service)
                    }
                }
            }
        }
        Err(failure)
    }

    async fn open(&self, destination: &Destination, endpoint: &Endpoint) -> Result<TlsStream<Box<dyn Stream>>, String> {
        let tls = self.identity.current().await?;
        let stream = self.dial(destination, endpoint).await?;
        // Services are identified by SPIFFE IDs. An IP address as the server name suppresses SNI.
        let no_name = ServerName::IpAddress(IpAddr::V4(Ipv4Addr::from([0; 4])));
        let connector = TlsConnector::from(Arc::clone(&tls.outgoing));
        let handshake = timeout(HANDSHAKE_TIMEOUT, connector.connect(no_name, stream)).await;
        let secured = handshake.map_err(|_| "the TLS handshake timed out")?.map_err(|error| error.to_string())?;
        let verified = self.identity.verify(&tls, secured.get_ref().1.peer_certificates().unwrap_or_default()).await?;
        if !verified.matches(destination) {
            let uris: Vec<String> = verified.services.iter().map(SpiffeId::uri).collect();
            return Err(format!("the upstream presented a certificate for another service: {}", uris.join(", ")));
        }
        Ok(secured)
    }

    /// Opens a tunnel to a remote instance, and otherwise a direct connection.
    async fn dial(&self, destination: &Destination, endpoint: &Endpoint) -> Result<Box<dyn Stream>, String> {
        let target = crate::target(&destination.datacenter, &destination.peer);
        let address = joined(&endpoint.host, endpoint.port);
        let direct = || connect(&self.env, &address, CONNECT_TIMEOUT);
        let Some(dialer) = self.dialer.as_ref().filter(|dialer| dialer.reaches(target)) else { return direct().await };
        match dialer.dial(target, &destination.service, endpoint).await {
            Ok(stream) => Ok(stream),
            // The instance may be routable although the WAN connection is down.
            Err(tunnel_error) => direct().await.map_err(|error| format!("{tunnel_error}; {error}")),
        }
    }
}
