//! The byte stream and the error conversion that the capability modules share.

use std::io::{self, Read, Write};
use std::time::Duration;

use crate::bindings::capabilities::lictor::plugin::device::{self, Failure};

/// An open serial port, Unix socket or [TLS connection](crate::tls). A read or write that exceeds the timeout fails
/// with `ErrorKind::TimedOut`.
#[derive(Debug)]
pub struct Channel {
    channel: device::Channel,
    timeout: Duration,
}

impl Channel {
    pub(crate) fn new(channel: device::Channel, timeout: Duration) -> Channel {
        Channel { channel, timeout }
    }

    pub(crate) fn into_resource(self) -> device::Channel {
        self.channel
    }

    /// Sets the timeout that applies to each subsequent read and write.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }
}

impl Read for Channel {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max_bytes = u32::try_from(buffer.len()).unwrap_or(u32::MAX);
        let bytes = self.channel.read(max_bytes, milliseconds(self.timeout)).map_err(io_error)?;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        Ok(bytes.len())
    }
}

impl Write for Channel {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.channel.write(bytes, milliseconds(self.timeout)).map_err(io_error)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Converts a duration to milliseconds, rounding up so that a short timeout does not become zero.
pub(crate) fn milliseconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)
}

pub(crate) fn io_error(failure: Failure) -> io::Error {
    match failure {
        Failure::Denied(message) => io::Error::new(io::ErrorKind::PermissionDenied, message),
        Failure::TimedOut => io::ErrorKind::TimedOut.into(),
        Failure::Failed(message) => io::Error::other(message),
    }
}

/// Converts a timeout error into `Ok(None)`.
pub(crate) fn unless_timed_out<T>(result: Result<T, Failure>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(Failure::TimedOut) => Ok(None),
        Err(failure) => Err(io_error(failure)),
    }
}
