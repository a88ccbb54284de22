//! One host's view of the network: listening, connecting and name resolution.
//!
//! A host's address may change while its processes run. Wildcard listeners move to the new address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};

use agent_runtime::env::{
    AcceptedStream, BoxFuture, DatagramSocket, ListenAddress, Listener, Network, QuicSocket, Stream,
};
use tokio::sync::{Mutex, mpsc};

use super::net::{Datagram, IncomingConnection, Net};

/// The length of a listener's accept queue.
const BACKLOG: usize = 64;

/// The length of a socket's receive queue, in datagrams.
const SOCKET_QUEUE_LEN: usize = 1024;

/// A host's current address. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HostAddress(Arc<RwLock<IpAddr>>);

impl HostAddress {
    /// Returns the host's current IP address.
    pub fn ip(&self) -> IpAddr {
        *self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, ip: IpAddr) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = ip;
    }

    /// Returns the address at which peers reach a socket bound to `address`. Fails if `address` is not local.
    fn reachable_address(&self, address: SocketAddr) -> io::Result<SocketAddr> {
        let ip = self.ip();
        match address.ip().is_unspecified() || address.ip() == ip {
            true => Ok(SocketAddr::new(ip, address.port())),
            false => Err(io::ErrorKind::AddrNotAvailable.into()),
        }
    }
}

impl From<IpAddr> for HostAddress {
    fn from(ip: IpAddr) -> Self {
        HostAddress(Arc::new(RwLock::new(ip)))
    }
}

/// One host's view of the network.
pub struct HostNetwork {
    /// The network.
    pub net: Net,
    /// The host's address.
    pub host: HostAddress,
}

impl HostNetwork {
    /// Depends on the time, so that a late datagram for an earlier socket finds no new one.
    fn free_udp_port(&self) -> u16 {
        let inner = self.net.inner();
        let first = 50_000 + (self.net.clock.elapsed_us() / 1_000 % 10_007) as u16;
        let is_free =
            |port: &u16| inner.sockets.get(&(self.host.ip(), *port).into()).is_none_or(mpsc::Sender::is_closed);
        (first..=u16::MAX).find(is_free).expect("a host has few sockets")
    }

    fn bind_udp(&self, address: SocketAddr) -> io::Result<mpsc::Receiver<Datagram>> {
        let reached_at = self.host.reachable_address(address)?;
        let mut inner = self.net.inner();
        if inner.sockets.get(&reached_at).is_some_and(|socket| !socket.is_closed()) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let (sender, letters) = mpsc::channel(SOCKET_QUEUE_LEN);
        inner.sockets.insert(reached_at, sender);
        Ok(letters)
    }
}

impl Network for HostNetwork {
    fn listen<'a>(&'a self, address: &'a ListenAddress) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let ListenAddress::Tcp(address) = *address else { return Err(io::ErrorKind::Unsupported.into()) };
            let reached_at = self.host.reachable_address(address)?;
            let mut inner = self.net.inner();
            if inner.listeners.get(&reached_at).is_some_and(|listener| !listener.is_closed()) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            let (sender, streams) = mpsc::channel(BACKLOG);
            inner.listeners.insert(reached_at, sender);
            Ok(Box::new(SimListener { address, streams: Mutex::new(streams) }) as Box<dyn Listener>)
        })
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        let answered = self.net.dial(self.host.ip(), to);
        Box::pin(async move {
            let stream = answered.await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn datagrams(&self, mut address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async move {
            if address.port() == 0 {
                address.set_port(self.free_udp_port());
            }
            let letters = self.bind_udp(address)?;
            let net = self.net.clone();
            let host = self.host.clone();
            Ok(Box::new(SimSocket { net, host, address, letters: Mutex::new(letters) }) as Box<dyn DatagramSocket>)
        })
    }

    fn quic_socket(&self, address: SocketAddr) -> io::Result<QuicSocket> {
        Ok(super::quic::new_quic_socket(
            self.net.clone(),
            self.host.reachable_address(address)?,
            self.bind_udp(address)?,
        ))
    }

    fn look_up<'a>(&'a self, name: &'a str, port: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        let found: Option<Vec<SocketAddr>> =
            self.net.inner().names.get(name).map(|ips| ips.iter().map(|ip| SocketAddr::new(*ip, port)).collect());
        Box::pin(async move { found.ok_or_else(|| io::ErrorKind::NotFound.into()) })
    }
}

struct SimListener {
    address: SocketAddr,
    streams: Mutex<mpsc::Receiver<IncomingConnection>>,
}

impl Listener for SimListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<AcceptedStream>> {
        Box::pin(async move {
            let (stream, peer) = self.streams.lock().await.recv().await.ok_or(io::ErrorKind::BrokenPipe)?;
            Ok((Box::new(stream) as Box<dyn Stream>, Some(peer)))
        })
    }

    fn local_address(&self) -> ListenAddress {
        ListenAddress::Tcp(self.address)
    }
}

struct SimSocket {
    net: Net,
    host: HostAddress,
    address: SocketAddr,
    letters: Mutex<mpsc::Receiver<Datagram>>,
}

impl DatagramSocket for SimSocket {
    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(async move {
            let (bytes, from) = self.letters.lock().await.recv().await.ok_or(io::ErrorKind::BrokenPipe)?;
            let size = bytes.len().min(buffer.len());
            buffer[..size].copy_from_slice(&bytes[..size]);
            Ok((size, from))
        })
    }

    fn send<'a>(&'a self, bytes: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<()>> {
        // Sending fails if the socket is bound to an address that the host no longer has.
        let from = self.host.reachable_address(self.address);
        Box::pin(async move {
            self.net.send_datagram(from?, to, bytes);
            Ok(())
        })
    }

    fn local_address(&self) -> SocketAddr {
        self.address
    }
}

/// The wildcard address.
pub const WILDCARD_IP: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
