//! A QUIC socket on the simulated network.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use agent_runtime::env::QuicSocket;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

use super::net::{Datagram, Net};

/// The MTU of the QUIC socket. It is large enough for a whole handshake flight to fit in one datagram.
const MTU: u16 = 9_000;

/// The time allowed for the first QUIC handshake with an address, in microseconds. It counts from the first datagram
/// received from that address.
///
/// The injected bug `Net::forbid_reconnects` uses this time to recognize reconnects. Once it has passed, the socket
/// drops all handshake packets that it would send to that address.
const RECONNECT_GRACE_PERIOD_US: u64 = 10_000_000;

struct Socket {
    net: Net,
    address: SocketAddr,
    rx: Mutex<mpsc::Receiver<Datagram>>,
    /// The time at which each address first sent a datagram.
    first_contact_us: Mutex<BTreeMap<SocketAddr, u64>>,
}

pub(super) fn new_quic_socket(net: Net, address: SocketAddr, rx: mpsc::Receiver<Datagram>) -> QuicSocket {
    let path_mtu = net.inner().has_jumbo_frames.then_some(MTU);
    let socket = Socket { net, address, rx: Mutex::new(rx), first_contact_us: Mutex::default() };
    QuicSocket { socket: Arc::new(socket), path_mtu }
}

impl Net {
    /// Gives new QUIC sockets packets of the usual size. A jumbo frame would occupy a link of 64 kbit/s for a second,
    /// and a transfer would lose far fewer packets.
    pub fn disable_jumbo_frames(&self) {
        self.inner().has_jumbo_frames = false;
    }

    /// Plants a bug: a process never opens a second QUIC connection to the same address, and cannot fall back to TCP.
    pub fn forbid_reconnects(&self) {
        self.inner().forbids_reconnects = true;
    }
}

impl Socket {
    fn is_reconnect(&self, transmit: &Transmit<'_>) -> bool {
        let is_handshake = transmit.contents.first().is_some_and(|flags| flags & 0x80 != 0);
        let contacts = self.first_contact_us.lock().unwrap_or_else(PoisonError::into_inner);
        let is_old = |first_us: &u64| self.net.clock.elapsed_us() > first_us + RECONNECT_GRACE_PERIOD_US;
        is_handshake && contacts.get(&transmit.destination).is_some_and(is_old)
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !(self.net.inner().forbids_reconnects && self.is_reconnect(transmit)) {
            self.net.send_datagram_untraced(self.address, transmit.destination, transmit.contents);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = ready!(self.rx.lock().unwrap_or_else(PoisonError::into_inner).poll_recv(context));
        let (bytes, from) = received.ok_or(io::ErrorKind::BrokenPipe)?;
        self.first_contact_us
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(from)
            .or_insert(self.net.clock.elapsed_us());
        let len = bytes.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&bytes[..len]);
        meta[0] = RecvMeta { addr: from, len, stride: len, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
