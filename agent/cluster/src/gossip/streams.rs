//! Gossip over TCP: one request frame and one response frame per connection.
//!
//! Limits the number of connections, both in total and per address. Also limits the duration of a connection and the
//! number of concurrent large frames. Buffers grow with the bytes received, not with a frame's announced length.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use agent_compat::go;
use agent_gossip::{FRAME_HEADER_BYTES, RESPONSE_FRAME_BYTES_MAX, frame_length};
use agent_runtime::env::{Env, Listener, Stream};
use agent_runtime::silence::{self, UNTRUSTED_TIME_MAX};
use agent_runtime::task::SpawnBoxed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::consul_peer::{CONSUL_PEER_MESSAGE, starts_consul_response};

/// The reason of a failed exchange whose peer closed the stream without a complete response.
pub(super) const CLOSED_MESSAGE: &str = "EOF";

/// The maximum number of open inbound streams.
const INBOUND_STREAMS_MAX: usize = 64;

/// The maximum number of open inbound streams from one IP address.
const INBOUND_STREAMS_PER_IP_MAX: usize = 16;

/// The timeout of an inbound stream.
const INBOUND_STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that a frame gets in addition for each of its bytes: a sender must keep up 500 bytes per second.
const TIME_PER_BYTE: Duration = Duration::from_millis(2);

/// The size in bytes above which a frame counts against the limit on concurrent large frames.
const LARGE_FRAME_THRESHOLD_BYTES: usize = 64 * 1024;

/// The maximum number of large frames read concurrently.
const CONCURRENT_LARGE_FRAMES_MAX: usize = 4;

/// The backoff after an accept error. Such errors repeat for as long as a system resource is exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The result of reading an inbound stream.
pub(super) enum InboundFrame {
    /// A complete frame.
    Frame {
        /// The peer's address.
        from: SocketAddr,
        /// The body of the frame.
        bytes: Vec<u8>,
        /// The channel for the response. Dropping the sender closes the stream.
        answer: oneshot::Sender<Vec<u8>>,
    },
    /// An incomplete or invalid frame.
    Broken {
        /// The peer's address.
        from: SocketAddr,
    },
}

/// The limits and counters that all streams share.
pub(super) struct StreamLimits {
    /// The maximum size of an inbound request frame, in bytes.
    pub request_bytes_max: AtomicUsize,
    /// The number of streams that were rejected because too many were open.
    pub refused: AtomicU64,
    large: Semaphore,
}

impl Default for StreamLimits {
    fn default() -> Self {
        StreamLimits {
            request_bytes_max: AtomicUsize::new(1 << 20),
            refused: AtomicU64::new(0),
            large: Semaphore::new(CONCURRENT_LARGE_FRAMES_MAX),
        }
    }
}

/// Creates the channel for inbound frames. Streams wait when the channel is full.
pub(super) fn inbound_frame_channel() -> (mpsc::Sender<InboundFrame>, mpsc::Receiver<InboundFrame>) {
    mpsc::channel(INBOUND_STREAMS_MAX)
}

/// Accepts streams until the agent stops.
pub(super) async fn accept(
    listener: Box<dyn Listener>,
    arrivals: mpsc::Sender<InboundFrame>,
    limits: Arc<StreamLimits>,
    mut stop: watch::Receiver<bool>,
) {
    enum Event {
        Stop,
        Ended(IpAddr),
        Accepted(io::Result<agent_runtime::env::AcceptedStream>),
    }
    let mut open: BTreeMap<IpAddr, usize> = BTreeMap::new();
    let mut streams: JoinSet<IpAddr> = JoinSet::new();
    loop {
        let event = tokio::select! {
            biased;
            // The `stop` channel returns an error if it is closed, which also means that the agent has stopped.
            _ = stop.wait_for(|stop| *stop) => Event::Stop,
            Some(Ok(address)) = streams.join_next() => Event::Ended(address),
            accepted = listener.accept() => Event::Accepted(accepted),
        };
        match event {
            Event::Stop => return,
            Event::Ended(address) => {
                if let Some(count) = open.get_mut(&address) {
                    *count -= 1;
                }
                open.retain(|_, count| *count > 0);
            }
            Event::Accepted(Ok((stream, Some(from)))) => {
                let address = from.ip();
                let of_one = open.get(&address).copied().unwrap_or(0);
                if streams.len() >= INBOUND_STREAMS_MAX || of_one >= INBOUND_STREAMS_PER_IP_MAX {
                    limits.refused.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                *open.entry(address).or_default() += 1;
                let arrivals = arrivals.clone();
                let limits = Arc::clone(&limits);
                streams.spawn_boxed(async move {
                    serve(stream, from, arrivals, &limits).await;
                    address
                });
            }
            // A stream without a peer address cannot be from a gossip member.
            Event::Accepted(Ok((_, None))) => {}
            Event::Accepted(Err(error)) => {
                tracing::debug!(%error, "could not accept a gossip connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

async fn serve(
    mut stream: Box<dyn Stream>,
    from: SocketAddr,
    arrivals: mpsc::Sender<InboundFrame>,
    limits: &StreamLimits,
) {
    let bytes_max = limits.request_bytes_max.load(Ordering::Relaxed);
    match silence::bounded_timeout(INBOUND_STREAM_TIMEOUT, next_frame(&mut stream, bytes_max, &limits.large)).await {
        Ok(Ok(Some(bytes))) => {
            // Ignore errors while responding: if the stream breaks, the peer must reconnect.
            let _ =
                silence::bounded_timeout(INBOUND_STREAM_TIMEOUT, respond_to_frame(stream, from, bytes, arrivals)).await;
        }
        // The peer closed the stream without sending a frame, so it only checked that the port is open.
        Ok(Ok(None)) => {}
        // Ignore the result, because the send fails only if the agent has stopped.
        Ok(Err(_)) | Err(_) => drop(arrivals.send(InboundFrame::Broken { from }).await),
    }
}

async fn respond_to_frame(
    mut stream: Box<dyn Stream>,
    from: SocketAddr,
    bytes: Vec<u8>,
    arrivals: mpsc::Sender<InboundFrame>,
) -> io::Result<()> {
    let (answer, answered) = oneshot::channel();
    if arrivals.send(InboundFrame::Frame { from, bytes, answer }).await.is_err() {
        return Ok(());
    }
    // If there is no response, close the stream.
    let Ok(bytes) = answered.await else { return Ok(()) };
    silence::report(Instant::now() + transfer_time(bytes.len()));
    stream.write_all(&bytes).await?;
    stream.shutdown().await
}

/// Opens a stream, sends a frame and reads the response.
///
/// # Errors
/// The exchange failed. The message matches Go's, as Consul shows it.
pub(super) async fn exchange_frames(
    env: Env,
    to: SocketAddr,
    frame: Vec<u8>,
    timeout: Duration,
    limits: Arc<StreamLimits>,
) -> Result<Vec<u8>, String> {
    let dial_failed = |error: &io::Error| format!("dial tcp {to}: connect: {}", go::format_io_error(error));
    let exchanged = async {
        let mut stream = silence::connect(&*env.network, to).await.map_err(|error| dial_failed(&error))?;
        let answered = async {
            stream.write_all(&frame).await?;
            let header = next_header(&mut stream).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            if starts_consul_response(header[0]) {
                return Ok(Err(CONSUL_PEER_MESSAGE.to_owned()));
            }
            read_body(&mut stream, header, RESPONSE_FRAME_BYTES_MAX, &limits.large).await.map(Ok)
        };
        answered.await.map_err(|error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => CLOSED_MESSAGE.to_owned(),
            _ => go::format_io_error(&error),
        })?
    };
    match silence::bounded_timeout(timeout, exchanged).await {
        Ok(result) => result,
        Err(_) => Err(format!("dial tcp {to}: i/o timeout")),
    }
}

fn transfer_time(bytes: usize) -> Duration {
    u32::try_from(bytes).map_or(UNTRUSTED_TIME_MAX, |bytes| TIME_PER_BYTE * bytes)
}

/// The body of the next frame; `None` when the stream ends without one.
async fn next_frame(stream: &mut Box<dyn Stream>, bytes_max: usize, large: &Semaphore) -> io::Result<Option<Vec<u8>>> {
    let Some(header) = next_header(stream).await? else { return Ok(None) };
    read_body(stream, header, bytes_max, large).await.map(Some)
}

async fn next_header(stream: &mut Box<dyn Stream>) -> io::Result<Option<[u8; FRAME_HEADER_BYTES]>> {
    let mut header = [0; FRAME_HEADER_BYTES];
    let begun = stream.read(&mut header).await?;
    if begun == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut header[begun..]).await?;
    Ok(Some(header))
}

async fn read_body(
    stream: &mut Box<dyn Stream>,
    header: [u8; FRAME_HEADER_BYTES],
    bytes_max: usize,
    large: &Semaphore,
) -> io::Result<Vec<u8>> {
    let length =
        frame_length(header, bytes_max).map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
    let _turn = if length > LARGE_FRAME_THRESHOLD_BYTES { large.acquire().await.ok() } else { None };
    // The buffer grows with the bytes received, not with the announced length.
    let mut body = Vec::with_capacity(length.min(LARGE_FRAME_THRESHOLD_BYTES));
    let mut rest = stream.take(length as u64);
    let started = Instant::now();
    while body.len() < length && rest.read_buf(&mut body).await? > 0 {
        silence::report(started + transfer_time(body.len()));
    }
    if body.len() == length { Ok(body) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}
