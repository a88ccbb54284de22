//! The `tcp` and `udp` objects of scripts.

use std::cell::RefCell;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::rc::Rc;
use std::time::Duration;

use lictor_plugin::{Channel, Context, Result, ensure, tls, udp};
use rquickjs::Object;

use crate::call::{Call, DEFAULT_TIMEOUT, READ_BYTES_MAX, define_function, define_namespace};

/// Defines `tcp.connect` and `udp.connect`.
pub fn define_functions(globals: &Object<'_>) -> Result<()> {
    define_function(&define_namespace(globals, "tcp")?, "connect", connect_tcp)?;
    define_function(&define_namespace(globals, "udp")?, "connect", connect_udp)
}

fn read_address_and_timeout(call: &Call<'_>) -> Result<(String, Duration)> {
    let mut timeout = DEFAULT_TIMEOUT;
    for (key, value) in call.argument(1, "options").fields()? {
        match key.as_str() {
            "timeout_seconds" => timeout = value.seconds()?,
            _ => value.fail_with_unknown_field("timeout_seconds")?,
        }
    }
    Ok((call.argument(0, "the address").text()?, timeout))
}

fn decode(bytes: Vec<u8>) -> String {
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A TCP connection.
struct Connection {
    address: String,
    timeout: Duration,
    /// `None` once the connection is closed.
    stream: RefCell<Option<BufReader<Channel>>>,
}

impl Connection {
    fn write(&self, bytes: &[u8]) -> Result<()> {
        let mut stream = self.stream.borrow_mut();
        let written = stream.as_mut().context("the connection is closed")?.get_mut().write_all(bytes);
        written.with_context(|| format!("could not write to {}", self.address))
    }

    fn read(&self, read: impl FnOnce(&mut BufReader<Channel>) -> Result<Vec<u8>>) -> Result<Vec<u8>> {
        let mut stream = self.stream.borrow_mut();
        read(stream.as_mut().context("the connection is closed")?)
            .with_context(|| format!("could not read from {}", self.address))
    }

    /// Switches the connection to TLS. Discards any buffered input, because an attacker could have inserted it before
    /// the handshake.
    fn start_tls(&self) -> Result<()> {
        let plain = self.stream.take().context("the connection is closed")?.into_inner();
        self.stream.replace(Some(BufReader::new(tls::start(plain, self.timeout)?)));
        Ok(())
    }
}

fn connect_tcp<'js>(call: &Call<'js>) -> Result<Object<'js>> {
    let (address, timeout) = read_address_and_timeout(call)?;
    let stream = RefCell::new(Some(BufReader::new(tls::connect_plain(&address, timeout)?)));
    let shared = Rc::new(Connection { address, timeout, stream });
    let object = Object::new(call.js.clone())?;

    let connection = shared.clone();
    define_function(&object, "write", move |call| connection.write(&call.argument(0, "the data").bytes()?))?;
    let connection = shared.clone();
    define_function(&object, "readLine", move |_| connection.read(read_line).map(decode))?;
    let connection = shared.clone();
    define_function(&object, "readUntil", move |call| {
        let end = call.argument(0, "the end").bytes()?;
        connection.read(|stream| read_until(stream, &end)).map(decode)
    })?;
    let connection = shared.clone();
    define_function(&object, "readAll", move |_| connection.read(read_all).map(decode))?;
    let connection = shared.clone();
    define_function(&object, "readBytes", move |call| {
        let count = call.argument(0, "the count").whole_number(READ_BYTES_MAX)?;
        call.create_byte_array(&connection.read(|stream| read_exactly(stream, count))?)
    })?;
    let connection = shared.clone();
    define_function(&object, "startTls", move |_| connection.start_tls())?;
    define_function(&object, "close", move |_| {
        shared.stream.take();
        Ok(())
    })?;
    Ok(object)
}

fn read_line(stream: &mut impl BufRead) -> Result<Vec<u8>> {
    let mut line = read_until(stream, b"\n")?;
    line.pop_if(|last| *last == b'\r');
    Ok(line)
}

/// Reads up to and including `end`, and returns the bytes before it.
fn read_until(stream: &mut impl BufRead, end: &[u8]) -> Result<Vec<u8>> {
    let last = *end.last().context("the text to wait for is empty")?;
    let (mut stream, mut bytes) = (stream.take(READ_BYTES_MAX as u64), Vec::new());
    while !bytes.ends_with(end) {
        ensure!(stream.limit() > 0, "the response is longer than {READ_BYTES_MAX} bytes");
        ensure!(stream.read_until(last, &mut bytes)? > 0, "the server closed the connection");
    }
    bytes.truncate(bytes.len() - end.len());
    Ok(bytes)
}

fn read_all(stream: &mut impl BufRead) -> Result<Vec<u8>> {
    let bytes = read_at_most(stream, READ_BYTES_MAX + 1)?;
    ensure!(bytes.len() <= READ_BYTES_MAX, "the response is longer than {READ_BYTES_MAX} bytes");
    Ok(bytes)
}

fn read_exactly(stream: &mut impl BufRead, count: usize) -> Result<Vec<u8>> {
    let bytes = read_at_most(stream, count)?;
    ensure!(bytes.len() == count, "the server closed the connection after {} of {count} bytes", bytes.len());
    Ok(bytes)
}

fn read_at_most(stream: &mut impl BufRead, count: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(count as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A UDP socket with one destination.
struct DatagramSocket {
    address: String,
    timeout: Duration,
    socket: udp::Socket,
}

impl DatagramSocket {
    fn send(&self, bytes: &[u8]) -> Result<()> {
        Ok(self.socket.send(bytes)?)
    }

    fn receive(&self) -> Result<Vec<u8>> {
        let received = self.socket.receive(self.timeout)?;
        let (bytes, _) = received.with_context(|| format!("timed out waiting for a response from {}", self.address))?;
        Ok(bytes)
    }
}

fn connect_udp<'js>(call: &Call<'js>) -> Result<Object<'js>> {
    let (address, timeout) = read_address_and_timeout(call)?;
    let socket = udp::Socket::connect(&address)?;
    let shared = Rc::new(DatagramSocket { address, timeout, socket });
    let object = Object::new(call.js.clone())?;

    let socket = shared.clone();
    define_function(&object, "send", move |call| socket.send(&call.argument(0, "the data").bytes()?))?;
    let socket = shared.clone();
    define_function(&object, "receive", move |_| socket.receive().map(decode))?;
    define_function(&object, "receiveBytes", move |call| call.create_byte_array(&shared.receive()?))?;
    Ok(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_read_continues_where_the_previous_one_ended() -> Result<()> {
        let mut stream = &b"a\r\nb>c> 12rest"[..];
        assert_eq!(read_line(&mut stream)?, b"a");
        assert_eq!(read_until(&mut stream, b"> ")?, b"b>c");
        assert_eq!(read_exactly(&mut stream, 2)?, b"12");
        assert_eq!(read_all(&mut stream)?, b"rest");
        Ok(())
    }

    #[test]
    fn a_truncated_response_is_an_error() {
        assert!(read_line(&mut &b"abc"[..]).is_err());
        assert!(read_exactly(&mut &b"abc"[..], 4).is_err());
    }

    #[test]
    fn an_endless_response_is_an_error() {
        let endless = || BufReader::new(io::repeat(b'x'));
        for result in [read_line(&mut endless()), read_all(&mut endless())] {
            assert!(result.is_err_and(|error| error.to_string().contains("longer than")));
        }
    }
}
