//! The DNS server: sockets, packets, forwarding and recursion. `agent_query_rules::dns` decides the content of answers.
//!
//! ```text
//! udp, tcp, encrypted -+-> cache      encoded service answers, for UDP
//!                      +-> respond    packet -> question -> answer from the published state -> packet
//!                            +-> recursor                      names outside the domain
//!                            +-> local                         services, from a client agent's views
//!                            +-> last_known                    services, while no server can answer
//!                            +-> forward -> RPC -> responder   the catalog, from a client agent
//! ```
//!
//! A server answers catalog questions inside the UDP receive loop, without a task or a lock. hickory-server spawns a
//! task for each query and cannot forward a raw packet, so hickory-server is used only for DNS over TLS and HTTPS.
//!
//! A client agent sends its [`policy`] with each question, and the server applies that policy to the answer. Recursion
//! always uses the recursors of the agent that received the query.
//!
//! A server whose catalog has not caught up answers only questions about the services on its own node. For other
//! catalog questions it returns SERVFAIL, because resolvers would cache NXDOMAIN. An answer is sent from the address
//! that was queried. Buffers, connections and recursions all have limits.

mod agent_responder;
mod cache;
#[cfg(test)]
mod client_tests;
mod encrypted;
mod forward;
mod last_known;
mod leader_resolver;
mod local;
pub mod mdns;
pub mod packet;
pub mod policy;
mod record_group;
mod recursor;
mod recursor_addresses;
#[cfg(test)]
mod recursor_tests;
mod remote;
pub mod respond;
mod responder;
mod socket;
mod stream;
mod tcp;
mod trace;
mod udp;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_cluster::acl::AccessControl;
use agent_core::store::Store;
use agent_query_rules::dns::DnsConfig;
use agent_runtime::env::Env;
use agent_runtime::task::SpawnBoxed;
use agent_runtime::telemetry::Metrics;
use arc_swap::ArcSwap;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use agent_responder::Responder;
use recursor::Recursors;
use socket::Socket;
use stream::StreamHandler;

pub use encrypted::{EncryptedDns, EncryptedDnsAddresses};
pub use forward::{RemoteResolver, ServerResolver};
pub use last_known::LastKnownDns;
pub use leader_resolver::LeaderBackedResolver;
pub use local::ClientAgentResolver;
pub use remote::{WanDns, remote_query};
pub use responder::{DnsResponder, RemoteLookup};

/// The maximum number of bind attempts. Binding is retried if the OS picks a port that is free for TCP but in use for
/// UDP.
const BIND_ATTEMPTS_MAX: usize = 16;

/// The source of catalog data.
#[derive(Clone)]
pub enum CatalogSource {
    /// This server's own state.
    Here {
        /// The store that holds this server's catalog.
        store: Arc<Store>,
        /// The resolver for other datacenters.
        remote: Option<Arc<dyn RemoteResolver>>,
        /// The resolver that forwards to the leader while this server's state is outdated.
        leader: Option<Arc<LeaderBackedResolver>>,
    },
    /// The datacenter's servers, which apply this agent's DNS policy to their answers.
    Servers(Arc<dyn ServerResolver>),
}

/// The configuration and dependencies of the DNS server.
pub struct DnsOptions {
    /// The listen addresses, for UDP and TCP. With port zero, the OS chooses one port for both.
    pub addresses: Vec<SocketAddr>,
    /// The initial DNS configuration.
    pub config: DnsConfig,
    /// The local datacenter.
    pub datacenter: String,
    /// The source of catalog data.
    pub source: CatalogSource,
    /// The fallback while `source` cannot answer.
    pub last_known: Option<Arc<LastKnownDns>>,
    /// Wall time and randomness.
    pub env: Env,
    /// The registry for query timers.
    pub metrics: Arc<Metrics>,
    /// The ACLs that filter answers.
    pub access: Arc<AccessControl>,
    /// The maximum number of UDP sockets per address, further capped by the CPU count.
    pub sockets_max: usize,
    /// The configuration of DNS over TLS, HTTPS and QUIC.
    pub encrypted: EncryptedDns,
}

/// A running DNS server, which stops when it is dropped.
pub struct DnsServer {
    addresses: Vec<SocketAddr>,
    encrypted: Vec<(&'static str, SocketAddr)>,
    config: Arc<ArcSwap<DnsConfig>>,
    answers: StreamHandler,
    loops: JoinSet<()>,
}

impl DnsServer {
    /// The bound addresses, in the order of [`DnsOptions::addresses`].
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// The protocols and bound addresses of encrypted DNS.
    pub fn encrypted_dns_addresses(&self) -> &[(&'static str, SocketAddr)] {
        &self.encrypted
    }

    /// Answers a packet without a socket, as if it had arrived over TCP. Yields `None` if the packet gets no reply.
    pub fn answer(&self, request: Vec<u8>) -> impl Future<Output = Option<Vec<u8>>> + use<> {
        let answers = self.answers.clone();
        let mut reply = Vec::new();
        async move { answers.answer(&request, &mut reply).await.then_some(reply) }
    }

    /// Replaces the DNS configuration. The new configuration applies to subsequent queries.
    pub fn reconfigure(&self, config: DnsConfig) {
        self.answers.recursors.reconfigure(&config);
        self.config.store(Arc::new(config));
    }

    /// Returns a function that evicts the answer caches of all sockets.
    pub fn cache_evictor(&self) -> impl Fn() + Send + Sync + use<> {
        let config = Arc::clone(&self.config);
        // Each cache detects a new configuration by comparing `Arc` pointers, so replacing the configuration with a
        // clone clears the caches.
        move || drop(config.rcu(|config| DnsConfig::clone(config)))
    }

    /// Stops listening and answering, and returns when the sockets are closed.
    pub async fn shutdown(mut self) {
        self.loops.shutdown().await;
    }
}

/// Binds all addresses and starts serving.
///
/// # Errors
/// An address cannot be bound. The error names the address, and no tasks are left running.
pub async fn start(options: DnsOptions) -> io::Result<DnsServer> {
    let DnsOptions { addresses, config, datacenter, source, last_known, env, metrics, access, sockets_max, encrypted } =
        options;
    let mut bound = Vec::new();
    for address in addresses {
        let context =
            |error: io::Error| io::Error::new(error.kind(), format!("could not listen for DNS on {address}: {error}"));
        let count = std::thread::available_parallelism().map_or(1, usize::from).min(sockets_max);
        let mut tries = 0;
        let (at, listener, sockets) = loop {
            // Bind TCP first. Processes can share the UDP port but not the TCP port, so a second agent on the same port
            // fails here.
            let listener = TcpListener::bind(address).await.map_err(context)?;
            let at = listener.local_addr().map_err(context)?;
            tries += 1;
            match (0..count).map(|_| Socket::bind(at)).collect::<io::Result<Vec<_>>>() {
                Ok(sockets) => break (at, listener, sockets),
                Err(error)
                    if error.kind() == io::ErrorKind::AddrInUse && at != address && tries < BIND_ATTEMPTS_MAX => {}
                Err(error) => return Err(context(error)),
            }
        };
        bound.push((at, listener, sockets));
    }
    let own: Vec<SocketAddr> = bound.iter().map(|(at, ..)| *at).collect();
    let recursors = Arc::new(Recursors::new(env.clone(), &own));
    recursors.reconfigure(&config);
    let config = Arc::new(ArcSwap::from_pointee(config));
    let responder = Arc::new(Responder::new(source, last_known, Arc::clone(&config), datacenter, env, metrics, access));
    let answers = StreamHandler { responder: Arc::clone(&responder), recursors: Arc::clone(&recursors) };
    let mut loops = JoinSet::new();
    for (_, listener, sockets) in bound {
        for socket in sockets {
            loops.spawn(udp::serve(socket, Arc::clone(&responder), Arc::clone(&recursors)));
        }
        loops.spawn_boxed(tcp::serve(listener, answers.clone()));
    }
    let encrypted = encrypted::start(&encrypted, &answers, &mut loops).await?;
    Ok(DnsServer { addresses: own, encrypted, config, answers, loops })
}

#[cfg(test)]
mod tests;
