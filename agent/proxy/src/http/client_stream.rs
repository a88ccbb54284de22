//! The stream of an HTTP/1 client. It distinguishes a half-close from a client that has disconnected, and it closes in
//! a way that lets the client read the last response.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use agent_mesh_rules::routing::FramingScanner;
use agent_runtime::env::Stream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, sleep, timeout};

use super::backpressure::{Backpressure, ReadSizeLimit};
use crate::BUFFER_BYTES;

/// A client that closes its sending side within this time after its request is probably waiting for the response. A
/// client that closes later has probably given up. In TCP, the two cases look the same until the proxy sends data.
const EARLY_CLOSE_THRESHOLD: Duration = Duration::from_secs(2);

/// How long a response may stall if the client closed its sending side within [`EARLY_CLOSE_THRESHOLD`] of its request.
/// Such a client is probably still waiting for the response.
const STALL_TIMEOUT_AFTER_EARLY_CLOSE: Duration = Duration::from_secs(15);

/// How long a response may stall if the client closed its sending side more than `EARLY_CLOSE_THRESHOLD` after its
/// request. Such a client has probably given up on the response.
const STALL_TIMEOUT_AFTER_LATE_CLOSE: Duration = Duration::from_secs(1);

/// The total timeout for discarding the rest of a rejected request. `DISCARD_IDLE_TIMEOUT` limits each read.
const DISCARD_TOTAL_TIMEOUT: Duration = Duration::from_secs(60);
const DISCARD_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A cloneable handle to the client's stream. All reads and writes, through any clone, must come from the same task.
#[derive(Clone)]
pub(super) struct ClientStream(Arc<Mutex<StreamState>>);

struct StreamState {
    stream: Box<dyn Stream>,
    scanner: FramingScanner,
    /// A byte that was read ahead while checking for the end of the stream.
    lookahead: Option<u8>,
    last_read: Instant,
    /// Whether anything was written since this flag was last cleared.
    has_written: bool,
    read_limit: ReadSizeLimit,
    backpressure: Backpressure,
}

impl ClientStream {
    pub fn new(stream: Box<dyn Stream>) -> ClientStream {
        let scanner = FramingScanner::default();
        let last_read = Instant::now();
        let read_limit = ReadSizeLimit::new();
        let backpressure = Backpressure::default();
        let state =
            StreamState { stream, scanner, lookahead: None, last_read, has_written: false, read_limit, backpressure };
        ClientStream(Arc::new(Mutex::new(state)))
    }

    pub fn backpressure(&self) -> Backpressure {
        self.0.lock().backpressure.clone()
    }

    /// Whether request number `request` (counted from 0) or an earlier request has both `Content-Length` and
    /// `Transfer-Encoding`.
    pub fn has_ambiguous_length(&self, request: u64) -> bool {
        self.0.lock().scanner.has_ambiguous_length(request)
    }

    /// Whether only a part of the last request has been read.
    pub fn has_partial_request(&self) -> bool {
        self.0.lock().scanner.has_partial_request()
    }

    /// Resolves when the client appears to be gone. There are two cases:
    ///
    /// - The connection is broken.
    /// - The client has closed its sending side, and the response has stalled.
    ///
    /// Poll this future in the task that reads the stream, after polling the read.
    pub async fn until_client_is_gone(&self) {
        let ended = poll_fn(|cx| self.0.lock().poll_end_of_input(cx)).await;
        // Treat `UnexpectedEof` as a half-close, because many TLS clients close their sending side without a
        // `close_notify` alert.
        if ended.is_err_and(|error| error.kind() != io::ErrorKind::UnexpectedEof) {
            return;
        }
        let is_prompt = self.0.lock().last_read.elapsed() <= EARLY_CLOSE_THRESHOLD;
        self.0.lock().has_written = false;
        loop {
            sleep(if is_prompt { STALL_TIMEOUT_AFTER_EARLY_CLOSE } else { STALL_TIMEOUT_AFTER_LATE_CLOSE }).await;
            if !std::mem::take(&mut self.0.lock().has_written) {
                return;
            }
        }
    }

    /// Discards the rest of a request that has already been answered. Closing a socket with unread input resets the
    /// connection, and a client that is still sending would then never read the response.
    pub async fn discard_rest_of_request(mut self) {
        if !self.has_partial_request() {
            return;
        }
        let discarded = async {
            // Ignore a shutdown error: if the connection is broken, the first read below fails too.
            let _ = self.shutdown().await;
            let mut buffer = vec![0; BUFFER_BYTES];
            while let Ok(Ok(1..)) = timeout(DISCARD_IDLE_TIMEOUT, self.read(&mut buffer)).await {}
        };
        // Ignore an expired timeout: the client has then had enough time to read the response.
        let _ = timeout(DISCARD_TOTAL_TIMEOUT, discarded).await;
    }
}

impl StreamState {
    /// Polls for the end of the stream after a complete request.
    fn poll_end_of_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // If a byte was read ahead or a request is incomplete, the HTTP server still has input to read. Returning
        // `Pending` needs no waker here: the server runs in this task, so its next read causes another poll.
        if self.lookahead.is_some() || self.scanner.has_partial_request() {
            return Poll::Pending;
        }
        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer));
        // Wake the task, because the stream's reader may be waiting for the readiness event that this read has
        // consumed.
        cx.waker().wake_by_ref();
        self.lookahead = buffer.filled().first().copied();
        if self.lookahead.is_some() { Poll::Pending } else { Poll::Ready(read) }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.0.lock();
        let start = buffer.filled().len();
        match state.lookahead.take_if(|_| buffer.remaining() > 0) {
            Some(byte) => buffer.put_slice(&[byte]),
            None => ready!(state.read_limit.poll_read(&mut state.stream, cx, buffer))?,
        }
        if buffer.filled().len() > start {
            state.scanner.feed(&buffer.filled()[start..]);
            state.last_read = Instant::now();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        let written = Pin::new(&mut state.stream).poll_write_vectored(cx, slices);
        state.has_written |= written.is_ready();
        state.backpressure.record_write(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        let flushed = Pin::new(&mut state.stream).poll_flush(cx);
        state.backpressure.record_write(flushed, cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_shutdown(cx)
    }
}
