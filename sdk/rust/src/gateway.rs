//! TCP connections to devices that serve one connection at a time, such as Modbus gateways. Requires `allow.network`.

use std::io;
use std::time::Duration;

use crate::bindings::capabilities::lictor::plugin::gateway;
use crate::device::{Channel, io_error, milliseconds};

/// Opens an exclusive connection to `HOST:PORT`. If another plugin run on this agent already has an exclusive
/// connection to that address, this function first waits for that connection to close, for at most the duration `wait`.
/// Other runs then wait until the returned channel is dropped. `timeout` limits the time to connect, and is also the
/// channel's initial timeout.
///
/// # Errors
/// The address is not granted, stays in use or is not reachable.
pub fn connect(address: &str, wait: Duration, timeout: Duration) -> io::Result<Channel> {
    let channel = gateway::connect(address, milliseconds(wait), milliseconds(timeout)).map_err(io_error)?;
    Ok(Channel::new(channel, timeout))
}
