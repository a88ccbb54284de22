//! ICMP echo (ping). Requires `allow.icmp`.

use std::io;
use std::time::Duration;

use crate::bindings::capabilities::lictor::plugin::{bound_icmp, icmp};
use crate::device::{io_error, milliseconds, unless_timed_out};

/// A host to send echo requests to.
#[derive(Debug)]
pub struct Target(icmp::Target);

impl Target {
    /// Resolves a host name or IP address, and opens a socket for it.
    ///
    /// # Errors
    /// The host is not granted or does not resolve, or the agent is not permitted to open ICMP sockets.
    pub fn open(host: &str) -> io::Result<Target> {
        icmp::open(host).map(Target).map_err(io_error)
    }

    /// Like [`Target::open`], but uses only a network interface such as `wwan0`.
    ///
    /// # Errors
    /// As for [`Target::open`], or the interface does not exist.
    pub fn open_on_interface(host: &str, interface: &str) -> io::Result<Target> {
        bound_icmp::open(host, interface).map(Target).map_err(io_error)
    }

    /// The IP address that the host resolved to.
    pub fn address(&self) -> String {
        self.0.address()
    }

    /// Sends one request with 8 to 9,000 bytes of payload. Returns the round-trip time, or `None` after `timeout`.
    ///
    /// # Errors
    /// The host is unreachable, or the run has already sent 100 requests.
    pub fn echo(&self, payload_bytes: u16, timeout: Duration) -> io::Result<Option<Duration>> {
        unless_timed_out(self.0.echo(payload_bytes, milliseconds(timeout)).map(Duration::from_nanos))
    }
}
