//! The body of an HTTP/2 request. Its stream stays open for a moment after the service has rejected it.
//!
//! Dropping an unfinished request body resets its stream. That is legal after a complete response, but some clients,
//! such as curl 7, then report the reset instead of the response.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::Frame;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::BoxError;

/// How long the proxy keeps reading and discarding the rest of an upload. A short time is enough, because an HTTP/2
/// client reads the response while it is still sending.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Upload {
    stream: Option<RecvStream>,
    /// Signaled by the first read.
    wanted: Option<oneshot::Sender<()>>,
    /// Whether dropping the body discards its unread part in the background.
    discards_rest: bool,
}

impl Upload {
    pub fn new(stream: RecvStream, wanted: Option<oneshot::Sender<()>>, discards_rest: bool) -> Upload {
        Upload { stream: Some(stream), wanted, discards_rest }
    }

    pub fn is_end_stream(&self) -> bool {
        self.stream.as_ref().is_none_or(RecvStream::is_end_stream)
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // Nobody listens once the response has begun.
        let _ = self.wanted.take().map(|wanted| wanted.send(()));
        let Some(stream) = &mut self.stream else { return Poll::Ready(None) };
        if let Some(data) = ready!(stream.poll_data(cx)?) {
            stream.flow_control().release_capacity(data.len())?;
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let trailers = ready!(stream.poll_trailers(cx)?);
        self.stream = None;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.discards_rest
            && !self.is_end_stream()
            && let Ok(runtime) = Handle::try_current()
        {
            let mut rest = Upload { stream: self.stream.take(), wanted: None, discards_rest: false };
            let discarded = async move { while let Some(Ok(_)) = poll_fn(|cx| rest.poll_frame(cx)).await {} };
            runtime.spawn(async move { timeout(DISCARD_TIMEOUT, discarded).await });
        }
    }
}
