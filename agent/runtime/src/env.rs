//! Traits for the environment: clock, randomness and network.
//!
//! [`Env::real`] is the operating system. The simulator builds another `Env`,
//! so a whole agent runs on virtual time with a seeded network. Monotonic time
//! needs no trait: loops use tokio's clock, which the simulator pauses.

use std::future::Future;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use agent_core::Instant;
use agent_core::state::tables::UnixMs;
pub use agent_http::Stream;
use agent_monitor_rules::doctor::rates::CpuTimes;
use rand::Rng;
use rustix::net::sockopt;

use crate::faults::Faults;
use crate::task::spawn_blocking;

/// Returns the hostname.
pub fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// A boxed future, for trait objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A listener's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddress {
    /// TCP; port zero lets the system choose.
    Tcp(SocketAddr),
    /// A Unix socket.
    Unix(PathBuf),
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListenAddress::Tcp(address) => address.fmt(f),
            ListenAddress::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

/// A stream and, for TCP, its peer address.
pub type AcceptedStream = (Box<dyn Stream>, Option<SocketAddr>);

/// Accepts streams.
pub trait Listener: Send + Sync {
    /// Accepts the next stream.
    fn accept(&self) -> BoxFuture<'_, io::Result<AcceptedStream>>;

    /// The bound address. If port 0 was requested, the address has the port that the system chose.
    fn local_address(&self) -> ListenAddress;

    /// Whether the accepted streams use TLS.
    fn is_tls(&self) -> bool {
        false
    }

    /// Enables keepalive probes on connections that are accepted after this call. Probing starts after 30 idle seconds,
    /// and a connection fails after 2 minutes without a response. Do not call this method on a metered uplink, because
    /// the probes cause too much traffic.
    ///
    /// # Errors
    /// The OS rejects a socket option.
    fn probe_idle_peers(&self) -> io::Result<()> {
        Ok(())
    }

    /// Limits the unsent data that the kernel buffers for each connection that is accepted after this call.
    ///
    /// # Errors
    /// The OS rejects the socket option.
    fn limit_unsent_bytes(&self, _bytes: u32) -> io::Result<()> {
        Ok(())
    }
}

/// Sends and receives datagrams.
pub trait DatagramSocket: Send + Sync {
    /// Receives a datagram into `buffer`, truncating it to fit. Returns the length and the sender's address.
    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>>;

    /// Sends a datagram. Success does not imply delivery.
    fn send<'a>(&'a self, bytes: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<()>>;

    /// The bound address. If port 0 was requested, the address has the port that the system chose.
    fn local_address(&self) -> SocketAddr;
}

/// A UDP socket for a QUIC endpoint.
pub struct QuicSocket {
    /// The socket.
    pub socket: Arc<dyn quinn::AsyncUdpSocket>,
    /// The largest UDP payload that fits every network path. If this is `None`, QUIC uses 1,200 bytes.
    pub path_mtu: Option<u16>,
}

/// Opens listeners, streams and datagram sockets.
pub trait Network: Send + Sync {
    /// Listens on `address`.
    ///
    /// # Errors
    /// An OS error: the port is in use, the address is not local, or permission is denied.
    fn listen<'a>(&'a self, address: &'a ListenAddress) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Connects to `to` without a timeout. The caller must set one.
    ///
    /// # Errors
    /// An OS error: the connection was refused, or there is no route.
    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;

    /// Opens a socket for datagrams on `address`; port zero lets the system choose.
    ///
    /// # Errors
    /// The address cannot be bound, as in [`Network::listen`].
    fn datagrams(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>>;

    /// Binds a UDP socket for QUIC.
    ///
    /// # Errors
    /// The address cannot be bound, as in [`Network::listen`], or this network does not support QUIC.
    fn quic_socket(&self, _address: SocketAddr) -> io::Result<QuicSocket> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Resolves a hostname to addresses with `port`.
    ///
    /// # Errors
    /// The name has no addresses, or no name server is reachable.
    fn look_up<'a>(&'a self, name: &'a str, port: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>>;

    /// Lists the TCP peers that have stopped acknowledging packets. The IP addresses are in canonical form. A peer that
    /// still acknowledges packets but has stopped reading from its socket is not listed. Each call examines every
    /// socket of the host.
    fn unresponsive_peers(&self) -> BoxFuture<'_, Vec<SocketAddr>> {
        Box::pin(async { Vec::new() })
    }
}

/// Wall time.
pub trait Clock: Send + Sync {
    /// Milliseconds since the Unix epoch.
    fn wall_ms(&self) -> UnixMs;

    /// How long this process has run, and has waited for a CPU. Zero if that is unknown.
    fn cpu_times(&self) -> CpuTimes {
        CpuTimes::default()
    }
}

/// Randomness.
pub trait Random: Send + Sync {
    /// 64 random bits.
    fn u64(&self) -> u64;
}

/// The interfaces through which event loops reach the environment. Cheap to clone.
#[derive(Clone)]
pub struct Env {
    /// Wall time.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub random: Arc<dyn Random>,
    /// The network.
    pub network: Arc<dyn Network>,
    /// The agent's recurring failures, which every subsystem reports.
    pub faults: Arc<Faults>,
    started: tokio::time::Instant,
    started_wall_ms: UnixMs,
}

impl Env {
    /// Creates an environment whose time starts now. Must be called inside a runtime.
    pub fn new(clock: Arc<dyn Clock>, random: Arc<dyn Random>, network: Arc<dyn Network>) -> Self {
        let started = tokio::time::Instant::now();
        let started_wall_ms = clock.wall_ms();
        Env { clock, random, network, faults: Arc::new(Faults::new(started)), started, started_wall_ms }
    }

    /// Creates the environment of the real operating system.
    pub fn real() -> Self {
        Env::new(Arc::new(SystemClock), Arc::new(SystemRandom), Arc::new(SystemNetwork))
    }

    /// The current monotonic time, as passed to state machines.
    pub fn now(&self) -> Instant {
        Instant::from_start(self.started.elapsed())
    }

    /// The wall time at startup plus the monotonic time since startup. The result never goes backward, even if the
    /// system clock is changed.
    pub fn monotonic_unix_ms(&self) -> UnixMs {
        self.started_wall_ms.saturating_add(u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Converts a state machine's instant to a tokio deadline.
    pub fn to_tokio_instant(&self, at: Instant) -> tokio::time::Instant {
        self.started + at.since_start()
    }

    /// A random version 4 UUID, as a string.
    pub fn uuid(&self) -> String {
        let bits = (u128::from(self.random.u64()) << 64) | u128::from(self.random.u64());
        uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid().to_string()
    }
}

/// The operating system's wall clock.
pub struct SystemClock;

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "this is where wall time comes in")]
    fn wall_ms(&self) -> UnixMs {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }

    fn cpu_times(&self) -> CpuTimes {
        crate::cpu_times::read()
    }
}

struct SystemRandom;

impl Random for SystemRandom {
    fn u64(&self) -> u64 {
        rand::rng().next_u64()
    }
}

/// The receive buffer size of a QUIC socket. The buffer absorbs the burst when thousands of sites reconnect at once.
const QUIC_RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// How long a TCP connection is idle before the kernel probes it. The time is long because uplinks may be metered.
const TCP_KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(300);

/// Enables TCP keepalive probes, without which a connection to a host that lost power would stay open forever. Accepted
/// connections inherit the setting from their listener.
fn enable_keepalive(socket: &impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_keepidle(socket, TCP_KEEPALIVE_IDLE_TIME)?;
    Ok(sockopt::set_socket_keepalive(socket, true)?)
}

struct SystemNetwork;

impl Network for SystemNetwork {
    fn listen<'a>(&'a self, address: &'a ListenAddress) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener: Box<dyn Listener> = match address {
                ListenAddress::Tcp(address) => {
                    let listener = tokio::net::TcpListener::bind(address).await?;
                    enable_keepalive(&listener)?;
                    Box::new(TcpListener(listener))
                }
                ListenAddress::Unix(path) => {
                    Box::new(UnixListener(tokio::net::UnixListener::bind(path)?, path.clone()))
                }
            };
            Ok(listener)
        })
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = tokio::net::TcpStream::connect(to).await?;
            tune_for_requests(&stream)?;
            enable_keepalive(&stream)?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn datagrams(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async move {
            let socket = tokio::net::UdpSocket::bind(address).await?;
            Ok(Box::new(UdpSocket(socket)) as Box<dyn DatagramSocket>)
        })
    }

    fn quic_socket(&self, address: SocketAddr) -> io::Result<QuicSocket> {
        let socket = std::net::UdpSocket::bind(address)?;
        // Ignore a failure, because a smaller buffer still works: QUIC retransmits packets that overflow the buffer.
        // Linux caps the size at `net.core.rmem_max`.
        let _ = sockopt::set_socket_recv_buffer_size(&socket, QUIC_RECEIVE_BUFFER_BYTES);
        let socket = quinn::Runtime::wrap_udp_socket(&quinn::TokioRuntime, socket)?;
        Ok(QuicSocket { socket, path_mtu: None })
    }

    fn look_up<'a>(&'a self, name: &'a str, port: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(crate::resolver::resolve(name, port))
    }

    fn unresponsive_peers(&self) -> BoxFuture<'_, Vec<SocketAddr>> {
        Box::pin(async { spawn_blocking(crate::tcp_peers::read_unresponsive_peers).await.unwrap_or_default() })
    }
}

struct UdpSocket(tokio::net::UdpSocket);

impl DatagramSocket for UdpSocket {
    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(self.0.recv_from(buffer))
    }

    fn send<'a>(&'a self, bytes: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move { self.0.send_to(bytes, to).await.map(|_| ()) })
    }

    fn local_address(&self) -> SocketAddr {
        self.0.local_addr().expect("a bound socket has an address")
    }
}

struct TcpListener(tokio::net::TcpListener);

impl Listener for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<AcceptedStream>> {
        Box::pin(async move {
            crate::exhaustion::wait_for_spare_descriptor(&self.0).await;
            let (stream, peer) = self.0.accept().await?;
            tune_for_requests(&stream)?;
            Ok((Box::new(stream) as Box<dyn Stream>, Some(peer)))
        })
    }

    fn local_address(&self) -> ListenAddress {
        ListenAddress::Tcp(self.0.local_addr().expect("a bound socket has an address"))
    }

    fn probe_idle_peers(&self) -> io::Result<()> {
        sockopt::set_tcp_keepidle(&self.0, Duration::from_secs(30))?;
        sockopt::set_tcp_keepintvl(&self.0, Duration::from_secs(5))?;
        Ok(sockopt::set_tcp_keepcnt(&self.0, 18)?)
    }

    fn limit_unsent_bytes(&self, bytes: u32) -> io::Result<()> {
        socket2::SockRef::from(&self.0).set_tcp_notsent_lowat(bytes)
    }
}

struct UnixListener(tokio::net::UnixListener, PathBuf);

impl Listener for UnixListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<AcceptedStream>> {
        Box::pin(async move {
            crate::exhaustion::wait_for_spare_descriptor(&self.0).await;
            let (stream, _) = self.0.accept().await?;
            Ok((Box::new(stream) as Box<dyn Stream>, None))
        })
    }

    fn local_address(&self) -> ListenAddress {
        ListenAddress::Unix(self.1.clone())
    }
}

/// Sends small messages at once. While few are in flight, the first retransmissions of a lost one also do not back off:
/// on a slow link, two or three doublings outlast the hold time of a lock.
fn tune_for_requests(stream: &tokio::net::TcpStream) -> io::Result<()> {
    // Kernels that only imitate Linux lack this option.
    let _ = socket2::SockRef::from(stream).set_tcp_thin_linear_timeouts(true);
    stream.set_nodelay(true)
}
