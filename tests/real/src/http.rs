//! A minimal HTTP client. It uses one keep-alive connection, and reads and writes the socket without an HTTP library.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use serde_json::Value;

/// One connection to an agent's HTTP API.
pub struct Connection {
    stream: BufReader<TcpStream>,
}

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers, as received.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the value of a header. The name is case-insensitive.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

impl Connection {
    /// Connects to the default HTTP port of `address`.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(address: Ipv4Addr) -> io::Result<Connection> {
        Connection::from_stream(TcpStream::connect((address, 8500))?)
    }

    /// Wraps an open TCP connection.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn from_stream(stream: TcpStream) -> io::Result<Connection> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        Ok(Connection { stream: BufReader::new(stream) })
    }

    /// Sets the read timeout, which defaults to 30 seconds.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn with_read_timeout(self, patience: Duration) -> io::Result<Connection> {
        self.stream.get_ref().set_read_timeout(Some(patience))?;
        Ok(self)
    }

    /// Sends a request and reads the response.
    ///
    /// # Errors
    /// The connection closed, or the response is not HTTP/1.1 with a length or chunked encoding.
    pub fn request(&mut self, method: &str, path: &str, body: &[u8]) -> io::Result<Response> {
        let head = format!("{method} {path} HTTP/1.1\r\nHost: agent\r\nContent-Length: {}\r\n\r\n", body.len());
        let mut message = head.into_bytes();
        message.extend_from_slice(body);
        self.send(&message)?;
        self.read_response()
    }

    /// Sends raw bytes.
    ///
    /// # Errors
    /// The connection closed.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Reads the next response.
    ///
    /// # Errors
    /// The connection closed, or the response is not HTTP/1.1 with a length or chunked encoding.
    pub fn read_response(&mut self) -> io::Result<Response> {
        let head = self.read_response_head()?;
        self.read_body(head)
    }

    /// Reads the body of a response whose head has been read.
    ///
    /// # Errors
    /// The connection closed, or the body is malformed.
    pub fn read_body(&mut self, mut response: Response) -> io::Result<Response> {
        response.body = match response.header("transfer-encoding") {
            Some(_) => self.read_chunked_body()?,
            None => match response.header("content-length").map(str::parse) {
                Some(length) => self.read_bytes(length.map_err(io::Error::other)?)?,
                None if response.header("connection") == Some("close") => self.read_to_eof()?,
                None => Vec::new(),
            },
        };
        Ok(response)
    }

    /// Reads the head of the next response. Use [`Connection::read_chunk`] to read a streaming body.
    ///
    /// # Errors
    /// The connection closed, or the response is not HTTP/1.1.
    pub fn read_response_head(&mut self) -> io::Result<Response> {
        let first = self.read_line()?;
        let status = first.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.ok_or_else(|| io::Error::other(format!("not a status line: {first:?}")))?;
        let mut headers = Vec::new();
        loop {
            let line = self.read_line()?;
            match line.split_once(": ") {
                Some((name, value)) => headers.push((name.to_owned(), value.to_owned())),
                None => break,
            }
        }
        Ok(Response { status, headers, body: Vec::new() })
    }

    fn read_to_eof(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.stream.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn read_chunked_body(&mut self) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            match self.read_chunk()? {
                last if last.is_empty() => return Ok(body),
                chunk => body.extend(chunk),
            }
        }
    }

    /// Reads the next chunk of a body. The last chunk is empty.
    ///
    /// # Errors
    /// The connection closed, or the chunk is malformed.
    pub fn read_chunk(&mut self) -> io::Result<Vec<u8>> {
        let size = self.read_line()?;
        let length = usize::from_str_radix(&size, 16).map_err(io::Error::other)?;
        let chunk = self.read_bytes(length)?;
        self.read_line()?;
        Ok(chunk)
    }

    fn read_bytes(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        match self.stream.read_line(&mut line)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(line.trim_end().to_owned()),
        }
    }
}

/// Sends one request over a new connection.
///
/// # Panics
/// If the agent does not respond.
pub fn request(address: Ipv4Addr, method: &str, path: &str, body: &[u8]) -> Response {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    connection.request(method, path, body).expect("the agent answers")
}

/// Sends a GET request and returns the JSON body.
///
/// # Panics
/// If the response is not JSON with status 200.
pub fn get(address: Ipv4Addr, path: &str) -> Value {
    let answer = request(address, "GET", path, b"");
    assert_eq!(answer.status, 200, "{path}: {}", answer.text());
    serde_json::from_str(&answer.text()).expect("JSON")
}

/// Repeats a blocking query until the response satisfies `is_wanted`.
///
/// # Panics
/// If a query times out without a change.
pub fn get_until(address: Ipv4Addr, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let mut index = "0".to_owned();
    loop {
        let answer = connection.request("GET", &format!("{path}?wait=30s&index={index}"), b"").expect("an answer");
        let found: Value = serde_json::from_str(&answer.text()).expect("JSON");
        if is_wanted(&found) {
            return found;
        }
        let next = answer.header("x-consul-index").expect("a read has an index").to_owned();
        assert_ne!(next, index, "nothing changes any more: {found}");
        index = next;
    }
}
