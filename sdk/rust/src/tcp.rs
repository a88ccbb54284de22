//! TCP connections with a connect timeout and a read limit.

use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::{Context, Result, anyhow};

/// The maximum number of addresses to try per host name.
const ADDRESSES_MAX: usize = 8;

/// Connects to `host:port`, trying up to 8 of the host's addresses, each for at most `timeout`. Reads and writes on the
/// stream are bounded by the agent's wall time limit.
///
/// # Errors
/// The name does not resolve, or no address is both granted and reachable. The error message states the cause.
pub fn connect(address: &str, timeout: Duration) -> Result<TcpStream> {
    let addresses: Vec<SocketAddr> = address
        .to_socket_addrs()
        .with_context(|| format!("could not resolve {address}"))?
        .take(ADDRESSES_MAX)
        .collect();
    let mut last = anyhow!("could not resolve {address}: no addresses");
    for candidate in addresses {
        match connect_to(candidate, timeout) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = anyhow!(error).context(format!("could not connect to {candidate}")),
        }
    }
    Err(last)
}

/// Connects to one address. Under WASI, `connect_timeout` succeeds even if the connection is refused, so the socket's
/// error must be checked.
fn connect_to(address: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    match stream.take_error()? {
        Some(error) => Err(error),
        None => stream.peer_addr().map(|_| stream),
    }
}

/// A stream with a limit on the total bytes read, so that a peer cannot keep a check reading forever.
pub struct Bounded<S> {
    stream: BufReader<S>,
    left: usize,
}

impl<S: Read + Write> Bounded<S> {
    /// Wraps `stream`, allowing at most `most` bytes to be read.
    pub fn new(stream: S, most: usize) -> Bounded<S> {
        Bounded { stream: BufReader::new(stream), left: most }
    }

    /// Reads exactly `length` bytes.
    ///
    /// # Errors
    /// The peer closes the connection before sending `length` bytes, or the read would exceed the limit.
    pub fn exactly(&mut self, length: usize) -> io::Result<Vec<u8>> {
        if length > self.left {
            return Err(read_limit_error());
        }
        let mut bytes = vec![0; length];
        self.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// Reads a line and strips the line ending.
    ///
    /// # Errors
    /// The peer closes the connection before the line ends, or the line exceeds the limit or is not valid UTF-8.
    pub fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        let mut byte = [0];
        while byte[0] != b'\n' {
            self.read_exact(&mut byte)?;
            line.push(byte[0]);
        }
        line.pop();
        if line.last() == Some(&b'\r') {
            line.pop();
        }
        String::from_utf8(line)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "the server sent a line that is not valid UTF-8"))
    }
}

impl<S: Read> Read for Bounded<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == 0 && !buffer.is_empty() {
            return Err(read_limit_error());
        }
        let length = buffer.len().min(self.left);
        let read = self.stream.read(&mut buffer[..length])?;
        self.left -= read;
        Ok(read)
    }
}

impl<S: Read + Write> Write for Bounded<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.get_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.get_mut().flush()
    }
}

/// A fake server for plugin tests. It replays fixed bytes and discards writes.
pub struct Script(io::Cursor<Vec<u8>>);

impl Script {
    /// Creates a fake server that replays the bytes in `said`.
    pub fn new(said: impl Into<Vec<u8>>) -> Script {
        Script(io::Cursor::new(said.into()))
    }
}

impl Read for Script {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Script {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn read_limit_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the server's response exceeds this check's size limit")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_stream_cannot_be_read_past_its_size_limit() {
        let mut stream = Bounded::new(Script::new("ab\r\ncdefgh"), 6);
        assert_eq!(stream.line().expect("a line"), "ab");
        assert_eq!(stream.exactly(2).expect("two bytes"), b"cd");
        assert!(stream.exactly(1).is_err());
    }
}
