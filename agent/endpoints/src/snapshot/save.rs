//! Saves a snapshot.
//!
//! The agent that the HTTP client contacted buffers and verifies the whole archive, and then sends it with its length.
//! The client thus cannot mistake a partial archive for a backup.

use std::io::{self, Write};
use std::time::Duration;

use agent_api::snapshot::archive;
use agent_core::state::QueryResult;
use agent_http::message::response::{Chunks, Content};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::task::spawn;
use bytes::Bytes;
use futures_util::stream::unfold;
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, StatusCode};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::file::{ArchiveSpool, IN_MEMORY_SPOOL_BYTES_MAX, RESPONSE_FRAME_BYTES, SPOOL_WRITE_BYTES};
use super::run_blocking;
use crate::read::{ReadOptions, read};
use crate::routes::remote_datacenter;
use crate::{AgentApi, ServerApi, response_memory};

/// How long either end of a stream waits for the other.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The most memory that a spool holds, in bytes.
const SPOOL_MEMORY_BYTES: usize = IN_MEMORY_SPOOL_BYTES_MAX + 2 * SPOOL_WRITE_BYTES;

/// Limits the number of archives that this process streams at once. Further requests wait.
static WRITER_THREADS: Semaphore = Semaphore::const_new(4);

pub(super) async fn save(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions { index: 0, ..ReadOptions::parse(api, request)? };
    let _charge = response_memory::reserve(&api.shedding.responses, request, SPOOL_MEMORY_BYTES).await?;
    let found = read(api, &options, Vec::new, |state| QueryResult { index: state.index, value: state.clone() }).await?;
    let state = found.value.clone();
    let term = api.consensus.stats().term;
    let now_ms = api.env.clock.wall_ms();
    let datacenter = api.identity.datacenter.clone();
    let pack = move |out: &mut dyn Write| archive::pack_with_origin(&state, Some(&datacenter), term, now_ms, out);
    let mut response = found.add_read_headers(Response::empty(StatusCode::OK));
    response.set_header("content-type", "application/x-gzip");
    // Buffer the whole archive before responding only if the request was not forwarded. A forwarding agent would time
    // out while it waits for the response to start.
    if request.sender.forwarding_agent().is_none() {
        let mut spool = ArchiveSpool::new(api);
        let write = pack.clone();
        match run_blocking(move || write(&mut spool).map(|()| spool).map_err(|error| error.to_string())).await {
            Ok(spool) => return attach_spooled_body(response, spool).await,
            // Continue without a spool: a server with a full or failing disk needs a backup most urgently.
            Err(error) => tracing::warn!(%error, "could not buffer the snapshot on disk; streaming it directly"),
        }
        // `pack` is deterministic, so a dry run gives the `Content-Length`. The HTTP client needs that header to detect
        // a truncated transfer.
        let write = pack.clone();
        let length = run_blocking(move || measure_output_bytes(write).map_err(|error| error.to_string())).await?;
        response.headers.insert(CONTENT_LENGTH, length.into());
    }
    Ok(Response { body: body_from_writer(pack), ..response })
}

/// Receives and verifies an archive from another agent, before sending any of the archive to the caller.
pub async fn verify_relayed_archive(
    api: &AgentApi,
    request: &Request,
    mut response: Response,
) -> Result<Response, ApiError> {
    let is_relayed = !api.identity.server || remote_datacenter(api, request).is_some();
    if !is_relayed || request.method != Method::GET || response.status != StatusCode::OK {
        return Ok(response);
    }
    let _charge = api.shedding.responses.reserve_for_incoming(Some(SPOOL_MEMORY_BYTES)).await?;
    let mut spool = ArchiveSpool::new(api);
    match &mut response.body {
        Content::Whole(bytes) => spool = spool.append(bytes).await?,
        Content::Stream(pieces) => {
            while let Ok(Ok(Some(piece))) = timeout(STALL_TIMEOUT, pieces.recv()).await {
                spool = spool.append(&piece).await?;
            }
        }
    }
    let verified = run_blocking(move || {
        let mut spool = spool.flush_and_rewind()?;
        archive::verify_checksums(&mut spool)
            .map_err(|why| format!("the snapshot transfer from the server failed: {why}"))?;
        Ok(spool)
    });
    attach_spooled_body(response, verified.await?).await
}

async fn attach_spooled_body(mut response: Response, spool: ArchiveSpool) -> Result<Response, ApiError> {
    if spool.size() <= SPOOL_WRITE_BYTES as u64 {
        let bytes =
            run_blocking(move || spool.flush_and_rewind()?.read_up_to(SPOOL_WRITE_BYTES).map(<[u8]>::to_vec)).await?;
        return Ok(Response { body: Content::Whole(bytes.into()), ..response });
    }
    response.headers.insert(CONTENT_LENGTH, spool.size().into());
    let batches = unfold(run_blocking(move || spool.flush_and_rewind()).await?, |spool| async move {
        let read = spool.next_batch().await;
        let read = read.inspect_err(|error| tracing::warn!(%error, "could not send the snapshot"));
        read.ok().filter(|(batch, _)| !batch.is_empty())
    });
    Ok(Response { body: Content::Stream(Chunks::new(batches).with_sizes(None, SPOOL_MEMORY_BYTES)), ..response })
}

/// The number of bytes that `write` produces.
fn measure_output_bytes(write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<u64> {
    struct Counter(u64);

    impl Write for Counter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += bytes.len() as u64;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let mut counter = Counter(0);
    write(&mut counter).map(|()| counter.0)
}

/// Returns a streamed body that `write` fills. `write` runs only as fast as the receiver reads the body.
///
/// The writer runs on its own thread, because the blocking pool can have as few as 2 threads, and slow receivers must
/// not occupy them.
fn body_from_writer(write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static) -> Content {
    let (sender, body) = Chunks::channel(16);
    let mut pipe = ChannelWriter { tx: sender.chunks.clone(), runtime: Handle::current() };
    let warn = |error: &io::Error| tracing::warn!(%error, "could not send the snapshot");
    spawn(async move {
        let permit = tokio::select! {
            biased;
            () = pipe.tx.closed() => return,
            permit = WRITER_THREADS.acquire() => permit,
        };
        let thread = std::thread::Builder::new().name("snapshot-send".to_owned()).spawn(move || {
            sender.finish(write(&mut pipe).inspect_err(warn));
            drop(permit);
        });
        thread.map(drop).unwrap_or_else(|error| warn(&error));
    });
    Content::Stream(body)
}

struct ChannelWriter {
    tx: mpsc::Sender<Bytes>,
    runtime: Handle,
}

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(RESPONSE_FRAME_BYTES)];
        // If the channel is full, wait in a spawned task. The wait has a timeout, and polling a timer from this thread
        // would panic while the runtime shuts down.
        let batch = match self.tx.try_send(Bytes::copy_from_slice(bytes)) {
            Ok(()) => return Ok(bytes.len()),
            Err(error) => error.into_inner(),
        };
        let tx = self.tx.clone();
        match self.runtime.block_on(self.runtime.spawn(async move { tx.send_timeout(batch, STALL_TIMEOUT).await })) {
            Ok(Ok(())) => Ok(bytes.len()),
            Ok(Err(_)) | Err(_) => Err(io::Error::other("the client stopped downloading the snapshot")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_snapshot_download_does_not_occupy_the_blocking_thread_pool() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            let endless = body_from_writer(|out| io::copy(&mut io::repeat(0), out).map(drop));
            let Content::Stream(mut body) = endless else { panic!("expected a stream") };
            assert!(body.recv().await.unwrap().is_some());
            assert!(timeout(STALL_TIMEOUT / 2, run_blocking(|| Ok(()))).await.is_ok());
        });
    }
}
