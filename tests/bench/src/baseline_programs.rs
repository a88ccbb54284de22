//! Programs that do the minimum possible work, to show how close an agent gets to this machine's limits.
//!
//! The programs are a UDP echo server, a loop of small synced writes, and a plain hyper server. The hyper server
//! returns a body the size of a small KV response, wakes blocked watchers with a broadcast, and syncs concurrent writes
//! together. The servers run as separate processes of this binary, so that their CPU time is measured like an agent's.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::num::NonZero;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::thread;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};

use crate::load::{Client, LoadOutcome, LoadPlan, run};
use crate::process_under_test::{LoadTarget, data_folder};
use crate::wire;

/// A response body with the same length as the JSON response for a key with a 100-byte value.
const RESPONSE_BODY: &[u8] = &[b'h'; 250];

/// Writes to paths with this prefix are synced to disk before the response.
const DURABLE_WRITE_PATH_PREFIX: &str = "/v1/kv/bench/write/";

const RECORD_BYTES: usize = 256;
const LOG_RECORDS: usize = 4096;
const RECORDS_PER_SYNC_MAX: usize = 256;

/// The file for synced writes. It is preallocated, so that a sync flushes only data.
static LOG: LazyLock<io::Result<File>> = LazyLock::new(|| {
    let file = tempfile::tempfile_in(data_folder()?)?;
    for number in 0..LOG_RECORDS + RECORDS_PER_SYNC_MAX {
        file.write_all_at(&[0; RECORD_BYTES], (number * RECORD_BYTES) as u64)?;
    }
    file.sync_all()?;
    Ok(file)
});

/// The queue of writes that are waiting for a sync.
type WriteQueue = mpsc::Sender<oneshot::Sender<()>>;

/// Runs the HTTP and UDP echo servers until the process is killed.
///
/// # Errors
/// The address is in use.
pub fn serve(address: Ipv4Addr) -> io::Result<()> {
    start_udp_echo_threads((address, 8600).into())?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(serve_http(wire::api_address(address), start_fsync_thread()))
}

/// Starts one echo thread per core, all on the same socket.
fn start_udp_echo_threads(address: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind(address)?;
    for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
        let socket = socket.try_clone()?;
        thread::spawn(move || {
            let mut packet = [0; 4096];
            while let Ok((length, from)) = socket.recv_from(&mut packet) {
                // Ignore a send error, because the client may be gone.
                let _ = socket.send_to(&packet[..length], from);
            }
        });
    }
    Ok(())
}

/// Starts the fsync thread, which makes all queued writes durable with a single fsync. After an error, all writes fail.
fn start_fsync_thread() -> WriteQueue {
    let (queue, mut waiting) = mpsc::channel::<oneshot::Sender<()>>(RECORDS_PER_SYNC_MAX);
    thread::spawn(move || {
        let mut batch = Vec::new();
        let mut position = 0;
        while waiting.blocking_recv_many(&mut batch, RECORDS_PER_SYNC_MAX) > 0
            && write_and_sync(position, batch.len()).is_ok()
        {
            position += batch.len();
            // Ignore send errors, because a client may be gone.
            batch.drain(..).for_each(|synced| _ = synced.send(()));
        }
    });
    queue
}

async fn serve_http(address: SocketAddr, writes: WriteQueue) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    let changes = watch::Sender::new(1_u64);
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let changes = changes.clone();
        let writes = writes.clone();
        let service = service_fn(move |request| handle_request(request, changes.clone(), writes.clone()));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// Handles a request. A GET with an `index` parameter blocks until the next PUT. Other requests do not wait for a
/// change.
async fn handle_request(
    request: Request<Incoming>,
    changes: watch::Sender<u64>,
    writes: WriteQueue,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let mut seen = changes.subscribe();
    let mut status = StatusCode::OK;
    let mut body = RESPONSE_BODY;
    if request.method() == Method::PUT {
        changes.send_modify(|index| *index += 1);
        let is_durable = request.uri().path().starts_with(DURABLE_WRITE_PATH_PREFIX);
        // The request body must be drained, but its contents do not matter.
        let _ = request.into_body().collect().await;
        body = b"true";
        let (synced, wait_for_sync) = oneshot::channel();
        if is_durable && (writes.send(synced).await.is_err() || wait_for_sync.await.is_err()) {
            status = StatusCode::INTERNAL_SERVER_ERROR;
        }
    } else if request.uri().query().is_some_and(|query| query.contains("index=")) {
        // This cannot fail, because the sender lives as long as this function runs.
        let _ = seen.changed().await;
    }
    let mut response = Response::new(Full::new(Bytes::from_static(body)));
    *response.status_mut() = status;
    response.headers_mut().insert("x-consul-index", (*seen.borrow()).into());
    Ok(response)
}

fn write_and_sync(position: usize, records: usize) -> io::Result<()> {
    let file = LOG.as_ref().map_err(|error| io::Error::other(format!("could not create the log: {error}")))?;
    file.write_all_at(&vec![b's'; records * RECORD_BYTES], (position % LOG_RECORDS * RECORD_BYTES) as u64)?;
    file.sync_data()
}

/// A load client that measures the disk's speed: each of its "requests" is one small write followed by an fsync.
struct FsyncClient;

impl Client for FsyncClient {
    async fn exchange(&mut self, turn: u64) -> io::Result<()> {
        write_and_sync(turn as usize, 1)
    }
}

/// Runs a loop of small, individually synced writes in this process.
///
/// Nothing is sent to `target`. It is a parameter only because the load generator always records some process's
/// resource usage.
///
/// # Errors
/// The file cannot be written, or the target has exited.
pub fn run_fsync_loop(plan: LoadPlan, target: &impl LoadTarget) -> io::Result<LoadOutcome> {
    run(plan, target, |_| async { write_and_sync(0, 1).map(|()| FsyncClient) })
}
