//! The built-in service mesh proxy, which forwards TCP connections between services over mTLS.
//!
//! ```text
//! service ──▶ outbound ══ mTLS ══▶ inbound ──▶ service
//!               │ └─ destinations    │ └─ authorizer
//!               └───── identity ─────┘
//! ```
//!
//! [`run`] serves one [`ProxySpec`]. It reads everything else from a [`ProxySource`]: an agent passes its sidecars an
//! in-process source, and `connect proxy` uses [`HttpSource`]. While the source fails, a proxy uses its cached data.
//!
//! - **Outbound.** The discovery chain selects a destination and its failover destinations. The proxy tries their
//!   instances and verifies that the certificate names the expected service. It does not parse HTTP.
//! - **Inbound.** The proxy verifies the client certificate and has the source authorize the connection. It authorizes
//!   open connections again whenever intentions change, and closes them if its own token is rejected.
//! - **Other datacenters and peers.** Each has its own CA, whose roots authenticate only its own services. With a
//!   [`RemoteDialer`], connections are tunneled through the servers, which cannot decrypt them.

mod authorizer;
mod definition;
mod destinations;
mod http_source;
mod identity;
mod inbound;
mod limits;
mod outbound;
mod remote_roots;
mod source;

use std::sync::Arc;
use std::time::Duration;

use agent_core::wan::target::RemoteTarget;
use agent_runtime::env::{Env, ListenAddress, Listener, Stream};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::task::JoinSet;

use authorizer::InboundAuthorizer;
pub use definition::{Inbound, ProxySpec, Upstream};
use destinations::Destinations;
pub use http_source::HttpSource;
use identity::Identity;
use inbound::InboundProxy;
use limits::ConnectionLimits;
use outbound::OutboundProxy;
pub use source::{Endpoint, LeafCertificate, ProxySource, RemoteDialer};

/// The buffer for each direction of a connection.
const BUFFER_BYTES: usize = 16 << 10;

/// How long a service or another proxy may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long open connections may continue when a listener stops.
const DRAIN: Duration = Duration::from_secs(1);

/// Why a proxy could not start.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// A bind address is malformed.
    #[error("{0:?} is not a valid listen address: use IP:PORT")]
    InvalidAddress(String),
    /// The address could not be bound.
    #[error("could not listen on {0}: {1}")]
    Bind(String, std::io::Error),
}

/// Runs a proxy until `stop` resolves. Without a `dialer`, it connects to remote instances directly.
///
/// # Errors
/// A listener could not be opened.
pub async fn run(
    source: Arc<dyn ProxySource>,
    dialer: Option<Arc<dyn RemoteDialer>>,
    env: &Env,
    spec: &ProxySpec,
    stop: impl Future<Output = ()>,
) -> Result<(), ListenError> {
    // Dropping the set stops the proxy.
    let mut tasks = JoinSet::new();
    let identity = Identity::watch(&mut tasks, Arc::clone(&source), &spec.service);
    let limits = ConnectionLimits::watch(&mut tasks, &*source, &spec.service);
    if let Some(inbound) = &spec.inbound {
        let listener = listen(env, &inbound.listen).await?;
        tracing::info!(service = spec.service, address = %listener.local_address(), to = inbound.local, "Proxy is listening for inbound connections");
        let authorizer = InboundAuthorizer::new(&mut tasks, Arc::clone(&source), &spec.service);
        let proxy = InboundProxy { env: env.clone(), identity: identity.clone(), authorizer, inbound: inbound.clone() };
        tasks.spawn(Arc::new(proxy).serve(listener, limits.clone()));
    }
    for upstream in &spec.upstreams {
        let listener = listen(env, &upstream.listen).await?;
        tracing::info!(service = spec.service, address = %listener.local_address(), to = upstream.service, "Proxy is listening for upstream connections");
        let proxy = OutboundProxy {
            env: env.clone(),
            identity: identity.clone(),
            dialer: dialer.clone(),
            destinations: Destinations::watch(&mut tasks, Arc::clone(&source), upstream),
            upstream: upstream.clone(),
        };
        tasks.spawn(Arc::new(proxy).serve(listener, limits.clone()));
    }
    stop.await;
    Ok(())
}

async fn listen(env: &Env, address: &str) -> Result<Box<dyn Listener>, ListenError> {
    let parsed = address.parse().map_err(|_| ListenError::InvalidAddress(address.to_owned()))?;
    env.network.listen(&ListenAddress::Tcp(parsed)).await.map_err(|error| ListenError::Bind(address.to_owned(), error))
}

/// Copies data in both directions until both sides have closed.
async fn forward(mut one: impl Stream, mut other: impl Stream) {
    // A reset is an ordinary way for a connection to end.
    let _ = copy_bidirectional_with_sizes(&mut one, &mut other, BUFFER_BYTES, BUFFER_BYTES).await;
}

/// The peer, or the datacenter if `peer` is empty.
fn target<'a>(datacenter: &'a str, peer: &'a str) -> RemoteTarget<'a> {
    if peer.is_empty() { RemoteTarget::Datacenter(datacenter) } else { RemoteTarget::Peer(peer) }
}

#[cfg(test)]
mod tests;
