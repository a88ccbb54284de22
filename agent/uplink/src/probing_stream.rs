//! A stream that fails when the other side acknowledges nothing after a write.
//!
//! A proxy reuses its tunnels. Without a probe, a request to a dead site would wait for the connection's idle timeout.
//! An idle stream causes no probe, and so survives any outage that its connection survives.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use agent_runtime::env::{BoxFuture, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::Uplink;

impl Uplink {
    /// Makes the reads of one of this connection's streams fail if a write is followed by silence for `limit`.
    pub fn fail_when_unacknowledged(&self, stream: Box<dyn Stream>, limit: Duration) -> Box<dyn Stream> {
        Box::new(ProbingStream { stream, uplink: self.clone(), limit, is_probe_due: false, probe: None, reader: None })
    }
}

struct ProbingStream {
    stream: Box<dyn Stream>,
    uplink: Uplink,
    limit: Duration,
    is_probe_due: bool,
    probe: Option<BoxFuture<'static, bool>>,
    /// A reader that waits without a probe. The next write wakes it, because only reads drive the probe.
    reader: Option<Waker>,
}

impl AsyncRead for ProbingStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(context, to) {
            (self.probe, self.is_probe_due) = (None, false);
            return Poll::Ready(result);
        }
        loop {
            if let Some(probe) = &mut self.probe {
                let responds = ready!(probe.as_mut().poll(context));
                self.probe = None;
                if !responds {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
            }
            if !std::mem::take(&mut self.is_probe_due) {
                self.reader = Some(context.waker().clone());
                return Poll::Pending;
            }
            let (uplink, limit) = (self.uplink.clone(), self.limit);
            self.probe = Some(Box::pin(async move { uplink.responds_within(limit).await }));
        }
    }
}

impl AsyncWrite for ProbingStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, data));
        self.is_probe_due = true;
        self.reader.take().into_iter().for_each(Waker::wake);
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
