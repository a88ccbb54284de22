//! A minimal HTTP/1.1 client that is just sufficient for the agents' responses.
//!
//! It sends one caller-encoded request at a time on a keep-alive connection, and reads responses with a content length
//! or chunked encoding. It parses three headers and does not interpret the body. A request costs one write and usually
//! one read, so that the load generator uses little of the machine that it shares with the agent.

use std::fmt::Arguments;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// The maximum size of a response head.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// A keep-alive connection.
pub struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
    /// The body of the last response, without its framing.
    pub body: Vec<u8>,
}

/// A parsed response head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The status code.
    pub status: u16,
    /// `X-Consul-Index`.
    pub index: Option<u64>,
    framing: Framing,
    length: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    Length(usize),
    Chunked,
}

/// Encodes a GET request.
pub fn encode_get(buffer: &mut Vec<u8>, path: Arguments<'_>) {
    write!(buffer, "GET {path} HTTP/1.1\r\nHost: agent\r\n\r\n").expect("a vector takes all that is written");
}

/// Encodes a DELETE request.
pub fn encode_delete(buffer: &mut Vec<u8>, path: Arguments<'_>) {
    write!(buffer, "DELETE {path} HTTP/1.1\r\nHost: agent\r\n\r\n").expect("a vector takes all that is written");
}

/// Encodes a PUT request with a body.
pub fn encode_put(buffer: &mut Vec<u8>, path: Arguments<'_>, body: &[u8]) {
    write!(buffer, "PUT {path} HTTP/1.1\r\nHost: agent\r\nContent-Length: {}\r\n\r\n", body.len())
        .expect("a vector takes all that is written");
    buffer.extend_from_slice(body);
}

impl Connection {
    /// Opens a TCP connection.
    ///
    /// # Errors
    /// The connection failed.
    pub async fn open(address: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Connection { stream, received: Vec::new(), body: Vec::new() })
    }

    /// Sends an encoded request and reads the response. The response body is stored in `body`.
    ///
    /// # Errors
    /// The connection closed, or the response is not valid HTTP/1.1 or is too large.
    pub async fn exchange(&mut self, request: &[u8]) -> io::Result<Head> {
        self.send(request).await?;
        self.read_response().await
    }

    /// Sends an encoded request.
    ///
    /// # Errors
    /// The connection closed.
    pub async fn send(&mut self, request: &[u8]) -> io::Result<()> {
        self.stream.write_all(request).await
    }

    /// Reads the response to the previous request.
    ///
    /// # Errors
    /// The connection closed, or the response is not valid HTTP/1.1 or is too large.
    pub async fn read_response(&mut self) -> io::Result<Head> {
        self.received.clear();
        let mut head = None;
        loop {
            self.receive().await?;
            if head.is_none() {
                head = parse_head(&self.received)?;
            }
            if let Some(head) = head
                && take_body(&head, &self.received, &mut self.body)?
            {
                return Ok(head);
            }
        }
    }

    /// Sends an encoded request for an event stream, and reads the response head.
    ///
    /// # Errors
    /// The connection closed, or the response is not a stream.
    pub async fn open_event_stream(&mut self, request: &[u8]) -> io::Result<()> {
        self.send(request).await?;
        self.received.clear();
        self.body.clear();
        loop {
            self.receive().await?;
            match parse_head(&self.received)? {
                None => {}
                Some(Head { status: 200, framing: Framing::Chunked, length, .. }) => {
                    self.received.drain(..length);
                    return Ok(());
                }
                Some(Head { status, .. }) => {
                    return Err(invalid_response_error(&format!("status {status} and no stream")));
                }
            }
        }
    }

    /// Reads the next change event, skipping keep-alives.
    ///
    /// # Errors
    /// The connection closed, or an unexpected event arrived.
    pub async fn read_change_event(&mut self) -> io::Result<()> {
        while !take_change_event(&mut self.received, &mut self.body)? {
            self.receive().await?;
        }
        Ok(())
    }

    async fn receive(&mut self) -> io::Result<()> {
        if self.received.len() > RESPONSE_BYTES_MAX {
            return Err(invalid_response_error("the answer is too long"));
        }
        let room = self.received.capacity() - self.received.len();
        if room < 1024 {
            self.received.reserve(self.received.len().max(2048));
        }
        match self.stream.read_buf(&mut self.received).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

fn invalid_response_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Parses a response head. Returns `None` if more bytes are needed.
fn parse_head(received: &[u8]) -> io::Result<Option<Head>> {
    let status = received.get(9..12).and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
    let Some(first_end) = find_byte_pair(received, b"\r\n") else { return Ok(None) };
    let status = status.filter(|_| received.starts_with(b"HTTP/1.1 "));
    let status = status.ok_or_else(|| invalid_response_error("not an HTTP/1.1 status line"))?;
    let mut head = Head { status, index: None, framing: Framing::Length(0), length: 0 };
    let mut at = first_end + 2;
    loop {
        let Some(end) = find_byte_pair(&received[at..], b"\r\n") else {
            return if at > HEAD_BYTES_MAX { Err(invalid_response_error("the head is too long")) } else { Ok(None) };
        };
        let line = &received[at..at + end];
        at += end + 2;
        if line.is_empty() {
            head.length = at;
            return Ok(Some(head));
        }
        parse_header_line(&mut head, line)?;
    }
}

fn parse_header_line(head: &mut Head, line: &[u8]) -> io::Result<()> {
    let number = |value: &[u8]| {
        let text = std::str::from_utf8(value).map_err(|_| invalid_response_error("a header is not text"))?;
        text.trim().parse::<u64>().map_err(|_| invalid_response_error("a header is not a number"))
    };
    if let Some(value) = header_value(line, b"content-length:") {
        head.framing = Framing::Length(number(value)? as usize);
    } else if let Some(value) = header_value(line, b"x-consul-index:") {
        head.index = Some(number(value)?);
    } else if header_value(line, b"transfer-encoding:").is_some() {
        head.framing = Framing::Chunked;
    }
    Ok(())
}

fn header_value<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = line.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then_some(value)
}

fn find_byte_pair(bytes: &[u8], wanted: &[u8; 2]) -> Option<usize> {
    bytes.windows(2).position(|pair| pair == wanted)
}

/// Copies the body into `body`. Returns whether it is complete.
fn take_body(head: &Head, received: &[u8], body: &mut Vec<u8>) -> io::Result<bool> {
    body.clear();
    let framed = &received[head.length..];
    match head.framing {
        Framing::Length(length) if framed.len() < length => Ok(false),
        Framing::Length(length) => {
            body.extend_from_slice(&framed[..length]);
            Ok(true)
        }
        Framing::Chunked => unchunk(framed, body),
    }
}

fn unchunk(mut framed: &[u8], body: &mut Vec<u8>) -> io::Result<bool> {
    while let Some((chunk, rest)) = first_chunk(framed)? {
        if chunk.is_empty() {
            return Ok(true);
        }
        body.extend_from_slice(chunk);
        framed = rest;
    }
    Ok(false)
}

/// Returns the first chunk and the remaining bytes, or `None` if the chunk is incomplete.
fn first_chunk(framed: &[u8]) -> io::Result<Option<(&[u8], &[u8])>> {
    let Some(end) = find_byte_pair(framed, b"\r\n") else { return Ok(None) };
    let size = std::str::from_utf8(&framed[..end]).ok().and_then(|digits| usize::from_str_radix(digits, 16).ok());
    let size = size
        .filter(|size| *size <= RESPONSE_BYTES_MAX)
        .ok_or_else(|| invalid_response_error("not the size of a chunk"))?;
    let after = &framed[end + 2..];
    Ok(after.get(size + 2..).map(|rest| (&after[..size], rest)))
}

/// Moves complete HTTP chunks from `received` to `text`, then removes events from `text` until it finds a change event.
/// Returns whether it found one.
fn take_change_event(received: &mut Vec<u8>, text: &mut Vec<u8>) -> io::Result<bool> {
    while let Some((chunk, rest)) = first_chunk(received)? {
        text.extend_from_slice(chunk);
        let taken = received.len() - rest.len();
        received.drain(..taken);
    }
    while let Some(end) = find_byte_pair(text, b"\n\n") {
        let first = text.drain(..end + 2).next();
        match first {
            Some(b'i') => return Ok(true),
            // A keep-alive comment.
            Some(b':') => {}
            _ => return Err(invalid_response_error("not an event with news")),
        }
    }
    Ok(false)
}

/// Returns the HTTP API address of the agent at this IP address.
pub fn api_address(address: Ipv4Addr) -> SocketAddr {
    (address, 8500).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the head and body of `text`. Returns `None` if it is incomplete.
    fn parse_whole_response(text: &str) -> Option<(Head, String)> {
        let head = parse_head(text.as_bytes()).unwrap()?;
        let mut body = Vec::new();
        let whole = take_body(&head, text.as_bytes(), &mut body).unwrap();
        whole.then(|| (head, String::from_utf8(body).unwrap()))
    }

    #[test]
    fn a_response_is_complete_only_after_its_last_byte() {
        let cases = [
            ("HTTP/1.1 200 OK\r\nX-Consul-Index: 7\r\nContent-Length: 4\r\n\r\ntrue", 200, Some(7), "true"),
            ("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n", 404, None, ""),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\nA\r\n0123456789\r\n0\r\n\r\n",
                200,
                None,
                "abc0123456789",
            ),
        ];
        for (text, status, index, expected) in cases {
            let (head, body) = parse_whole_response(text).unwrap();
            assert_eq!((head.status, head.index, body.as_str()), (status, index, expected));
            for end in 0..text.len() {
                assert_eq!(parse_whole_response(&text[..end]), None, "{:?} is not whole", &text[..end]);
            }
        }
    }

    #[test]
    fn a_stream_event_is_recognized_only_once_its_last_byte_has_arrived() {
        let stream = "7\r\nid: 1\nd\r\nA\r\nata: []\n\n:\r\n11\r\n\n\nid: 2\ndata: 1\n\n\r\n";
        let mut received = Vec::new();
        let mut text = Vec::new();
        let mut seen = Vec::new();
        for (place, byte) in stream.bytes().enumerate() {
            received.push(byte);
            if take_change_event(&mut received, &mut text).unwrap() {
                seen.push(place + 1);
            }
        }
        assert_eq!(seen, [27, stream.len()]);
        assert!(take_change_event(&mut b"E\r\nevent: error\n\n\r\n".to_vec(), &mut text).is_err());
    }

    #[test]
    fn non_http_responses_are_rejected() {
        assert!(parse_head(b"SSH-2.0-OpenSSH_9.2\r\n").is_err());
    }
}
