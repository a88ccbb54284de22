//! A connection that fails as soon as its destination has failed or is no longer trusted.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use agent_runtime::env::{BoxFuture, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::rare_event::rare_event;

pub(crate) struct RevocableStream {
    stream: Box<dyn Stream>,
    /// The future that resolves when the connection must end; `None` once it has resolved.
    revoked: Option<BoxFuture<'static, ()>>,
    /// The error message that the stream returns once it is revoked.
    reason: &'static str,
}

impl RevocableStream {
    pub fn new(
        stream: Box<dyn Stream>,
        revoked: impl Future<Output = ()> + Send + 'static,
        reason: &'static str,
    ) -> RevocableStream {
        RevocableStream { stream, revoked: Some(Box::pin(rare_event(revoked))), reason }
    }

    fn stream_unless_revoked(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut Box<dyn Stream>>> {
        self.revoked.take_if(|revoked| revoked.as_mut().poll(context).is_ready());
        match self.revoked {
            Some(_) => Ok(Pin::new(&mut self.stream)),
            None => Err(io::Error::new(io::ErrorKind::ConnectionAborted, self.reason)),
        }
    }
}

impl AsyncRead for RevocableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream_unless_revoked(context)?.poll_read(context, buffer)
    }
}

impl AsyncWrite for RevocableStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream_unless_revoked(context)?.poll_write(context, bytes)
    }

    /// The TLS layer passes all of its pending records in one vectored write. Without this method, each record would
    /// need its own system call.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream_unless_revoked(context)?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream_unless_revoked(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream_unless_revoked(context)?.poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_revocable_stream_supports_vectored_writes_until_it_is_revoked() {
        let (near, _far) = duplex(64);
        let (revoke, revoked) = oneshot::channel::<()>();
        let mut stream = RevocableStream::new(Box::new(near), async { _ = revoked.await }, "revoked");
        let records = [IoSlice::new(b"one"), IoSlice::new(b"two")];
        assert_eq!(stream.write_vectored(&records).await.unwrap(), 6);

        drop(revoke);
        assert_eq!(stream.write_vectored(&records).await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }
}
