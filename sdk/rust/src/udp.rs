//! UDP with timeouts and multicast.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crate::bindings::capabilities::lictor::plugin::udp;
use crate::device::{io_error, milliseconds, unless_timed_out};

/// A socket with one destination.
#[derive(Debug)]
pub struct Socket(udp::Socket);

impl Socket {
    /// Opens a socket that exchanges datagrams with `HOST:PORT` only. For port 161 (SNMP), it receives from any
    /// host. Requires `allow.network`.
    ///
    /// # Errors
    /// The address is not granted or does not resolve.
    pub fn connect(address: &str) -> io::Result<Socket> {
        udp::connect(address).map(Socket).map_err(io_error)
    }

    /// Opens a socket that sends to a multicast group from a random port, and receives unicast replies from any host.
    /// `interface` names a network interface such as `eth0`. If it is `None`, the routing table selects the interface.
    /// Requires `allow.multicast`.
    ///
    /// # Errors
    /// The group is not granted, or the interface does not exist.
    pub fn multicast(group: SocketAddr, interface: Option<&str>) -> io::Result<Socket> {
        udp::multicast(&group.to_string(), interface.unwrap_or_default(), false).map(Socket).map_err(io_error)
    }

    /// Opens a socket like [`Socket::multicast`], but uses the group's port and receives the datagrams that are sent to
    /// the group.
    ///
    /// # Errors
    /// The group is not granted, the interface does not exist, or another process uses the port exclusively.
    pub fn join(group: SocketAddr, interface: Option<&str>) -> io::Result<Socket> {
        udp::multicast(&group.to_string(), interface.unwrap_or_default(), true).map(Socket).map_err(io_error)
    }

    /// Sends a datagram to the socket's destination.
    ///
    /// # Errors
    /// The destination is unreachable, or the run has already sent 1,024 datagrams.
    pub fn send(&self, payload: &[u8]) -> io::Result<()> {
        self.0.send(payload).map_err(io_error)
    }

    /// Returns the next datagram and its sender, or `None` after `timeout`.
    ///
    /// # Errors
    /// The destination reported that its port is closed.
    pub fn receive(&self, timeout: Duration) -> io::Result<Option<(Vec<u8>, SocketAddr)>> {
        let Some(datagram) = unless_timed_out(self.0.receive(milliseconds(timeout)))? else { return Ok(None) };
        Ok(Some((datagram.payload, datagram.sender.parse().map_err(io::Error::other)?)))
    }
}
