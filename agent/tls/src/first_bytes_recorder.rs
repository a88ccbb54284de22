//! A stream that records the first bytes that are read from it. If a server chooses an unsupported TLS version, the
//! recorded bytes reveal that version, which rustls does not report.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The number of bytes to record: up to and including the version in a `ServerHello`.
const RECORDED_BYTES_MAX: usize = 11;

/// A transparent stream wrapper that records the first bytes read.
#[derive(Debug)]
pub struct FirstBytesRecorder<S> {
    stream: S,
    bytes: [u8; RECORDED_BYTES_MAX],
    count: usize,
}

impl<S> FirstBytesRecorder<S> {
    pub fn new(stream: S) -> Self {
        FirstBytesRecorder { stream, bytes: [0; RECORDED_BYTES_MAX], count: 0 }
    }

    /// Returns the bytes recorded so far.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.count]
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FirstBytesRecorder<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        let read = &into.filled()[before..];
        let known = self.count;
        let taken = read.len().min(RECORDED_BYTES_MAX - known);
        self.bytes[known..known + taken].copy_from_slice(&read[..taken]);
        self.count += taken;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FirstBytesRecorder<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
