//! Fails the writes to a reader that has stalled, once other responses need the memory that it holds.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use agent_runtime::env::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::ResponseBudget;

/// The pause after which an HTTP client counts as stalled. At 64 kbit/s, its socket takes data every few seconds.
pub const CLIENT_PATIENCE: Duration = Duration::from_secs(10);

/// The same for a stream to another datacenter, which shares its link with other streams.
pub(crate) const WAN_PATIENCE: Duration = Duration::from_secs(60);

/// A stream whose writes fail as [`ResponseBudget::wait_for_eviction`] decides.
pub struct EvictableStream<S> {
    stream: S,
    budget: ResponseBudget,
    patience: Duration,
    is_exempt: Arc<AtomicBool>,
    /// Exists while a write is blocked.
    eviction: Option<BoxFuture<'static, ()>>,
}

impl<S: Unpin> EvictableStream<S> {
    /// Wraps a stream whose reader may always pause for `patience`.
    pub fn new(stream: S, budget: ResponseBudget, patience: Duration) -> Self {
        EvictableStream { stream, budget, patience, is_exempt: Arc::default(), eviction: None }
    }

    /// A flag to set when the stream no longer carries responses.
    pub fn exemption(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_exempt)
    }

    fn poll_unless_evicted<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let written = write(Pin::new(&mut self.stream), context);
        if written.is_ready() || self.is_exempt.load(Ordering::Relaxed) {
            self.eviction = None;
            return written;
        }
        let wait = || Box::pin(self.budget.clone().wait_for_eviction(self.patience)) as BoxFuture<'static, ()>;
        ready!(self.eviction.get_or_insert_with(wait).as_mut().poll(context));
        self.eviction = None;
        tracing::warn!("disconnecting a reader that has stalled, to free the memory of its response (limits.memory)");
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EvictableStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, out)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EvictableStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_unless_evicted(context, |stream, context| stream.poll_write(context, data))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_unless_evicted(context, |stream, context| stream.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_unless_evicted(context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_reader_is_disconnected_and_only_while_another_response_waits() {
        let budget = ResponseBudget::for_memory_limit(64 << 20);
        let hour = Duration::from_secs(3600);
        let send = || {
            let (writer, reader) = duplex(1);
            let charge = budget.try_reserve(6 << 20).unwrap();
            let mut writer = EvictableStream::new(writer, budget.clone(), CLIENT_PATIENCE);
            (tokio::spawn(async move { (writer.write_all(&[0; 1000]).await, charge).0 }), reader)
        };
        let (stalled, _reader) = send();
        let (slow, mut reader) = send();
        tokio::spawn(async move {
            while reader.read_u8().await.is_ok() {
                sleep(CLIENT_PATIENCE / 2).await;
            }
        });
        sleep(hour).await;
        assert!(!stalled.is_finished());
        let _third = budget.reserve(6 << 20, Duration::from_secs(1)).await.unwrap();
        stalled.await.unwrap().unwrap_err();
        let _fourth = budget.reserve(6 << 20, hour).await.unwrap();
        slow.await.unwrap().unwrap();
    }
}
