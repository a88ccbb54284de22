//! A response body, complete or streamed.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::{Stream, stream};
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::{mpsc, oneshot};

/// A response body.
#[derive(Debug)]
pub enum Content {
    /// A complete body.
    Whole(Bytes),
    /// A streamed body.
    Stream(Chunks),
}

/// The error with which a streamed body ends if it is incomplete. An HTTP client sees an aborted transfer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response was cut off: {0}")]
pub struct BodyError(pub String);

/// The chunks of a streamed body.
pub struct Chunks {
    pieces: Pin<Box<dyn Stream<Item = Result<Bytes, BodyError>> + Send + Sync>>,
    /// The size of the whole body, if it is known.
    pub length: Option<usize>,
    /// The memory that the body holds while its reader stalls, in bytes.
    pub buffer_bytes: usize,
}

/// The sending half of [`Chunks::channel`]. The body is incomplete unless [`ChunkSender::finish`] says otherwise.
pub struct ChunkSender {
    /// Takes the chunks.
    pub chunks: mpsc::Sender<Bytes>,
    result: oneshot::Sender<Result<(), BodyError>>,
}

impl ChunkSender {
    /// Ends the body after the chunks that have been sent.
    pub fn finish(self, result: Result<(), impl fmt::Display>) {
        // Ignore the error, because the receiver may have stopped reading.
        let _ = self.result.send(result.map_err(|error| BodyError(error.to_string())));
    }
}

impl Chunks {
    /// Wraps a stream of chunks that cannot fail.
    pub fn new(pieces: impl Stream<Item = Bytes> + Send + Sync + 'static) -> Self {
        Chunks::from_results(pieces.map(Ok))
    }

    /// Wraps a stream of chunks that can fail.
    pub fn from_results(pieces: impl Stream<Item = Result<Bytes, BodyError>> + Send + Sync + 'static) -> Self {
        Chunks { pieces: Box::pin(pieces), length: None, buffer_bytes: 0 }
    }

    /// Streams a complete body.
    pub fn from_whole(body: Bytes) -> Self {
        let length = body.len();
        Chunks::new(stream::iter([body])).with_sizes(Some(length), length)
    }

    /// Sets the fields of the same names.
    #[must_use]
    pub fn with_sizes(self, length: Option<usize>, buffer_bytes: usize) -> Chunks {
        Chunks { length, buffer_bytes, ..self }
    }

    /// Creates a body whose source can fail. Up to `capacity` chunks are buffered.
    pub fn channel(capacity: usize) -> (ChunkSender, Chunks) {
        let (chunks, mut chunks_rx) = mpsc::channel(capacity);
        let (result, result_rx) = oneshot::channel();
        let end = stream::once(result_rx).flat_map(|result: Result<Result<(), BodyError>, _>| {
            let result = result.unwrap_or_else(|_| Err(BodyError("its source was lost".to_owned())));
            stream::iter(result.err().map(Err))
        });
        let pieces = stream::poll_fn(move |context| chunks_rx.poll_recv(context));
        (ChunkSender { chunks, result }, Chunks::from_results(pieces.map(Ok).chain(end)))
    }

    /// Passes each chunk through `change`, when the chunk is read. The sizes stay the same.
    #[must_use]
    pub fn map(self, mut change: impl FnMut(Bytes) -> Bytes + Send + Sync + 'static) -> Chunks {
        Chunks { pieces: Box::pin(self.pieces.map(move |piece| piece.map(&mut change))), ..self }
    }

    /// Calls `observe` with the result of each attempt to read a chunk.
    #[must_use]
    pub fn inspect_polls(
        self,
        mut observe: impl FnMut(&Poll<Option<Result<Bytes, BodyError>>>) + Send + Sync + 'static,
    ) -> Chunks {
        let mut pieces = self.pieces;
        let observed = stream::poll_fn(move |context| {
            let polled = pieces.as_mut().poll_next(context);
            observe(&polled);
            polled
        });
        Chunks { pieces: Box::pin(observed), ..self }
    }

    /// Returns the next chunk, or `None` at the end.
    ///
    /// # Errors
    /// The body is incomplete.
    pub async fn recv(&mut self) -> Result<Option<Bytes>, BodyError> {
        poll_fn(|context| self.pieces.as_mut().poll_next(context)).await.transpose()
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
    /// The size of the whole body, if it is known.
    pub fn length(&self) -> Option<usize> {
        match self {
            Content::Whole(bytes) => Some(bytes.len()),
            Content::Stream(chunks) => chunks.length,
        }
    }

    /// The memory that the body holds until it has been sent, in bytes.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Content::Whole(bytes) => bytes.len(),
            Content::Stream(chunks) => chunks.buffer_bytes,
        }
    }

    /// Collects the body, up to `bytes_max`.
    ///
    /// # Errors
    /// A streamed body is incomplete, or exceeds `bytes_max`.
    pub async fn collect_limited(self, bytes_max: usize) -> Result<Bytes, String> {
        let mut pieces = match self {
            Content::Whole(bytes) => return Ok(bytes),
            Content::Stream(pieces) => pieces,
        };
        let too_large = || format!("the response is larger than {bytes_max} bytes: request less data at a time");
        let mut whole = Vec::new();
        let announced = pieces.length.unwrap_or(0);
        if announced > bytes_max {
            return Err(too_large());
        }
        whole
            .try_reserve_exact(announced)
            .map_err(|_| format!("not enough memory for a response of {announced} bytes"))?;
        while let Some(piece) = pieces.recv().await.map_err(|error| error.to_string())? {
            if whole.len() + piece.len() > pieces.length.unwrap_or(bytes_max) {
                return Err(too_large());
            }
            whole.extend_from_slice(&piece);
        }
        Ok(whole.into())
    }
}

impl Body for Content {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Content::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Content::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Content::Stream(chunks) => {
                chunks.pieces.as_mut().poll_next(context).map(|piece| piece.map(|result| result.map(Frame::data)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Content::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        self.length().map_or_else(SizeHint::default, |length| SizeHint::with_exact(length as u64))
    }
}
