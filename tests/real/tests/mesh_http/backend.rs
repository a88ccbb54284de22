//! An HTTP/1.1 service that echoes each request in its response.
//!
//! Some paths behave differently. `/drop` closes the connection, `/hang` never responds, `/bytes/N` sends N bytes, and
//! `/count` responds with the length of the request body. `/events` sends chunks forever, and `/upgrade` switches to
//! echoing raw bytes.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

pub struct Backend {
    pub port: u16,
    pub state: Arc<BackendState>,
}

#[derive(Default)]
pub struct BackendState {
    /// The method and target of each request.
    requests: Mutex<Vec<String>>,
    pub connections: AtomicUsize,
    /// The number of connections that have ended.
    pub closed_connections: AtomicUsize,
    /// Whether every response has status 500.
    pub is_failing: AtomicBool,
    /// Whether `/bytes/N` has had to wait for its reader.
    pub has_stalled: AtomicBool,
    /// Whether the service has started to count the body bytes of a request to `/count`.
    pub is_counting: AtomicBool,
    /// The body of `/keys`.
    pub keys: Mutex<String>,
}

impl Backend {
    pub fn start(address: Ipv4Addr, id: &str) -> Backend {
        let listener = TcpListener::bind((address, 0)).expect("a free port");
        let backend = Backend { port: listener.local_addr().expect("it is bound").port(), state: Arc::default() };
        let state = Arc::clone(&backend.state);
        let id = id.to_owned();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                state.connections.fetch_add(1, Ordering::Relaxed);
                let state = Arc::clone(&state);
                let id = id.clone();
                thread::spawn(move || {
                    let _ = serve(stream, &id, &state);
                    state.closed_connections.fetch_add(1, Ordering::Relaxed);
                });
            }
        });
        backend
    }

    /// The number of requests whose method and target start with `prefix`.
    pub fn request_count(&self, prefix: &str) -> usize {
        self.state.requests.lock().expect("no thread panics").iter().filter(|one| one.starts_with(prefix)).count()
    }
}

fn serve(mut stream: TcpStream, id: &str, state: &BackendState) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let mut echo = read_until_empty_line(&mut reader)?;
        let head = echo.to_ascii_lowercase();
        let line = echo.split(" HTTP/").next().unwrap_or_default().to_owned();
        let path = line.split(' ').nth(1).unwrap_or_default();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
        if path == "/count" {
            state.is_counting.store(true, Ordering::Relaxed);
            echo = io::copy(&mut reader.by_ref().take(length), &mut io::sink())?.to_string();
        } else if head.contains("transfer-encoding: chunked") {
            echo += &read_until_empty_line(&mut reader)?;
        } else {
            reader.by_ref().take(length).read_to_string(&mut echo)?;
        }
        state.requests.lock().expect("no thread panics").push(line.clone());
        match path {
            "/drop" => return Ok(()),
            "/hang" => return reader.read(&mut [0]).map(drop),
            "/events" => return send_events(&mut stream),
            "/upgrade" => {
                stream.write_all(b"HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")?;
                return io::copy(&mut reader, &mut stream).map(drop);
            }
            "/keys" => echo.clone_from(&state.keys.lock().expect("no thread panics")),
            _ => {}
        }
        if let Some(length) = path.strip_prefix("/bytes/").and_then(|length| length.parse().ok()) {
            return send_bytes(&mut stream, length, state);
        }
        let status = if state.is_failing.load(Ordering::Relaxed) { 500 } else { 200 };
        let length = echo.len();
        let head = format!("HTTP/1.1 {status} Done\r\nX-Instance: {id}\r\nContent-Length: {length}\r\n\r\n");
        stream.write_all((head + &echo).as_bytes())?;
    }
}

/// Reads up to and including an empty line. The result is a request head, or a chunked text body with its trailers.
fn read_until_empty_line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut block = String::new();
    while !block.ends_with("\r\n\r\n") {
        if reader.read_line(&mut block)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(block)
}

/// Sends the chunk `tick` ten times a second, until the connection closes.
fn send_events(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")?;
    stream.set_read_timeout(Some(Duration::from_millis(100)))?;
    while stream.read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
        stream.write_all(b"4\r\ntick\r\n")?;
    }
    Ok(())
}

fn send_bytes(stream: &mut TcpStream, mut remaining: usize, state: &BackendState) -> io::Result<()> {
    stream
        .write_all(format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {remaining}\r\n\r\n").as_bytes())?;
    stream.set_write_timeout(Some(Duration::from_millis(500)))?;
    let block = vec![b'x'; 1 << 16];
    while remaining > 0 {
        match stream.write(&block[..remaining.min(block.len())]) {
            Ok(written) => remaining -= written,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => state.has_stalled.store(true, Ordering::Relaxed),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
