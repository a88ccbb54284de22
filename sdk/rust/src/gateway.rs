//! TCP connections to devices that serve one connection at a time, such as Modbus gateways. Requires `allow.network`.

use std::io;
use std::time::Duration;

use crate::bindings::capabilities::lictor::plugin::gateway;
use crate::device::{Channel, io_error, milliseconds};

/// Connects to `HOST:PORT` for exclusive use, and returns the connection as a `Channel`. Other plugin runs on this
/// agent that call this function for the same address wait until the channel is dropped.
///
/// `wait` limits the time spent waiting for other runs. `timeout` limits the time to connect, and is also the channel's
/// initial timeout.
///
/// # Errors
/// The address is not granted, stays in use or is not reachable.
pub fn connect(address: &str, wait: Duration, timeout: Duration) -> io::Result<Channel> {
    let channel = gateway::connect(address, milliseconds(wait), milliseconds(timeout)).map_err(io_error)?;
    Ok(Channel::new(channel, timeout))
}
