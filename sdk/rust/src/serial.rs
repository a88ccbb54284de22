//! Serial ports. Requires `allow.serial`.

use std::io;
use std::time::Duration;

use crate::bindings::capabilities::lictor::plugin::serial;
pub use crate::bindings::capabilities::lictor::plugin::serial::{Parity, Settings};
use crate::device::{Channel, io_error, milliseconds};

/// Opens a port for exclusive use until the channel is dropped. `timeout` limits the wait for the port to become free,
/// and is also the channel's initial timeout.
///
/// # Errors
/// The port is not granted, cannot be opened, or stays in use.
pub fn open(path: &str, settings: Settings, timeout: Duration) -> io::Result<Channel> {
    let channel = serial::open(path, settings, milliseconds(timeout)).map_err(io_error)?;
    Ok(Channel::new(channel, timeout))
}
