//! The send queue and I/O task of one RPC connection, on either side.
//!
//! Senders add frames to [`SendQueue`] and wake the task. The task yields once, so that all ready frames are sent in
//! one write. The task also handles ordering, keep-alives and backpressure. [`FrameHandler`], implemented in `calls.rs`
//! and `serving.rs`, interprets the frames.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::Duration;

use agent_runtime::env::Stream;
use agent_runtime::silence;
use bytes::{Buf, Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until};

use super::frame::FrameError;
use super::liveness::{Liveness, RECEIPT_ID};
use super::wire::{self, BODY_BYTES_MAX, Frame, FrameKind, HEADER_BYTES, LENGTH_PREFIX_BYTES, PREAMBLE};

/// The idle time after which a keep-alive ping is sent.
pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The timeout for the response to a ping on a fast link.
pub(super) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for a peer that reads none of the queued data.
const SEND_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for which a peer's receipts excuse that no write batch completes.
const BATCH_TIME_MAX: Duration = Duration::from_secs(600);

/// The send queue size in bytes above which this side stops reading the peer's requests.
const READ_PAUSE_THRESHOLD_BYTES: usize = 1 << 20;

/// The maximum size of a payload that is copied into the send buffer. Larger payloads are written from their own
/// buffers.
const SMALL_PAYLOAD_BYTES_MAX: usize = 16 << 10;

/// The maximum number of frames from large messages in one write batch. The limit keeps large messages from delaying
/// small ones.
const LARGE_FRAMES_PER_BATCH: usize = 4;

/// The capacity that an empty buffer retains, in bytes.
const RETAINED_BUFFER_BYTES: usize = 64 << 10;

/// The initial size of the read buffer.
const READ_BUFFER_INITIAL_BYTES: usize = 8 << 10;

/// The maximum number of bytes by which the read buffer grows at a time. This is about twice the maximum size of a
/// frame, so one read can get a whole frame and the start of the next.
const READ_BUFFER_GROWTH_BYTES_MAX: usize = 128 << 10;

/// The send queue.
pub(super) struct SendQueue {
    small: Vec<u8>,
    large: VecDeque<LargeMessage>,
    large_bytes: usize,
    /// The size of the batch that is being written.
    leaving_bytes: usize,
    /// The number of batches taken from the queue.
    taken: u64,
    is_pong_due: bool,
    /// Whether the connection closes once the queue is empty.
    closes_when_drained: bool,
    writer: Option<Waker>,
    /// Set when a newly queued message wakes the idle writer, `Link::write`. The writer then yields once before it
    /// writes. That gives other tasks a chance to queue their messages, so that all are sent in one write.
    is_woken: bool,
    reader: Option<Waker>,
    is_paused: bool,
    pub liveness: Liveness,
}

/// A queued message that is too large to copy into the send buffer. It is split into several frames if necessary.
struct LargeMessage {
    kind: FrameKind,
    id: u64,
    is_begun: bool,
    head: Bytes,
    payload: Bytes,
}

/// The result of removing a canceled message from the send queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CancelOutcome {
    /// No part of the message was sent.
    Unsent,
    /// Part of the message was sent, and the rest is discarded.
    PartlySent,
    /// The queue of large messages has no message with this ID. Either the message was already sent, or it is a small
    /// message. Small messages share one buffer, and cannot be removed from it.
    NotFound,
}

/// The data that the writer takes from the send queue and writes before one flush.
#[derive(Default)]
struct WriteBatch {
    small: Vec<u8>,
    frames: Vec<([u8; HEADER_BYTES + LENGTH_PREFIX_BYTES], usize, Bytes, Bytes)>,
}

impl SendQueue {
    fn new() -> Self {
        SendQueue {
            small: PREAMBLE.to_vec(),
            large: VecDeque::new(),
            large_bytes: 0,
            leaving_bytes: 0,
            taken: 0,
            is_pong_due: false,
            closes_when_drained: false,
            writer: None,
            is_woken: false,
            reader: None,
            is_paused: false,
            liveness: Liveness::new(Instant::now()),
        }
    }

    /// Queues a message: as one frame if it fits, or else as frames interleaved with other messages.
    pub fn queue_message<T: Serialize>(&mut self, kind: FrameKind, id: u64, head: &T, payload: Bytes) {
        let begin = self.small.len();
        self.small.extend_from_slice(&[0; HEADER_BYTES]);
        let encoded = postcard::to_extend(head, std::mem::take(&mut self.small));
        self.small = encoded.expect("RPC headers are serializable");
        let size = self.small.len() - begin - HEADER_BYTES;
        if payload.len() <= SMALL_PAYLOAD_BYTES_MAX && size + payload.len() <= BODY_BYTES_MAX {
            self.small.extend_from_slice(&payload);
            self.small[begin..begin + HEADER_BYTES].copy_from_slice(&wire::encode_header(
                kind,
                id,
                size + payload.len(),
            ));
            return;
        }
        let head = Bytes::copy_from_slice(&self.small[begin + HEADER_BYTES..]);
        self.small.truncate(begin);
        self.large_bytes += head.len() + payload.len();
        self.large.push_back(LargeMessage { kind, id, is_begun: false, head, payload });
    }

    /// Queues a raw frame.
    pub fn queue_frame(&mut self, kind: FrameKind, id: u64, body: &[u8]) {
        self.small.extend_from_slice(&wire::encode_header(kind, id, body.len()));
        self.small.extend_from_slice(body);
    }

    pub fn queue_ping(&mut self) {
        self.liveness.record_ping(Instant::now());
        self.queue_frame(FrameKind::Ping, 0, &[]);
    }

    fn record_partial_frame(&mut self) {
        if self.liveness.record_partial_frame(Instant::now()) {
            self.queue_frame(FrameKind::Pong, RECEIPT_ID, &[]);
        }
    }

    /// Queues a pong. One pong answers all outstanding pings.
    pub fn queue_pong(&mut self) {
        self.is_pong_due = true;
    }

    /// Closes the connection once the queue is drained.
    pub fn close_when_drained(&mut self) {
        self.closes_when_drained = true;
    }

    /// The number of batches taken from the queue for writing. If this number has not changed since a message was
    /// queued, that message is certainly unsent.
    pub fn batch_count(&self) -> u64 {
        self.taken
    }

    /// The number of bytes queued or being written.
    pub fn size_bytes(&self) -> usize {
        self.small.len() + self.large_bytes + self.leaving_bytes
    }

    /// Removes the unsent part of a large message.
    pub fn cancel_large_message(&mut self, id: u64) -> CancelOutcome {
        let Some(place) = self.large.iter().position(|large| large.id == id) else { return CancelOutcome::NotFound };
        let large = self.large.remove(place).expect("the position was just found in the queue");
        self.large_bytes -= large.head.len() + large.payload.len();
        if large.is_begun { CancelOutcome::PartlySent } else { CancelOutcome::Unsent }
    }

    fn is_empty(&self) -> bool {
        self.small.is_empty() && self.large.is_empty() && !self.is_pong_due
    }

    /// Moves the next data to send into `batch`, reusing its buffers.
    fn fill_next_batch(&mut self, batch: &mut WriteBatch) {
        let has_messages = !self.small.is_empty() || !self.large.is_empty();
        if has_messages && !self.closes_when_drained && self.liveness.is_measurement_due(Instant::now()) {
            self.queue_ping();
        }
        if std::mem::take(&mut self.is_pong_due) {
            self.queue_frame(FrameKind::Pong, 0, &[]);
        }
        batch.small.clear();
        batch.small.shrink_to(RETAINED_BUFFER_BYTES);
        std::mem::swap(&mut self.small, &mut batch.small);
        batch.frames.clear();
        for _ in 0..LARGE_FRAMES_PER_BATCH {
            let Some(large) = self.large.pop_front() else { break };
            self.push_large_frame(large, batch);
        }
        let frames: usize = batch.frames.iter().map(|(_, size, head, piece)| size + head.len() + piece.len()).sum();
        self.leaving_bytes = batch.small.len() + frames;
        self.taken += 1;
    }

    /// Adds the next frame of a large message to `batch`.
    fn push_large_frame(&mut self, mut large: LargeMessage, batch: &mut WriteBatch) {
        let size = large.head.len() + large.payload.len();
        let (kind, extra) = match large.is_begun {
            false if size <= BODY_BYTES_MAX => (large.kind, 0),
            false => (FrameKind::Begin, LENGTH_PREFIX_BYTES),
            true => (FrameKind::More, 0),
        };
        let room = BODY_BYTES_MAX - extra;
        let head = large.head.split_to(large.head.len().min(room));
        let piece = large.payload.split_to(large.payload.len().min(room - head.len()));
        let mut header = [0; HEADER_BYTES + LENGTH_PREFIX_BYTES];
        header[..HEADER_BYTES].copy_from_slice(&wire::encode_header(kind, large.id, extra + head.len() + piece.len()));
        header[HEADER_BYTES..]
            .copy_from_slice(&u32::try_from(size).expect("the message size limit fits the length field").to_be_bytes());
        self.large_bytes -= head.len() + piece.len();
        batch.frames.push((header, HEADER_BYTES + extra, head, piece));
        large.is_begun = true;
        if !large.head.is_empty() || !large.payload.is_empty() {
            self.large.push_back(large);
        }
    }
}

/// A connection's state: the send queue, and `T`, in which the client or server side tracks its requests.
pub(super) struct Link<T> {
    state: Mutex<LinkState<T>>,
}

/// The locked state of a [`Link`].
pub(super) struct LinkState<T> {
    pub out: SendQueue,
    pub side: T,
}

/// The frame handling of one side of a connection.
pub(super) trait FrameHandler: Send {
    /// The state shared with the tasks that use the connection.
    type Shared: Send;

    /// The maximum frame body size that is currently accepted, in bytes.
    fn body_max(&self) -> usize;

    /// Whether this side stops reading while its send queue is full. At most one side of a connection may return true.
    fn pauses(&self) -> bool;

    /// Handles a received frame.
    fn receive(&mut self, frame: Frame<'_>) -> impl Future<Output = Result<(), FrameError>> + Send;
}

impl<T: Send> Link<T> {
    pub fn new(side: T) -> Self {
        Link { state: Mutex::new(LinkState { out: SendQueue::new(), side }) }
    }

    fn lock(&self) -> MutexGuard<'_, LinkState<T>> {
        self.state.lock()
    }

    /// Updates the state, and wakes the writer if the writer has work.
    pub(crate) fn with_state<R>(&self, change: impl FnOnce(&mut LinkState<T>) -> R) -> R {
        let (result, writer) = {
            let mut state = self.lock();
            let result = change(&mut state);
            let out = &mut state.out;
            let writer = if out.is_empty() && !out.closes_when_drained { None } else { out.writer.take() };
            out.is_woken |= writer.is_some();
            (result, writer)
        };
        if let Some(writer) = writer {
            writer.wake();
        }
        result
    }

    /// Records the time at which data was received from the peer.
    ///
    /// Also clears the writer's waker, so that frames queued in response cause no needless wakeup. The reader and the
    /// writer run in the same task, which polls the writer right after the reader anyway.
    fn record_receive_time(&self) {
        let mut state = self.lock();
        state.out.liveness.heard_at = Instant::now();
        state.out.writer = None;
    }

    /// Waits until the send queue has data. Returns `None` once the queue is empty and the connection is closing.
    ///
    /// Returns `Some(true)` if the writer was idle and another task has just woken it. More frames may then follow
    /// shortly. Returns `Some(false)` otherwise, for example if the data was queued during the previous write.
    async fn wait_for_queued_data(&self) -> Option<bool> {
        poll_fn(|context| {
            let mut state = self.lock();
            let out = &mut state.out;
            if !out.is_empty() {
                return Poll::Ready(Some(std::mem::take(&mut out.is_woken)));
            }
            if out.closes_when_drained {
                return Poll::Ready(None);
            }
            out.writer = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Writes queued data until the queue is empty and the connection is closing.
    async fn write(&self, mut stream: impl AsyncWrite + Unpin) -> Result<(), FrameError> {
        let broken = |error: std::io::Error| FrameError::Broken(error.to_string());
        let mut batch = WriteBatch::default();
        while let Some(is_woken) = self.wait_for_queued_data().await {
            if is_woken {
                // Let other ready tasks queue their frames first, so that all are sent in one write.
                tokio::task::yield_now().await;
            }
            self.lock().out.fill_next_batch(&mut batch);
            stream.write_all(&batch.small).await.map_err(broken)?;
            for (header, size, head, piece) in batch.frames.drain(..) {
                let mut frame = Buf::chain(&header[..size], head).chain(piece);
                stream.write_all_buf(&mut frame).await.map_err(broken)?;
            }
            // Flush, because TLS may have buffered some of the data.
            stream.flush().await.map_err(broken)?;
            let reader = self.finish_write_batch();
            if let Some(reader) = reader {
                reader.wake();
            }
        }
        // Ignore the error, because the peer may already have disconnected.
        let _ = stream.shutdown().await;
        Ok(())
    }

    /// Records that the current batch was written. Returns the paused reader's waker if the send queue is no longer
    /// full.
    fn finish_write_batch(&self) -> Option<Waker> {
        let mut state = self.lock();
        let out = &mut state.out;
        out.leaving_bytes = 0;
        if out.size_bytes() <= READ_PAUSE_THRESHOLD_BYTES { out.reader.take() } else { None }
    }

    /// Waits while the send queue is full. Meanwhile reads a little ahead into `buffer`, to see the peer's receipts.
    async fn wait_for_capacity(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        buffer: &mut BytesMut,
    ) -> Result<(), FrameError> {
        self.lock().out.is_paused = true;
        let (mut taken, mut taken_at) = (self.lock().out.taken, Instant::now());
        let mut read_ahead_to = buffer.len() + BODY_BYTES_MAX;
        let mut room = pin!(poll_fn(|context| {
            let mut state = self.lock();
            if state.out.size_bytes() <= READ_PAUSE_THRESHOLD_BYTES {
                return Poll::Ready(());
            }
            state.out.reader = Some(context.waker().clone());
            Poll::Pending
        }));
        loop {
            let patience = SEND_STALL_TIMEOUT + self.lock().out.liveness.ordinary_pause();
            let may_read = buffer.len() < read_ahead_to;
            let is_silent = tokio::select! {
                biased;
                () = &mut room => break,
                read = stream.read_buf(buffer), if may_read => {
                    if read.map_err(|error| FrameError::Broken(error.to_string()))? == 0 {
                        read_ahead_to = 0;
                    }
                    false
                }
                () = sleep(patience) => true,
            };
            let now = self.lock().out.taken;
            if std::mem::replace(&mut taken, now) != now {
                taken_at = Instant::now();
            } else if is_silent || taken_at.elapsed() > BATCH_TIME_MAX {
                return Err(FrameError::Broken(
                    "timed out sending RPC responses because the peer is not reading them".to_owned(),
                ));
            }
        }
        let mut state = self.lock();
        state.out.is_paused = false;
        state.out.liveness.heard_at = Instant::now();
        Ok(())
    }

    /// Reads more data into `buffer`. Returns false at the end of the stream.
    async fn fill_buffer(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        buffer: &mut BytesMut,
    ) -> Result<bool, FrameError> {
        if buffer.is_empty() && buffer.capacity() > RETAINED_BUFFER_BYTES {
            *buffer = BytesMut::new();
        }
        let is_full = buffer.len() == buffer.capacity();
        let room =
            if is_full { (2 * buffer.len()).clamp(READ_BUFFER_INITIAL_BYTES, READ_BUFFER_GROWTH_BYTES_MAX) } else { 1 };
        buffer.reserve(room);
        let mut has_partial_frame = !buffer.is_empty();
        let mut read = pin!(stream.read_buf(buffer));
        let read = poll_fn(|context| {
            let (read, progress) = silence::observe(|| read.as_mut().poll(context));
            // Progress without data is part of a TLS record.
            if read.is_pending() && (std::mem::take(&mut has_partial_frame) || progress.is_some()) {
                self.lock().out.record_partial_frame();
            }
            read
        });
        let bytes = read.await.map_err(|error| FrameError::Broken(error.to_string()))?;
        self.record_receive_time();
        Ok(bytes > 0)
    }

    /// Reads frames until the stream ends, and passes them to the frame handler `side`.
    async fn read<S>(&self, mut stream: impl AsyncRead + Unpin, side: &mut S) -> Result<(), FrameError>
    where
        S: FrameHandler<Shared = T>,
    {
        let (mut buffer, started) = (BytesMut::new(), Instant::now());
        let mut is_greeted = false;
        loop {
            if side.pauses() && self.lock().out.size_bytes() > READ_PAUSE_THRESHOLD_BYTES {
                self.wait_for_capacity(&mut stream, &mut buffer).await?;
            } else if !self.fill_buffer(&mut stream, &mut buffer).await? {
                return Ok(());
            }
            if !is_greeted {
                let Some(()) = wire::check_preamble(&buffer)? else { continue };
                buffer.advance(PREAMBLE.len());
                is_greeted = true;
                self.lock().out.liveness.record_preamble(Instant::now(), started.elapsed());
            }
            let mut read = 0;
            while let Some((frame, size)) = wire::parse(&buffer[read..], side.body_max())? {
                read += size;
                match frame.kind {
                    FrameKind::Ping => self.with_state(|state| state.out.queue_pong()),
                    FrameKind::Pong => self.lock().out.liveness.record_pong(Instant::now(), frame.id),
                    _ => side.receive(frame).await?,
                }
            }
            buffer.advance(read);
        }
    }

    /// Pings an idle peer. Resolves when the peer does not respond.
    async fn ping_until_peer_is_silent(&self) -> FrameError {
        loop {
            let heard_at = self.lock().out.liveness.heard_at;
            sleep_until(heard_at + KEEP_ALIVE_INTERVAL).await;
            let is_silent = || {
                let state = self.lock();
                state.out.liveness.heard_at == heard_at && !state.out.is_paused
            };
            if is_silent() {
                self.with_state(|state| state.out.queue_ping());
            }
            // If nothing has arrived during the interval, give the peer time to answer the ping. If data has arrived,
            // the peer is alive, and the loop starts the next interval at once.
            if self.lock().out.liveness.heard_at == heard_at {
                let pause = self.lock().out.liveness.ordinary_pause();
                sleep(KEEP_ALIVE_TIMEOUT + 2 * pause).await;
            }
            if is_silent() {
                return FrameError::Silent;
            }
        }
    }

    /// Reads and writes until the connection ends.
    ///
    /// # Errors
    /// The connection failed. A deliberate close by either side is not an error.
    pub async fn run<S>(&self, stream: Box<dyn Stream>, side: &mut S) -> Result<(), FrameError>
    where
        S: FrameHandler<Shared = T>,
    {
        let (reading, writing) = tokio::io::split(stream);
        let mut read = pin!(self.read(reading, side));
        let mut write = pin!(self.write(writing));
        let mut watch = pin!(self.ping_until_peer_is_silent());
        poll_fn(|context| {
            let read = read.as_mut().poll(context);
            // Always poll the writer after the reader, because the reader may have queued responses or a message that
            // explains a rejection.
            let written = write.as_mut().poll(context);
            match (read, written) {
                (Poll::Ready(ended), _) | (_, Poll::Ready(ended)) => Poll::Ready(ended),
                (Poll::Pending, Poll::Pending) => watch.as_mut().poll(context).map(Err),
            }
        })
        .await
    }
}
