//! Reads an HTTP/2 connection in turns, between which its new streams are accepted.
//!
//! h2 reads all available frames first, and closes the connection if too many of the waiting streams were canceled.
//! After a stall, any number of canceled requests can arrive at once.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use agent_tls::PrefixedStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The amount of input that ends a turn.
const TURN_BYTES: usize = 64 << 10;

/// More canceled requests than fit into a turn: each takes at least 22 bytes, and the last read can exceed the turn.
pub(super) const CANCELED_PER_TURN_MAX: usize = TURN_BYTES / 8;

/// A stream that pauses its reader at the end of each turn.
pub(super) struct TurnStream {
    stream: PrefixedStream,
    read_bytes: Arc<AtomicUsize>,
}

/// Runs `serve` on a stream. Each poll of that future is one turn.
pub(super) async fn read_in_turns<F: Future>(stream: PrefixedStream, serve: impl FnOnce(TurnStream) -> F) -> F::Output {
    let read_bytes = Arc::<AtomicUsize>::default();
    let mut served = pin!(serve(TurnStream { stream, read_bytes: Arc::clone(&read_bytes) }));
    poll_fn(|cx| {
        read_bytes.store(0, Ordering::Relaxed);
        served.as_mut().poll(cx)
    })
    .await
}

impl AsyncRead for TurnStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.read_bytes.load(Ordering::Relaxed) >= TURN_BYTES {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let start = out.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, out))?;
        self.read_bytes.fetch_add(out.filled().len() - start, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TurnStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
