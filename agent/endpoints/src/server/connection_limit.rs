//! The limit on connections from one client address. Beyond it, only a few requests for a diagnosis are served.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_runtime::env::Stream;
use hyper::Method;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::linger;
use crate::routes::{RouteKind, route_of};

/// The maximum number of rejected connections that may linger at the same time. A lingering close lets the client read
/// the error.
const LINGERING_CONNECTIONS_MAX: usize = 256;

/// The most connections beyond the limit that are served at the same time.
const DIAGNOSES_MAX: usize = 2;

/// How long a connection beyond the limit may take to show that it asks for a diagnosis.
const REQUEST_LINE_TIMEOUT: Duration = Duration::from_millis(500);

/// The longest time that it is then served.
pub(super) const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(30);

/// Consul's message for a client address with too many connections.
const TOO_MANY_CONNECTIONS_MESSAGE: &str =
    "Your IP is issuing too many concurrent connections, please rate limit your calls\n";

/// The number of open connections from each client address.
#[derive(Clone, Default)]
pub(super) struct ConnectionCounts {
    open: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

/// Counts one open connection against the limit for its client address, until dropped.
pub(super) struct ConnectionSlot {
    peers: ConnectionCounts,
    address: IpAddr,
}

impl ConnectionCounts {
    /// Reserves a slot, or returns `None` if the address already has `max` connections. Unix sockets need no slot.
    #[expect(clippy::option_option, reason = "outer: admitted, inner: counted")]
    pub fn reserve_slot(&self, peer: Option<SocketAddr>, max: usize) -> Option<Option<ConnectionSlot>> {
        let Some(peer) = peer else { return Some(None) };
        let mut open = self.open.lock();
        let count = open.entry(peer.ip()).or_default();
        if *count >= max {
            return None;
        }
        *count += 1;
        Some(Some(ConnectionSlot { peers: self.clone(), address: peer.ip() }))
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut open = self.peers.open.lock();
        if let Some(count) = open.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.address);
            }
        }
    }
}

/// The room for connections beyond the limit.
pub(super) struct Overflow {
    lingering: Arc<Semaphore>,
    diagnoses: Arc<Semaphore>,
}

impl Overflow {
    pub fn new() -> Overflow {
        let [lingering, diagnoses] =
            [LINGERING_CONNECTIONS_MAX, DIAGNOSES_MAX].map(|max| Arc::new(Semaphore::new(max)));
        Overflow { lingering, diagnoses }
    }

    /// Rejects a connection, unless its first request is for a diagnosis and there is room for it.
    pub async fn admit_diagnosis(&self, stream: Box<dyn Stream>) -> Option<(Box<dyn Stream>, OwnedSemaphorePermit)> {
        let room = Arc::clone(&self.lingering).try_acquire_owned().ok();
        let mut stream = BufReader::with_capacity(256, stream);
        if room.is_some()
            && matches!(timeout(REQUEST_LINE_TIMEOUT, stream.fill_buf()).await, Ok(Ok(start)) if is_diagnosis(start))
            && let Ok(permit) = Arc::clone(&self.diagnoses).try_acquire_owned()
        {
            return Some((Box::new(stream), permit));
        }
        reject_connection(stream.into_inner(), room).await;
        None
    }
}

fn is_diagnosis(start: &[u8]) -> bool {
    let path = start.strip_prefix(b"GET ").and_then(|rest| rest.split(|byte| matches!(byte, b' ' | b'?')).next());
    let route = path.and_then(|path| route_of(&Method::GET, std::str::from_utf8(path).ok()?));
    route.is_some_and(|route| route.kind == RouteKind::Diagnosis)
}

/// Rejects a connection with 429. If `room` holds a permit, uses a lingering close so that the client can read the
/// response. Otherwise closes the connection at once.
async fn reject_connection(mut stream: Box<dyn Stream>, room: Option<OwnedSemaphorePermit>) {
    let head = format!(
        "HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        TOO_MANY_CONNECTIONS_MESSAGE.len()
    );
    // Ignore a write error, because the client may have disconnected already.
    let _ =
        timeout(Duration::from_secs(1), stream.write_all(format!("{head}{TOO_MANY_CONNECTIONS_MESSAGE}").as_bytes()))
            .await;
    if room.is_some() {
        linger::close(stream).await;
    }
}
