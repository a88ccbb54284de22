//! TLS over TCP. Requires `allow.network`.
//!
//! The agent performs the handshake with the `tls_*` settings of the check, notifier or discoverer. Those settings
//! decide which servers are trusted, and which client certificate is presented.

use std::io::{Read, Write};
use std::time::Duration;

use crate::bindings::capabilities::lictor::plugin::tls;
use crate::device::{Channel, milliseconds, unless_timed_out};
use crate::{Context, Result, tcp};

/// Connects to `HOST:PORT` and performs the TLS handshake. `timeout` applies to each of the two steps, and is also the
/// channel's initial timeout.
///
/// # Errors
/// The address is not granted or not reachable, or the handshake fails. The error message states the cause.
pub fn connect(address: &str, timeout: Duration) -> Result<Channel> {
    start(connect_plain(address, timeout)?, timeout)
}

/// Connects to `HOST:PORT` without encryption, for a protocol that negotiates TLS, as with STARTTLS. Pass the channel
/// to [`start`] when the server has agreed.
///
/// # Errors
/// The address is not granted or not reachable.
pub fn connect_plain(address: &str, timeout: Duration) -> Result<Channel> {
    let connected = unless_timed_out(tls::connect_plain(address, milliseconds(timeout)))?;
    Ok(Channel::new(connected.with_context(|| format!("could not connect to {address}: timed out"))?, timeout))
}

/// Performs the TLS handshake on a channel from [`connect_plain`]. Discard any bytes that you have buffered from the
/// channel, because they were not protected.
///
/// # Errors
/// The handshake fails. The channel is then closed.
pub fn start(plain: Channel, timeout: Duration) -> Result<Channel> {
    let started = unless_timed_out(tls::start(plain.into_resource(), milliseconds(timeout)))?;
    Ok(Channel::new(started.context("the TLS handshake timed out: check that the server uses TLS")?, timeout))
}

/// A connection with or without TLS.
pub trait Connection: Read + Write {}

impl<T: Read + Write> Connection for T {}

/// Calls [`connect`] if `use_tls` is set, and [`tcp::connect`] otherwise. In both cases, only the agent's wall time
/// limit bounds reads and writes.
///
/// # Errors
/// Fails in the same cases as `connect` or `tcp::connect`.
pub fn connect_optionally(address: &str, use_tls: bool, timeout: Duration) -> Result<Box<dyn Connection>> {
    if !use_tls {
        return Ok(Box::new(tcp::connect(address, timeout)?));
    }
    let mut channel = connect(address, timeout)?;
    channel.set_timeout(Duration::MAX);
    Ok(Box::new(channel))
}
