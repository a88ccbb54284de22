//! The functions of an open TCP connection, Unix socket or serial port.

use std::cell::RefCell;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::rc::Rc;
use std::time::Duration;

use lictor_plugin::text::{self, Charset};
use lictor_plugin::{Channel, Context, Result, ensure, tls};
use rquickjs::Object;

use crate::call::{Argument, Call, DEFAULT_TIMEOUT, READ_BYTES_MAX, define_function};
use crate::legibility;

/// The silence that ends a response without a terminator. It equals three characters at 300 baud.
const DEFAULT_IDLE: Duration = Duration::from_millis(100);

/// An address or path, with the options of its connection.
pub struct Endpoint {
    pub address: String,
    pub timeout: Duration,
    charset: Option<Charset>,
}

impl Endpoint {
    pub fn new(address: String) -> Endpoint {
        Endpoint { address, timeout: DEFAULT_TIMEOUT, charset: None }
    }

    /// Sets an option. `known` lists the caller's options for the error message.
    pub fn set(&mut self, key: &str, value: &Argument<'_>, known: &str) -> Result<()> {
        match key {
            "timeout_seconds" => self.timeout = value.seconds()?,
            "charset" => self.charset = Some(value.charset()?),
            _ => value.fail_with_unknown_field(known)?,
        }
        Ok(())
    }

    pub fn decode(&self, bytes: &[u8]) -> Result<String> {
        let text = match self.charset {
            Some(charset) => charset.decode(bytes).and_then(legibility::record),
            None => {
                let bytes = skip_telnet_options(bytes);
                legibility::or_replace(text::decode(bytes), bytes)
            }
        };
        text.with_context(|| format!("could not decode the response from {}", self.address))
    }
}

/// Skips the WILL, WONT, DO and DONT commands that precede the prompt of a Telnet server (RFC 854). Common options
/// have low numbers, which distinguishes DONT from text that starts with the byte order mark of UTF-16.
fn skip_telnet_options(mut bytes: &[u8]) -> &[u8] {
    while let [0xff, 0xfb..=0xfe, 0..=39, rest @ ..] = bytes {
        bytes = rest;
    }
    bytes
}

struct Connection {
    endpoint: Endpoint,
    /// `None` once the connection is closed.
    stream: RefCell<Option<BufReader<Channel>>>,
}

impl Connection {
    fn write(&self, bytes: &[u8]) -> Result<()> {
        let mut stream = self.stream.borrow_mut();
        let written = stream.as_mut().context("the connection is closed")?.get_mut().write_all(bytes);
        written.with_context(|| format!("could not write to {}", self.endpoint.address))
    }

    fn read(&self, read: impl FnOnce(&mut BufReader<Channel>) -> Result<Vec<u8>>) -> Result<Vec<u8>> {
        let mut stream = self.stream.borrow_mut();
        read(stream.as_mut().context("the connection is closed")?)
            .with_context(|| format!("could not read from {}", self.endpoint.address))
    }

    /// Waits for data, and reads until the peer pauses or closes the connection.
    fn read_burst(&self, options: &Argument<'_>) -> Result<Vec<u8>> {
        let mut idle = DEFAULT_IDLE;
        for (key, value) in options.fields()? {
            match key.as_str() {
                "idle_seconds" => idle = value.seconds()?,
                _ => value.fail_with_unknown_field("idle_seconds")?,
            }
        }
        self.read(|stream| {
            ensure!(!stream.fill_buf()?.is_empty(), "the server closed the connection");
            let mut bytes = Vec::new();
            stream.get_mut().set_timeout(idle);
            let result = stream.take(READ_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
            stream.get_mut().set_timeout(self.endpoint.timeout);
            ensure!(bytes.len() <= READ_BYTES_MAX, "the response is longer than {READ_BYTES_MAX} bytes");
            match result {
                Err(error) if error.kind() != io::ErrorKind::TimedOut => Err(error.into()),
                _ => Ok(bytes),
            }
        })
    }

    /// Switches the connection to TLS. Discards any buffered input, because an attacker could have inserted it before
    /// the handshake.
    fn start_tls(&self) -> Result<()> {
        let plain = self.stream.take().context("the connection is closed")?.into_inner();
        self.stream.replace(Some(BufReader::new(tls::start(plain, self.endpoint.timeout)?)));
        Ok(())
    }
}

/// Returns the object with which a script uses `channel`.
pub fn connection_object<'js>(call: &Call<'js>, channel: Channel, endpoint: Endpoint) -> Result<Object<'js>> {
    let shared = Rc::new(Connection { endpoint, stream: RefCell::new(Some(BufReader::new(channel))) });
    let object = Object::new(call.js.clone())?;

    let connection = shared.clone();
    define_function(&object, "write", move |call| connection.write(&call.argument(0, "the data").bytes()?))?;
    let connection = shared.clone();
    define_function(&object, "readLine", move |_| connection.endpoint.decode(&connection.read(read_line)?))?;
    let connection = shared.clone();
    define_function(&object, "readUntil", move |call| {
        let end = call.argument(0, "the end").bytes()?;
        connection.endpoint.decode(&connection.read(|stream| read_until(stream, &end))?)
    })?;
    let connection = shared.clone();
    define_function(&object, "readAll", move |_| connection.endpoint.decode(&connection.read(read_all)?))?;
    let connection = shared.clone();
    define_function(&object, "read", move |call| {
        connection.endpoint.decode(&connection.read_burst(&call.argument(0, "options"))?)
    })?;
    let connection = shared.clone();
    define_function(&object, "readBytes", move |call| {
        let options = call.argument(0, "options");
        if call.arguments.is_empty() || options.is_object_or_array() {
            return call.create_byte_array(&connection.read_burst(&options)?);
        }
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
    let mut stream = stream.take(READ_BYTES_MAX as u64);
    let mut bytes = Vec::new();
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
