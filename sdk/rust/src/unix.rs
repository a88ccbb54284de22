//! Unix stream sockets. Requires `allow.unix`.

use std::io;
use std::time::Duration;

use crate::bindings::capabilities::lictor::plugin::unix;
use crate::device::{Channel, io_error, milliseconds};

/// Connects to the socket at an absolute path. `timeout` limits the time to connect, and is also the channel's initial
/// timeout.
///
/// # Errors
/// The socket is not granted, or the connection fails.
pub fn connect(path: &str, timeout: Duration) -> io::Result<Channel> {
    let channel = unix::connect(path, milliseconds(timeout)).map_err(io_error)?;
    Ok(Channel::new(channel, timeout))
}
