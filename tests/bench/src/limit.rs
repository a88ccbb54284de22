//! Baselines that do the minimum possible work, to show how close an agent gets to this machine's limits.
//!
//! The baselines are a UDP echo server, a loop of small synced writes, and a plain hyper server. The hyper server
//! returns a body the size of a small KV response, and wakes blocked watchers with a broadcast. The servers run as
//! separate processes of this binary, so that their CPU time is measured like an agent's.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::num::NonZero;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::wire;

/// A body as long as the JSON for a key with a 100-byte value.
const RESPONSE_BODY: &[u8] = &[b'h'; 250];

/// Runs the HTTP and UDP echo servers until the process is killed.
///
/// # Errors
/// The address is in use.
pub fn serve(address: Ipv4Addr) -> io::Result<()> {
    start_udp_echo_threads((address, 8600).into())?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(serve_baseline_http(wire::api_address(address)))
}

/// Starts one echo thread per core, all on the same socket.
fn start_udp_echo_threads(address: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind(address)?;
    for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
        let socket = socket.try_clone()?;
        thread::spawn(move || {
            let mut packet = [0; 4096];
            while let Ok((length, from)) = socket.recv_from(&mut packet) {
                // The client may be gone.
                let _ = socket.send_to(&packet[..length], from);
            }
        });
    }
    Ok(())
}

async fn serve_baseline_http(address: SocketAddr) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    let changes = watch::Sender::new(1_u64);
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let changes = changes.clone();
        let service = service_fn(move |request| answer(request, changes.clone()));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// Handles a request. A PUT signals a change, a GET with an index waits for the next change, and other requests return
/// immediately.
async fn answer(request: Request<Incoming>, changes: watch::Sender<u64>) -> Result<Response<Full<Bytes>>, Infallible> {
    let mut seen = changes.subscribe();
    let mut body = RESPONSE_BODY;
    if request.method() == Method::PUT {
        changes.send_modify(|index| *index += 1);
        // The request body must be drained, but its contents do not matter.
        let _ = request.into_body().collect().await;
        body = b"true";
    } else if request.uri().query().is_some_and(|query| query.contains("index=")) {
        // The sender lives as long as this function.
        let _ = seen.changed().await;
    }
    let mut response = Response::new(Full::new(Bytes::from_static(body)));
    response.headers_mut().insert("x-consul-index", (*seen.borrow()).into());
    Ok(response)
}

/// Measures how many small, individually synced writes the disk completes per second. The file is preallocated, so that
/// a sync flushes only data.
///
/// # Errors
/// A file operation failed.
pub fn measure_disk_syncs_per_second(length: Duration) -> io::Result<f64> {
    const PREALLOCATED_RECORDS: u64 = 4096;
    let record = [b's'; 256];
    let file: File = tempfile::tempfile_in(crate::subject::data_folder()?)?;
    for number in 0..PREALLOCATED_RECORDS {
        file.write_all_at(&record, number * record.len() as u64)?;
    }
    file.sync_all()?;
    let begun = Instant::now();
    let mut syncs = 0;
    while begun.elapsed() < length {
        file.write_all_at(&record, syncs % PREALLOCATED_RECORDS * record.len() as u64)?;
        file.sync_data()?;
        syncs += 1;
    }
    Ok(syncs as f64 / begun.elapsed().as_secs_f64())
}
