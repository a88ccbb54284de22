//! Serves one HTTP connection.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::Content;
use crate::eager_polling::poll_eagerly;
use crate::request_line::RequestLineEncoder;

/// The timeout for receiving a request head, including idle time between requests.
const HEAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The smallest buffer that hyper accepts.
const BUFFER_BYTES_MIN: usize = 8 << 10;

/// A byte stream over any transport.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A pending response. It is boxed so that idle and streaming connections reserve no space for it.
pub type ResponseFuture<'a> = Pin<Box<dyn Future<Output = Response<Content>> + Send + 'a>>;

/// A request handler.
pub type Service<'a> = dyn Fn(Request<Incoming>) -> ResponseFuture<'a> + Send + Sync + 'a;

/// Serves a connection, and limits each request head to `head_bytes_max` bytes. After the last response, returns the
/// stream and a result. The result is an error unless the connection ended normally.
pub fn serve<'a>(
    stream: Box<dyn Stream>,
    head_bytes_max: usize,
    service: &'a Service<'a>,
) -> Pin<Box<dyn Future<Output = (Box<dyn Stream>, Result<(), hyper::Error>)> + Send + 'a>> {
    Box::pin(async move {
        let bodiless = AtomicBool::new(false);
        let service = service_fn(|request: Request<Incoming>| {
            bodiless.store(request.body().is_end_stream(), Ordering::Relaxed);
            let answer = service(request);
            async { Ok::<_, Infallible>(answer.await) }
        });
        // The builder is a temporary, so that thousands of open connections do not each store a copy.
        let mut connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(head_bytes_max.max(BUFFER_BYTES_MIN))
            .max_header_size(head_bytes_max)
            .title_case_headers(true)
            .serve_connection(TokioIo::new(RequestLineEncoder::new(stream, &bodiless)), service);
        let ended = poll_eagerly(&mut connection).await;
        (connection.into_parts().io.into_inner().into_stream(), ended)
    })
}
