//! A response body, complete or streamed.

use std::convert::Infallible;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{Stream, stream};
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

/// A response body.
#[derive(Debug)]
pub enum Content {
    /// A complete body.
    Whole(Bytes),
    /// A streamed body.
    Stream(Chunks),
}

/// The chunks of a streamed body.
pub struct Chunks(Pin<Box<dyn Stream<Item = Bytes> + Send + Sync>>);

impl Chunks {
    /// Wraps a stream of chunks.
    pub fn new(pieces: impl Stream<Item = Bytes> + Send + Sync + 'static) -> Self {
        Chunks(Box::pin(pieces))
    }

    /// Returns the next chunk, or `None` at the end.
    pub async fn recv(&mut self) -> Option<Bytes> {
        poll_fn(|context| self.0.as_mut().poll_next(context)).await
    }
}

impl From<mpsc::Receiver<Bytes>> for Chunks {
    /// Streams the chunks from a channel. The stream ends when the sender is dropped.
    fn from(mut pieces: mpsc::Receiver<Bytes>) -> Self {
        Chunks::new(stream::poll_fn(move |context| pieces.poll_recv(context)))
    }
}

impl Default for Chunks {
    /// An empty stream.
    fn default() -> Self {
        Chunks::new(stream::empty())
    }
}

impl fmt::Debug for Chunks {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Chunks")
    }
}

impl Content {
    /// Collects the body, up to `bytes_max`.
    ///
    /// # Errors
    /// A streamed body exceeds `bytes_max`.
    pub async fn collect_limited(self, bytes_max: usize) -> Result<Bytes, String> {
        let mut pieces = match self {
            Content::Whole(bytes) => return Ok(bytes),
            Content::Stream(pieces) => pieces,
        };
        let mut whole = Vec::new();
        while let Some(piece) = pieces.recv().await {
            if whole.len() + piece.len() > bytes_max {
                return Err(format!("the response is larger than {bytes_max} bytes: request less data at a time"));
            }
            whole.extend_from_slice(&piece);
        }
        Ok(whole.into())
    }
}

impl Body for Content {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.get_mut() {
            Content::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Content::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Content::Stream(pieces) => {
                pieces.0.as_mut().poll_next(context).map(|piece| piece.map(|bytes| Ok(Frame::data(bytes))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Content::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Content::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Content::Stream(_) => SizeHint::default(),
        }
    }
}
