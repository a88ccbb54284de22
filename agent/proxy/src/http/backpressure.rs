//! Limits what an HTTP/1 connection buffers for a reader that is slow or has stalled.
//!
//! hyper uses a single size limit both for message heads and for its buffers, and that limit must allow a large head.
//! Without this module, each stalled body would therefore fill several large buffers, and 200 clients would exhaust the
//! memory of a small device.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::time::Instant;

/// The maximum size of one read on a slow connection. It is just below 8 KiB, because hyper doubles its 8 KiB buffer
/// whenever a read fills it.
const SLOW_CONNECTION_READ_BYTES_MAX: u64 = 8_000;

/// The number of bytes that a connection must read within one `THROUGHPUT_WINDOW` to count as fast. Only a fast
/// connection may make large reads.
///
/// Even a stalled transfer runs quickly until the socket buffers are full. This value is larger than those buffers, so
/// such a burst does not reach it.
const FAST_CONNECTION_BYTES_MIN: usize = 8 << 20;
const THROUGHPUT_WINDOW: Duration = Duration::from_secs(2);

/// Keeps the reads of a connection small, unless the connection is so fast that large reads save CPU time.
pub(super) struct ReadSizeLimit {
    is_fast: bool,
    round_start: Instant,
    round_bytes: usize,
}

impl ReadSizeLimit {
    pub fn new() -> ReadSizeLimit {
        ReadSizeLimit { is_fast: false, round_start: Instant::now(), round_bytes: 0 }
    }

    pub fn poll_read(
        &mut self,
        stream: impl AsyncRead + Unpin,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let bytes_max = if self.is_fast { u64::MAX } else { SLOW_CONNECTION_READ_BYTES_MAX };
        ready!(Pin::new(&mut stream.take(bytes_max)).poll_read(cx, buffer))?;
        self.record_read(buffer.filled().len() - start, Instant::now());
        Poll::Ready(Ok(()))
    }

    fn record_read(&mut self, bytes: usize, now: Instant) {
        self.round_bytes += bytes;
        let is_in_time = now - self.round_start <= THROUGHPUT_WINDOW;
        if !is_in_time || self.round_bytes >= FAST_CONNECTION_BYTES_MIN {
            *self = ReadSizeLimit { is_fast: is_in_time, round_start: now, round_bytes: 0 };
        }
    }
}

/// Whether a connection's last write or flush was blocked. While the connection is blocked, the body being sent is not
/// read from its source. The body and the connection must be polled by the same task.
#[derive(Clone, Default)]
pub(super) struct Backpressure(Arc<AtomicBool>);

impl Backpressure {
    /// Records the result of a write or a flush, and returns it.
    pub fn record_write<T>(&self, polled: Poll<T>, cx: &Context<'_>) -> Poll<T> {
        if self.0.swap(polled.is_pending(), Ordering::Relaxed) && polled.is_ready() {
            cx.waker().wake_by_ref();
        }
        polled
    }

    pub fn is_blocked(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use agent_runtime::env::BoxFuture;
    use hyper::client::conn::TrySendError;
    use hyper::{Request, Response};
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio::time::sleep;

    use super::super::http1_client::open_http1;
    use super::super::{Body, Handler, serve};
    use super::*;
    use crate::listener::{Caller, Shutdown};

    /// The buffer size of the stream from the service. It is big enough for the proxy to make large reads.
    const SERVICE_BUFFER_BYTES: usize = 64 << 10;

    /// Forwards each request to a service with an endless response, and counts the bytes that the service has written.
    #[derive(Default)]
    struct EndlessDownload(AtomicUsize);

    impl Handler for EndlessDownload {
        fn handle(self: Arc<Self>, request: Request<Body>, _: Caller) -> BoxFuture<'static, Response<Body>> {
            let (proxy, mut service) = duplex(SERVICE_BUFFER_BYTES);
            tokio::spawn(async move {
                service.read_u8().await.unwrap();
                service.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000000\r\n\r\n").await.unwrap();
                let data = vec![0; SERVICE_BUFFER_BYTES];
                while let Ok(written) = service.write(&data).await {
                    self.0.fetch_add(written, Ordering::Relaxed);
                }
            });
            Box::pin(async {
                let mut sender = open_http1(Box::new(proxy)).await.unwrap();
                sender.ready().await.unwrap();
                sender.try_send_request(request).await.map_err(TrySendError::into_error).unwrap().map(Body::from)
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_download_uses_little_buffer_space_and_can_resume() {
        let (mut client, server) = duplex(1_000);
        let (_guard, shutdown) = Shutdown::channel();
        let service = Arc::<EndlessDownload>::default();
        tokio::spawn(serve(Box::new(server), Caller::default(), service.clone(), shutdown));
        client.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        client.read_exact(&mut vec![0; 500_000]).await.unwrap();
        // This sleep ends only when every task is blocked, because the paused clock does not advance before then.
        sleep(Duration::from_secs(1)).await;

        let buffered = service.0.load(Ordering::Relaxed) - 500_000 - SERVICE_BUFFER_BYTES;
        assert!(buffered < 40_000, "{buffered}");
        client.read_exact(&mut vec![0; 500_000]).await.unwrap();
    }

    #[test]
    fn the_read_size_limit_is_lifted_while_throughput_is_high() {
        let mut limit = ReadSizeLimit::new();
        let start = Instant::now();
        let reads = [(FAST_CONNECTION_BYTES_MIN - 1, 0), (1, 0), (1, 1), (FAST_CONNECTION_BYTES_MIN, 3)];
        let is_fast = reads.map(|(bytes, seconds)| {
            limit.record_read(bytes, start + Duration::from_secs(seconds));
            limit.is_fast
        });
        assert_eq!(is_fast, [false, true, true, false]);
    }
}
