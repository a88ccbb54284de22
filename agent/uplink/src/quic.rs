//! The QUIC endpoint, which accepts connections on one UDP port and any number of TCP ports.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_compat::cidr::Cidr;
use agent_runtime::accept;
use agent_runtime::env::{Env, ListenAddress, QuicSocket, Stream};
use agent_runtime::task::SpawnBoxed;
use agent_tls::WanTls;
use quinn::{Endpoint, Incoming, TokioRuntime};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::address::{AllowList, unmapped};
use crate::config::{Config, PENDING_CONNECTIONS_MAX};
use crate::connection::{NetworkPath, Uplink};
use crate::dial::Dialer;
use crate::reset_key::StatelessResetKey;
use crate::retry_limit::RetryLimiter;
use crate::{ConnectError, EndpointError, tunnel};

/// The timeout of an incoming handshake. Without it, a stalled handshake would last for the idle timeout of 15 minutes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// Once this many connections are open, new connections use [`Config::compact_server`], which does not batch packets.
///
/// That costs some CPU time in fast transfers, but saves resident memory at a large hub. It saves 3 KiB per idle site,
/// and up to 12 KiB per site that has received a large message.
pub(crate) const PACKET_BATCHING_CONNECTIONS_MAX: usize = 256;

/// Accepts and opens WAN connections.
pub struct QuicEndpoint {
    endpoint: Endpoint,
    ipv6: Arc<OnceLock<Endpoint>>,
    config: Arc<Config>,
    tcp_listeners: JoinSet<()>,
    tcp_tx: mpsc::Sender<(IncomingTransport, SocketAddr)>,
    tcp_rx: Mutex<mpsc::Receiver<(IncomingTransport, SocketAddr)>>,
    /// Whether TCP is polled before UDP. The value alternates, so that a flood on one transport does not starve the
    /// other.
    is_tcp_first: AtomicBool,
    retries: parking_lot::Mutex<RetryLimiter>,
}

enum IncomingTransport {
    Udp(Box<Incoming>),
    Tcp(Box<dyn Stream>),
}

impl QuicEndpoint {
    /// Listens on a UDP address. If `reset_key` is the key of an earlier run, the endpoint answers packets for that
    /// run's connections with a stateless reset.
    ///
    /// # Errors
    /// The address cannot be bound, or the certificate is unusable.
    pub fn listen(
        env: &Env,
        address: SocketAddr,
        allowed: &[Cidr],
        tls: &WanTls,
        reset_key: &StatelessResetKey,
    ) -> Result<QuicEndpoint, EndpointError> {
        let QuicSocket { socket, path_mtu } = env.network.quic_socket(address)?;
        let config = Config::new(env, AllowList(allowed.into()), path_mtu, tls)?;
        let settings = config.build_endpoint_config(reset_key, path_mtu)?;
        let server = Some(config.server.clone());
        let endpoint = Endpoint::new_with_abstract_socket(settings, server, socket, Arc::new(TokioRuntime));
        let (tcp_tx, tcp_rx) = mpsc::channel(PENDING_CONNECTIONS_MAX);
        Ok(QuicEndpoint {
            endpoint: endpoint?,
            ipv6: Arc::default(),
            config: Arc::new(config),
            tcp_listeners: JoinSet::new(),
            tcp_tx,
            tcp_rx: Mutex::new(tcp_rx),
            is_tcp_first: AtomicBool::new(false),
            retries: parking_lot::Mutex::default(),
        })
    }

    /// Also accepts connections on a TCP address, until this endpoint is dropped.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn listen_tcp(&mut self, address: SocketAddr) -> io::Result<()> {
        let listener = self.config.env.network.listen(&ListenAddress::Tcp(address)).await?;
        let tx = self.tcp_tx.clone();
        let allowed = self.config.allowed.clone();
        let admit = move |_: &mut JoinSet<()>, stream, from: Option<SocketAddr>| {
            let Some(from) = from.map(unmapped) else { return };
            match allowed.check(from) {
                // If the queue is full, the connection is closed and the site retries later.
                Ok(()) => _ = tx.try_send((IncomingTransport::Tcp(stream), from)),
                Err(cause) => tracing::debug!("rejected a WAN connection: {cause}"),
            }
        };
        self.tcp_listeners.spawn_boxed(accept::accept_connections(
            listener,
            "a WAN connection",
            admit,
            pending(),
            Duration::ZERO,
        ));
        Ok(())
    }

    /// Stops listening on all TCP addresses. Open connections are not affected.
    pub async fn close_tcp_ports(&mut self) {
        self.tcp_listeners.shutdown().await;
    }

    /// Waits until all UDP connections are closed, and the remote sides have had time to receive the close
    /// notification.
    pub async fn wait_until_idle(&self) {
        self.endpoint.wait_idle().await;
    }

    /// The bound UDP address.
    ///
    /// # Errors
    /// The operating system does not report the address.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Replaces the certificate. Open connections and existing dialers keep the previous certificate.
    ///
    /// # Errors
    /// The certificate is unusable.
    pub fn replace_certificate(&mut self, tls: &WanTls) -> Result<(), EndpointError> {
        let Config { env, allowed, path_mtu, .. } = &*self.config;
        self.config = Arc::new(Config::new(env, allowed.clone(), *path_mtu, tls)?);
        self.endpoint.set_server_config(Some(self.config.server.clone()));
        Ok(())
    }

    /// A dialer that presents the current certificate.
    pub fn dialer(&self) -> Dialer {
        Dialer {
            endpoint: self.endpoint.clone(),
            ipv6: Arc::clone(&self.ipv6),
            config: Arc::clone(&self.config),
            round_trip: Duration::ZERO,
        }
    }

    /// Returns the next connection attempt from an allowed and validated address, or `None` if the socket has failed.
    /// This is cancel-safe.
    pub async fn next(&self) -> Option<IncomingConnection> {
        let udp = self.next_udp_connection_attempt();
        let tcp = async { self.tcp_rx.lock().await.recv().await };
        let (attempt, address) = match self.is_tcp_first.load(Ordering::Relaxed) {
            true => tokio::select! { biased; next = tcp => next?, next = udp => next? },
            false => tokio::select! { biased; next = udp => next?, next = tcp => next? },
        };
        self.is_tcp_first.store(matches!(attempt, IncomingTransport::Udp(_)), Ordering::Relaxed);
        let is_compact = self.endpoint.open_connections() >= PACKET_BATCHING_CONNECTIONS_MAX;
        Some(IncomingConnection { attempt, address, config: Arc::clone(&self.config), is_compact })
    }

    async fn next_udp_connection_attempt(&self) -> Option<(IncomingTransport, SocketAddr)> {
        loop {
            tokio::task::coop::consume_budget().await;
            let incoming = self.endpoint.accept().await?;
            let from = unmapped(incoming.remote_address());
            if let Err(cause) = self.config.allowed.check(from) {
                tracing::debug!("rejected a WAN connection: {cause}");
                incoming.refuse();
            } else if incoming.remote_address_validated() {
                return Some((IncomingTransport::Udp(Box::new(incoming)), from));
            } else if self.retries.lock().try_acquire(Instant::now(), (from, incoming.orig_dst_cid())) {
                // A Retry packet makes the client prove its address, so a spoofed address costs no handshake. `retry`
                // fails only if the address is already validated.
                let _ = incoming.retry();
            } else {
                incoming.ignore();
            }
        }
    }
}

/// An incoming connection whose TLS handshake has not been performed yet.
pub struct IncomingConnection {
    attempt: IncomingTransport,
    address: SocketAddr,
    config: Arc<Config>,
    is_compact: bool,
}

impl IncomingConnection {
    /// Returns the validated source address of the connection attempt.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Over UDP, discards the client's first packet, so that the client retransmits it later. Over TCP, closes the
    /// connection.
    pub fn ignore_attempt(self) {
        if let IncomingTransport::Udp(incoming) = self.attempt {
            incoming.ignore();
        }
    }

    /// Performs the TLS handshake.
    ///
    /// # Errors
    /// The handshake fails or times out.
    pub async fn accept(self) -> Result<Uplink, ConnectError> {
        let IncomingConnection { attempt, address, config, is_compact } = self;
        let handshake = async {
            match attempt {
                IncomingTransport::Udp(incoming) => {
                    let connecting = match is_compact {
                        true => incoming.accept_with(Arc::clone(&config.compact_server))?,
                        false => incoming.accept()?,
                    };
                    let connection = connecting.await?;
                    Ok(Uplink::new(connection, NetworkPath::Udp(config.allowed.clone())))
                }
                IncomingTransport::Tcp(stream) => tunnel::accept(&config, stream, address).await,
            }
        };
        // Box the handshake, so that its memory is freed while the calling task continues to serve the connection.
        timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake)).await.map_err(|_| ConnectError::HandshakeTimeout)?
    }
}
