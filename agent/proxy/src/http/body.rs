//! The body of a request or response. It streams frames, including trailers, and buffers nothing.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};

use super::backpressure::Backpressure;
use super::message::{FORWARDING_HEADERS, IDENTITY_HEADERS, remove_header};
use super::replay::ReplayBody;
use super::upload::Upload;
use super::{BoxError, Deadline};

/// A streaming body. The default is empty. It is boxed, because a message is moved dozens of times in a proxy.
#[derive(Default)]
pub(crate) struct Body(Box<BodyState>);

#[derive(Default)]
struct BodyState {
    source: BodySource,
    /// A future that must resolve before the source is read.
    delay: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    backpressure: Option<Backpressure>,
    deadline: Option<Deadline>,
    held: Vec<Box<dyn Send + Sync>>,
    removed_trailers: Vec<String>,
}

#[derive(Default)]
enum BodySource {
    #[default]
    Empty,
    Bytes(Bytes),
    Incoming(Incoming),
    Upload(Upload),
    Replay(ReplayBody),
}

impl Body {
    fn new(source: BodySource) -> Body {
        Body(Box::new(BodyState { source, ..BodyState::default() }))
    }

    /// Keeps a value, such as a pooled connection, until the body ends or is dropped.
    pub fn retain_until_end(&mut self, value: impl Send + Sync + 'static) {
        self.0.held.push(Box::new(value));
    }

    /// Removes the trailers with these names when they arrive.
    pub(crate) fn remove_trailers<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        if !hyper::body::Body::is_end_stream(self) {
            self.0.removed_trailers.extend(names.cloned());
        }
    }

    /// Leaves the source unread until `delay` resolves.
    pub(super) fn delay_until(&mut self, delay: impl Future<Output = ()> + Send + Sync + 'static) {
        self.0.delay = Some(Box::pin(delay));
    }

    /// Makes the body pause while `backpressure` reports that the outgoing connection is blocked.
    pub(super) fn set_backpressure(&mut self, backpressure: Backpressure) {
        self.0.backpressure = Some(backpressure);
    }

    /// Makes the body fail at a deadline.
    pub(crate) fn set_deadline(&mut self, deadline: Option<Deadline>) {
        self.0.deadline = deadline;
    }
}

/// Removes the identity headers, the forwarding headers and the names in `removed` from a trailer frame, because some
/// servers merge trailers into the headers. Returns `None` if no trailer remains, which ends the body.
fn filter_trailers(mut frame: Frame<Bytes>, removed: &[String]) -> Option<Frame<Bytes>> {
    let Some(trailers) = frame.trailers_mut() else { return Some(frame) };
    for name in removed.iter().map(String::as_str).chain(IDENTITY_HEADERS).chain(FORWARDING_HEADERS) {
        remove_header(trailers, name);
    }
    (!trailers.is_empty()).then_some(frame)
}

impl From<String> for Body {
    fn from(text: String) -> Body {
        Body::new(BodySource::Bytes(text.into()))
    }
}

impl From<Incoming> for Body {
    fn from(incoming: Incoming) -> Body {
        Body::new(BodySource::Incoming(incoming))
    }
}

impl From<Upload> for Body {
    fn from(upload: Upload) -> Body {
        Body::new(BodySource::Upload(upload))
    }
}

impl From<ReplayBody> for Body {
    fn from(replay: ReplayBody) -> Body {
        Body::new(BodySource::Replay(replay))
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let BodyState { source, delay, backpressure, deadline, removed_trailers, .. } = &mut *self.get_mut().0;
        if let Some(future) = delay {
            ready!(future.as_mut().poll(cx));
            *delay = None;
        }
        if backpressure.as_ref().is_some_and(Backpressure::is_blocked) {
            return Poll::Pending;
        }
        let polled = match source {
            BodySource::Empty => Poll::Ready(None),
            BodySource::Bytes(bytes) => {
                let frame = Frame::data(std::mem::take(bytes));
                *source = BodySource::Empty;
                Poll::Ready(Some(Ok(frame)))
            }
            BodySource::Incoming(incoming) => Pin::new(incoming).poll_frame(cx).map(|frame| {
                frame?.map(|frame| filter_trailers(frame, removed_trailers)).map_err(BoxError::from).transpose()
            }),
            BodySource::Upload(upload) => upload
                .poll_frame(cx)
                .map(|frame| frame?.map(|frame| filter_trailers(frame, removed_trailers)).transpose()),
            BodySource::Replay(replay) => replay.poll_frame(cx),
        };
        let Some(deadline) = deadline else { return polled };
        if polled.is_ready() {
            deadline.activity().touch();
        }
        match deadline.poll_expired(cx) {
            Poll::Ready(()) => Poll::Ready(Some(Err("the request timed out".into()))),
            Poll::Pending => polled,
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0.source {
            BodySource::Empty => true,
            BodySource::Bytes(_) => false,
            BodySource::Incoming(incoming) => incoming.is_end_stream(),
            BodySource::Upload(upload) => upload.is_end_stream(),
            BodySource::Replay(replay) => replay.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0.source {
            BodySource::Empty => SizeHint::with_exact(0),
            BodySource::Bytes(bytes) => SizeHint::with_exact(bytes.len() as u64),
            BodySource::Incoming(incoming) => incoming.size_hint(),
            // No size hint is needed, because the request's `Content-Length` header applies.
            BodySource::Upload(_) | BodySource::Replay(_) => SizeHint::default(),
        }
    }
}
