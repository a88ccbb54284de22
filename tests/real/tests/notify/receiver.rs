//! An HTTP server that records requests, and can drop connections as a broken uplink does.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use real::pool::poll_until;
use real::servers;
use serde_json::Value;

use super::TIMEOUT;

#[derive(Clone, Debug)]
pub struct ReceivedRequest {
    pub path: String,
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl ReceivedRequest {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).expect("the body is JSON")
    }
}

pub struct Receiver {
    pub address: SocketAddr,
    is_offline: Arc<AtomicBool>,
    accepted: Arc<Mutex<Vec<ReceivedRequest>>>,
}

impl Receiver {
    /// Starts the server. For a path that starts with `/missing`, the server sends a 404 response that quotes the path.
    /// It accepts every other path.
    pub fn start() -> Receiver {
        let is_offline = Arc::<AtomicBool>::default();
        let accepted = Arc::<Mutex<Vec<ReceivedRequest>>>::default();
        let shared = (Arc::clone(&is_offline), Arc::clone(&accepted));
        let address = servers::start_mock_server(move |mut stream| {
            let Some(posted) = read(&stream).filter(|_| !shared.0.load(Ordering::SeqCst)) else { return };
            let status = if posted.path.starts_with("/missing") { "404 Not Found" } else { "200 OK" };
            let path = posted.path.clone();
            let length = posted.path.len();
            shared.1.lock().expect("no thread has panicked").push(posted);
            // Ignore a write error, because the agent may have been killed.
            let _ = write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{path}");
        });
        Receiver { address, is_offline, accepted }
    }

    pub fn set_offline(&self, is_offline: bool) {
        self.is_offline.store(is_offline, Ordering::SeqCst);
    }

    pub fn all_requests(&self) -> Vec<ReceivedRequest> {
        self.accepted.lock().expect("no thread has panicked").clone()
    }

    /// Returns the requests for `path`, with consecutive duplicates removed.
    pub fn requests(&self, path: &str) -> Vec<ReceivedRequest> {
        let mut found = self.all_requests();
        found.retain(|one| one.path == path);
        found.dedup_by_key(|posted| posted.headers["idempotency-key"].clone());
        found
    }

    pub fn wait_for(&self, path: &str, count: usize) -> Vec<ReceivedRequest> {
        poll_until(TIMEOUT, &format!("{count} requests for {path}"), || {
            Some(self.requests(path)).filter(|all| all.len() >= count)
        })
    }
}

pub fn read(stream: &TcpStream) -> Option<ReceivedRequest> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let fields = head.iter().skip(1).filter_map(|line| line.split_once(": "));
    let headers: BTreeMap<_, _> = fields.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())).collect();
    let mut body = vec![0; headers.get("content-length")?.parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    Some(ReceivedRequest {
        path: head.first()?.split(' ').nth(1)?.to_owned(),
        headers,
        body: String::from_utf8(body).ok()?,
    })
}
