//! Carries QUIC packets inside TLS over TCP. Each packet is prefixed with its length as a big-endian `u16`.
//!
//! Using QUIC over TCP as well as UDP makes streams behave the same on both transports, and there is no second
//! multiplexer to maintain. The tunnel applies backpressure and never drops a packet of its QUIC connection, so QUIC
//! does not repeat TCP's retransmissions.
//!
//! The outer TLS session exists for firewalls, proxies and SNI routers, and authenticates neither side. The inner QUIC
//! handshake is end to end. Each tunnel has a separate QUIC endpoint, so its packets cannot reach another site's
//! connection.

use std::convert::Infallible;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use agent_runtime::env::Stream;
use agent_runtime::task::spawn;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{
    AsyncUdpSocket, ClientConfig, Connecting, ConnectionError, Endpoint, ServerConfig, TokioRuntime, UdpPoller,
};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::config::Config;
use crate::connection::{CLOSE_CODE, ConnectionState, NetworkPath, Uplink};
use crate::{ConnectError, EndpointError, reset_key};

/// The maximum packet size. It is the lowest value that QUIC allows, which saves memory: each tunnel's endpoint
/// allocates a buffer for 32 packets.
const PACKET_BYTES_MAX: u16 = 1_200;

/// The capacity of the packet queue in each direction. This many packets fill one TLS record.
const PACKET_QUEUE_CAPACITY: usize = 13;

/// How long a tunnel waits before it closes its remaining connection, after either TCP or QUIC has ended. The delay
/// allows a close reason that is in flight to be delivered.
const CLOSE_LINGER_TIME: Duration = Duration::from_millis(250);

/// Performs the outer TLS handshake and the inner QUIC handshake as the dialing side.
pub(crate) async fn connect(
    config: &Config,
    stream: Box<dyn Stream>,
    to: SocketAddr,
    name: &ServerName<'static>,
    client: ClientConfig,
) -> Result<Uplink, ConnectError> {
    let stream = config.tunnel_connector.connect(name.clone(), stream).await.map_err(ConnectError::TunnelHandshake)?;
    let tunnel = Tunnel::start(config, Box::new(stream), to, None)?;
    let connecting = tunnel.endpoint.connect_with(client, to, &name.to_str());
    tunnel.establish(connecting?).await
}

/// Performs the outer TLS handshake and the inner QUIC handshake as the accepting side.
pub(crate) async fn accept(config: &Config, stream: Box<dyn Stream>, from: SocketAddr) -> Result<Uplink, ConnectError> {
    let stream = config.tunnel_acceptor.accept(stream).await.map_err(ConnectError::TunnelHandshake)?;
    let mut server = config.server.clone();
    server.max_incoming(1);
    let tunnel = Tunnel::start(config, Box::new(stream), from, Some(server))?;
    let connecting = tunnel.endpoint.accept().await.ok_or(ConnectError::TunnelClosed)?.accept();
    tunnel.establish(connecting?).await
}

/// A tunnel during the QUIC handshake. Dropping the tunnel closes the TCP connection.
struct Tunnel {
    endpoint: Endpoint,
    established_tx: oneshot::Sender<Weak<ConnectionState>>,
}

impl Tunnel {
    fn start(
        config: &Config,
        stream: Box<dyn Stream>,
        remote: SocketAddr,
        server: Option<ServerConfig>,
    ) -> Result<Tunnel, EndpointError> {
        let (inbound_tx, inbound_rx) = mpsc::channel(PACKET_QUEUE_CAPACITY);
        let (outbound_tx, outbound_rx) = mpsc::channel(PACKET_QUEUE_CAPACITY);
        let socket = Arc::new(Socket { remote, rx: Mutex::new(inbound_rx), tx: outbound_tx });
        let bytes_max = config.path_mtu.unwrap_or(PACKET_BYTES_MAX);
        // Generate a separate stateless reset key. If the tunnel shared the UDP endpoint's key, the other side of the
        // tunnel could obtain the tokens that reset UDP connections.
        let settings = config.build_endpoint_config(&reset_key::generate(&config.env), Some(bytes_max))?;
        let endpoint = Endpoint::new_with_abstract_socket(settings, server, socket, Arc::new(TokioRuntime))?;
        let copying = async move {
            let (reader, writer) = tokio::io::split(stream);
            let Err(error) = tokio::select! {
                biased;
                result = write_packets(writer, outbound_rx) => result,
                result = read_packets(reader, inbound_tx, bytes_max) => result,
            };
            error
        };
        let (established_tx, established_rx) = oneshot::channel();
        spawn(supervise_tunnel(endpoint.clone(), copying, established_rx));
        Ok(Tunnel { endpoint, established_tx })
    }

    async fn establish(self, connecting: Connecting) -> Result<Uplink, ConnectError> {
        let uplink = match connecting.await {
            Ok(connection) => Uplink::new(connection, NetworkPath::Tcp),
            Err(ConnectionError::LocallyClosed) => return Err(ConnectError::TunnelClosed),
            Err(error) => return Err(error.into()),
        };
        self.established_tx.send(uplink.downgrade()).map_err(|_| ConnectError::TunnelClosed)?;
        Ok(uplink)
    }
}

/// Copies packets until the QUIC connection or the TCP connection ends, and then closes the remaining connection.
async fn supervise_tunnel(
    endpoint: Endpoint,
    copying: impl Future<Output = io::Error>,
    established_rx: oneshot::Receiver<Weak<ConnectionState>>,
) {
    let mut copying = pin!(copying);
    let mut connection = Weak::new();
    let quic_ended = async {
        if let Ok(established) = established_rx.await {
            connection = established;
            endpoint.wait_idle().await;
        }
    };
    let error = tokio::select! {
        biased;
        () = quic_ended => return drop(timeout(CLOSE_LINGER_TIME, copying).await),
        error = &mut copying => error,
    };
    sleep(CLOSE_LINGER_TIME).await;
    match (connection.upgrade(), error.kind()) {
        (Some(connection), io::ErrorKind::UnexpectedEof) => connection.close("the TCP connection was closed"),
        (Some(connection), _) => connection.close(&format!("the TCP connection failed: {error}")),
        // The tunnel's QUIC connection is not established yet, or its `Uplink` has been dropped. Close the whole
        // endpoint, because a handshake or some streams may still be waiting on it.
        (None, _) => endpoint.close(CLOSE_CODE, &[]),
    }
}

async fn read_packets(
    mut reader: impl AsyncRead + Unpin,
    tx: mpsc::Sender<Vec<u8>>,
    bytes_max: u16,
) -> io::Result<Infallible> {
    loop {
        let length = reader.read_u16().await?;
        if !(1..=bytes_max).contains(&length) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("received a packet with invalid length {length} on a WAN connection over TCP"),
            ));
        }
        let mut packet = vec![0; length.into()];
        reader.read_exact(&mut packet).await?;
        tx.send(packet).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
    }
}

async fn write_packets(mut writer: impl AsyncWrite + Unpin, mut rx: mpsc::Receiver<Vec<u8>>) -> io::Result<Infallible> {
    let mut frames = Vec::new();
    while rx.recv_many(&mut frames, PACKET_QUEUE_CAPACITY).await > 0 {
        let record = std::mem::take(&mut frames).concat();
        writer.write_all(&record).await?;
        writer.flush().await?;
    }
    Err(io::ErrorKind::BrokenPipe.into())
}

/// An adapter that presents a tunnel to quinn as a UDP socket. When the tunnel fails, the socket returns no error:
/// [`supervise_tunnel`] reports the failure.
#[derive(Debug)]
struct Socket {
    remote: SocketAddr,
    /// Received packets.
    rx: Mutex<mpsc::Receiver<Vec<u8>>>,
    /// Packets to send, with their length prefix.
    tx: mpsc::Sender<Vec<u8>>,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(SendQueuePoller { tx: self.tx.clone(), waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let length = u16::try_from(transmit.contents.len()).map_err(io::Error::other)?;
        match self.tx.try_send([&length.to_be_bytes(), transmit.contents].concat()) {
            Err(TrySendError::Full(_)) => Err(io::ErrorKind::WouldBlock.into()),
            Ok(()) | Err(TrySendError::Closed(_)) => Ok(()),
        }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = ready!(self.rx.lock().poll_recv(context));
        let Some(packet) = received else { return Poll::Pending };
        let len = packet.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&packet[..len]);
        meta[0] = RecvMeta { addr: self.remote, len, stride: len, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    /// Returns the remote address as a placeholder, because quinn uses only the address family.
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.remote)
    }
}

/// Lets quinn wait until the tunnel's outbound packet queue has capacity.
struct SendQueuePoller {
    tx: mpsc::Sender<Vec<u8>>,
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl UdpPoller for SendQueuePoller {
    fn poll_writable(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let SendQueuePoller { tx, waiting } = self.get_mut();
        if tx.capacity() == 0 {
            let tx = tx.clone();
            let capacity = waiting.get_or_insert_with(|| Box::pin(async move { drop(tx.reserve().await) }));
            ready!(capacity.as_mut().poll(context));
        }
        *waiting = None;
        Poll::Ready(Ok(()))
    }
}

impl std::fmt::Debug for SendQueuePoller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("QueuePoller")
    }
}
