//! A connection to an HTTP/1 server, whose responses are [repaired](agent_compat::http1) as they are read.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use agent_compat::http1::{ConnectionUse, ResponseHeadRepairer};
use hyper::body::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Repairs what is read from a stream, and passes writes through. A read fails with an
/// [`agent_compat::http1::ResponseHeadError`] if a head is rejected.
pub struct RepairedStream<S> {
    stream: S,
    head_bytes_max: usize,
    /// Set by the user of a pooled connection before each request.
    expects_head: Option<Arc<AtomicBool>>,
    /// Repairs the response that is being read, if there is one.
    repairer: Option<ResponseHeadRepairer>,
    /// The bytes that `repairer` has produced and that have not been read yet.
    repaired: Bytes,
}

impl<S> RepairedStream<S> {
    /// Wraps a connection that is closed after its first response.
    pub fn for_one_request(stream: S, head_bytes_max: usize) -> RepairedStream<S> {
        let repairer = Some(ResponseHeadRepairer::new(head_bytes_max, ConnectionUse::OneRequest));
        RepairedStream { stream, head_bytes_max, expects_head: None, repairer, repaired: Bytes::new() }
    }

    /// Wraps a connection that carries many requests. Set `expects_head` before each of them.
    pub fn pooled(stream: S, head_bytes_max: usize, expects_head: Arc<AtomicBool>) -> RepairedStream<S> {
        RepairedStream {
            stream,
            head_bytes_max,
            expects_head: Some(expects_head),
            repairer: None,
            repaired: Bytes::new(),
        }
    }

    /// Whether the start of a head has arrived, which a read returns only together with its end.
    pub fn has_partial_head(&self) -> bool {
        self.repairer.as_ref().is_some_and(ResponseHeadRepairer::has_partial_head)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RepairedStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buffer.filled().len();
        while this.repaired.is_empty() {
            ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
            let input = &buffer.filled()[start..];
            if input.is_empty() {
                return Poll::Ready(Ok(()));
            }
            if this.expects_head.as_ref().is_some_and(|expects| expects.swap(false, Ordering::Acquire)) {
                this.repairer = Some(ResponseHeadRepairer::new(this.head_bytes_max, ConnectionUse::Pooled));
            }
            let Some(repairer) = &mut this.repairer else { return Poll::Ready(Ok(())) };
            if repairer.skip_chunk_data(input.len()) {
                return Poll::Ready(Ok(()));
            }
            let mut output = Vec::with_capacity(input.len());
            let fed = repairer.feed(input, &mut output);
            buffer.set_filled(start);
            if fed.map_err(io::Error::other)? {
                this.repairer = None;
            }
            this.repaired = output.into();
        }
        let length = this.repaired.len().min(buffer.remaining());
        buffer.put_slice(&this.repaired.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RepairedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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
