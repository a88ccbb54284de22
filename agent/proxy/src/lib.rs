//! The built-in service mesh proxy, which forwards TCP, HTTP/1.1, HTTP/2 and gRPC between services over mTLS.
//!
//! ```text
//! service ──▶ upstream ══ mTLS ══▶ inbound ──▶ service
//!               │ └─ routes          │ └─ intentions
//!               └───── identity ─────┘
//! ```
//!
//! [`run`] and [`run_sidecar`] serve one [`ProxySpec`]. They read everything else from a [`ProxySource`]: an agent
//! passes its sidecars an in-process source, and `connect proxy` uses [`HttpSource`]. While the source fails, a proxy
//! uses its cached data. The rules are in `agent_mesh_rules`; this crate performs the I/O.
//!
//! - **Outbound.** For each request or TCP connection, the discovery chain selects a destination and its failover
//!   destinations. The proxy tries the instances of these destinations, and verifies that an instance's certificate
//!   names the expected service. The proxy stops forwarding when its own token is deleted.
//! - **Inbound.** The proxy verifies the client certificate and evaluates the service's intentions locally. It checks
//!   open connections again whenever the intentions change, and closes the connections if its own token is rejected.
//! - **Between proxies.** The TLS connection carries the service's own protocol, without negotiation. The other side
//!   can therefore be a proxy that forwards plain TCP.
//! - **Gateways.** A [`Gateway`] puts the same upstream clients or inbound proxies behind listeners of its own.
//! - **Other datacenters and peers.** Each has its own CA, whose roots authenticate only its own services. With a
//!   [`RemoteDialer`], connections are tunneled through the servers, which cannot decrypt them.
//!
//! # Paths through several crates
//!
//! **Gateway.** A server sends the agent one snapshot of a gateway's entries, which `core::mesh::gateway` compiles into
//! listeners. `proxy::gateway` serves them with the proxy's upstream clients, or with one inbound proxy for each linked
//! service. The links between gateways and services are derived on each read and never stored.

mod context;
mod counter;
mod definition;
mod expose;
mod gateway;
mod http;
mod http_source;
mod identity;
mod inbound;
mod listener;
mod metrics;
mod node_failure;
mod rare_event;
mod remote_roots;
mod revocable_stream;
mod sidecar;
mod source;
mod upstream;

use std::time::Duration;

use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_wan_rules::target::RemoteTarget;
use hyper::header::HeaderName;
use tokio::io::copy_bidirectional_with_sizes;

use context::Context;
pub use context::ProxyDependencies;
pub use definition::{InboundListener, ProxySpec, Upstream};
pub use gateway::{Gateway, GatewayCapacity, GatewaySource, GatewaySpec};
pub use http_source::HttpSource;
pub use listener::ListenError;
pub use metrics::{ProxyMetrics, UpstreamStats};
pub use sidecar::{run, run_sidecar};
pub use source::{Endpoint, LeafCertificate, ProxySource, RemoteDialer};

/// The buffer size for each direction of a connection.
const BUFFER_BYTES: usize = 16 << 10;

/// The maximum number of encrypted bytes that a mesh connection buffers for a slow reader. The rustls default is four
/// times as large.
const TLS_BUFFER_LIMIT: Option<usize> = Some(BUFFER_BYTES);

/// The default time that a service or another proxy may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The default time that a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The default time for each of a mesh caller's two handshake messages. A tunnel hides the caller's round trip. This is
/// a total limit, because the caller is not authenticated yet.
const INBOUND_HANDSHAKE_TIMEOUT: Duration = HANDSHAKE_TIMEOUT.saturating_add(silence::UNMEASURED_PAUSE);

/// The response header that an inbound proxy sets when it could not deliver the request to its service. The header's
/// value is the service name.
const NOT_DELIVERED_HEADER: HeaderName = HeaderName::from_static("x-lictor-not-delivered");

/// Copies data in both directions until both sides have closed.
async fn copy_both_ways(mut one: impl Stream, mut other: impl Stream) {
    // Ignore errors, because a reset is an ordinary way for a connection to end.
    let _ = copy_bidirectional_with_sizes(&mut one, &mut other, BUFFER_BYTES, BUFFER_BYTES).await;
}

/// Returns the remote target for `peer`. If `peer` is empty, returns the target for `datacenter`.
fn remote_target<'a>(datacenter: &'a str, peer: &'a str) -> RemoteTarget<'a> {
    if peer.is_empty() { RemoteTarget::Datacenter(datacenter) } else { RemoteTarget::Peer(peer) }
}

#[cfg(test)]
mod tests;
