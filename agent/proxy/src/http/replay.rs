//! Records the start of a request body while it streams, so that a retry can send it again.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::body::{Body as _, Frame};
use parking_lot::Mutex;

use super::deadline::LastActivity;
use super::{Body, BoxError};

/// The maximum number of body bytes to record for a retry. If more bytes have been read from a request's body, the
/// request is not retried.
const RECORDED_BYTES_MAX: usize = 64 << 10;

/// The maximum number of body frames to record for a retry. Even a tiny frame keeps a whole read buffer allocated.
const RECORDED_FRAMES_MAX: usize = 32;

/// A request body that several attempts can read, one after another.
pub(super) struct RecordedBody(Arc<Mutex<RecordingState>>);

/// The body as one attempt reads it. Reading fails once a later attempt has started.
pub(crate) struct ReplayBody {
    state: Arc<Mutex<RecordingState>>,
    attempt: usize,
    position: usize,
}

struct RecordingState {
    source: Body,
    activity: Option<LastActivity>,
    /// The frames read so far; `None` once they exceed the recording limits.
    frames: Option<Vec<Frame<Bytes>>>,
    bytes: usize,
    attempt: usize,
    has_ended: bool,
    has_failed: bool,
    reader: Option<Waker>,
}

impl RecordedBody {
    pub fn new(source: Body, activity: Option<LastActivity>) -> RecordedBody {
        let frames = Some(Vec::new());
        let state = RecordingState {
            source,
            activity,
            frames,
            bytes: 0,
            attempt: 0,
            has_ended: false,
            has_failed: false,
            reader: None,
        };
        RecordedBody(Arc::new(Mutex::new(state)))
    }

    /// Returns a reader of the body from its start; `None` if the start is no longer available.
    pub fn replay(&self) -> Option<ReplayBody> {
        let mut state = self.0.lock();
        state.frames.as_ref()?;
        state.attempt += 1;
        state.reader.take().into_iter().for_each(Waker::wake);
        Some(ReplayBody { state: Arc::clone(&self.0), attempt: state.attempt, position: 0 })
    }

    pub(crate) fn can_replay(&self) -> bool {
        self.0.lock().frames.is_some()
    }

    pub fn has_ended(&self) -> bool {
        let state = self.0.lock();
        state.has_ended || state.source.is_end_stream()
    }

    /// Whether the client aborted the body or sent a malformed one.
    pub fn has_failed(&self) -> bool {
        self.0.lock().has_failed
    }
}

impl ReplayBody {
    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut state = self.state.lock();
        if state.attempt != self.attempt {
            return Poll::Ready(Some(Err("the request was retried on another connection".into())));
        }
        let frame = match state.frames.as_ref().and_then(|frames| frames.get(self.position)) {
            Some(recorded) => Some(Ok(clone_frame(recorded))),
            None => ready!(state.poll_source(cx)),
        };
        self.position += 1;
        Poll::Ready(frame)
    }

    pub(super) fn is_end_stream(&self) -> bool {
        let state = self.state.lock();
        let is_caught_up = state.frames.as_ref().is_none_or(|frames| self.position >= frames.len());
        state.attempt == self.attempt && is_caught_up && (state.has_ended || state.source.is_end_stream())
    }
}

impl RecordingState {
    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let Poll::Ready(frame) = Pin::new(&mut self.source).poll_frame(cx) else {
            self.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        self.activity.iter().for_each(LastActivity::touch);
        match &frame {
            None => self.has_ended = true,
            Some(Err(_)) => (self.frames, self.has_failed) = (None, true),
            Some(Ok(frame)) => {
                self.bytes = self.bytes.saturating_add(frame.data_ref().map_or(0, Bytes::len));
                match &mut self.frames {
                    Some(frames) if self.bytes <= RECORDED_BYTES_MAX && frames.len() < RECORDED_FRAMES_MAX => {
                        frames.push(clone_frame(frame));
                    }
                    _ => self.frames = None,
                }
            }
        }
        Poll::Ready(frame)
    }
}

fn clone_frame(frame: &Frame<Bytes>) -> Frame<Bytes> {
    match frame.trailers_ref() {
        Some(trailers) => Frame::trailers(trailers.clone()),
        None => Frame::data(frame.data_ref().cloned().unwrap_or_default()),
    }
}
