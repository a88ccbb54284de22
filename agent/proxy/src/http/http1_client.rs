//! One HTTP/1 connection to a service or its proxy. The other side may respond before the request is complete, or send
//! a malformed response head.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use agent_runtime::env::Stream;
use agent_runtime::repaired_stream::RepairedStream;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::backpressure::{Backpressure, ReadSizeLimit};
use super::message::expects_continue;
use super::{Body, HEAD_BYTES_MAX};

/// How long a request body waits for `100 Continue`. Many services ignore `Expect`, and just wait for the body.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends requests on one connection, one after another.
pub(super) struct Http1Sender {
    sender: http1::SendRequest<Body>,
    /// Tells the [`RepairedStream`] that its next input is a response head.
    expects_head: Arc<AtomicBool>,
    backpressure: Backpressure,
    pub opened: Instant,
}

/// Starts an HTTP/1.1 connection on `stream`. The connection's task ends when the sender is dropped and the last
/// response is complete.
pub(super) async fn open_http1(stream: Box<dyn Stream>) -> hyper::Result<Http1Sender> {
    let expects_head = Arc::<AtomicBool>::default();
    let backpressure = Backpressure::default();
    let stream = ServiceStream {
        stream,
        backpressure: backpressure.clone(),
        read_limit: ReadSizeLimit::new(),
        has_input_ended: false,
    };
    let stream = RepairedStream::pooled(stream, HEAD_BYTES_MAX, Arc::clone(&expects_head));
    let mut builder = http1::Builder::new();
    // Title case applies only to header names whose original case is unknown: names from HTTP/2, and names that the
    // proxy adds.
    builder.max_buf_size(HEAD_BYTES_MAX).preserve_header_case(true).title_case_headers(true);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    Ok(Http1Sender { sender, expects_head, backpressure, opened: Instant::now() })
}

impl Http1Sender {
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    pub fn is_ready(&self) -> bool {
        self.sender.is_ready()
    }

    /// Waits until the previous exchange is complete.
    pub async fn ready(&mut self) -> hyper::Result<()> {
        self.sender.ready().await
    }

    /// Sends a request. Wait for `ready` first, unless the connection is known to be ready or closed.
    #[expect(clippy::result_large_err, reason = "hyper returns an unsent request in the error, for a retry")]
    pub fn try_send_request(
        &mut self,
        mut request: Request<Body>,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<Body>>>> {
        if expects_continue(request.headers()) {
            delay_body_until_100_continue(&mut request);
        }
        request.body_mut().set_backpressure(self.backpressure.clone());
        self.expects_head.store(true, Ordering::Release);
        self.sender.try_send_request(request)
    }
}

/// Leaves the request body unread until the service responds with `100 Continue`. When the body is then read for the
/// first time, the proxy sends `100 Continue` to its own client.
fn delay_body_until_100_continue(request: &mut Request<Body>) {
    let asked = Arc::new(Notify::new());
    let notifier = Arc::clone(&asked);
    hyper::ext::on_informational(request, move |response| {
        if response.status() == StatusCode::CONTINUE {
            notifier.notify_one();
        }
    });
    request.body_mut().delay_until(async move {
        // Send the body even if `100 Continue` does not arrive in time.
        let _ = timeout(CONTINUE_TIMEOUT, asked.notified()).await;
    });
}

/// The stream to a service.
///
/// If the service closes the connection before the request is complete, write errors are ignored. The service's
/// response can then still be read.
struct ServiceStream {
    stream: Box<dyn Stream>,
    backpressure: Backpressure,
    read_limit: ReadSizeLimit,
    has_input_ended: bool,
}

impl ServiceStream {
    /// Turns a write error into `Ok(success())` if the service has closed the connection.
    ///
    /// A service that rejects an upload may respond and close at once. The write error would then keep the proxy from
    /// reading that response. Errors are hidden only until the proxy has read to the end of the stream.
    fn ignore_early_close<T>(&self, result: io::Result<T>, success: impl FnOnce() -> T) -> io::Result<T> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        match result {
            Err(error) if !self.has_input_ended && matches!(error.kind(), BrokenPipe | ConnectionReset) => {
                Ok(success())
            }
            result => result,
        }
    }
}

impl AsyncRead for ServiceStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buffer.filled().len();
        let read = ready!(this.read_limit.poll_read(&mut this.stream, cx, buffer));
        this.has_input_ended |= read.is_err() || buffer.filled().len() == start;
        Poll::Ready(read)
    }
}

impl AsyncWrite for ServiceStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        let written = ready!(self.backpressure.record_write(written, cx));
        Poll::Ready(self.ignore_early_close(written, || slices.iter().map(|slice| slice.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        let flushed = ready!(self.backpressure.record_write(flushed, cx));
        Poll::Ready(self.ignore_early_close(flushed, || ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
