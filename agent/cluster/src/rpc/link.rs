//! The I/O task of one RPC connection, on either side.
//!
//! Senders add frames to [`SendQueue`] and wake the task. The task yields once, so that all ready frames are sent in
//! one write. The task also handles ordering, keep-alives and backpressure. [`FrameHandler`], implemented in `calls.rs`
//! and `serving.rs`, interprets the frames.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::Duration;

use agent_core::forwarding::timeouts::{PING_SILENCE, PONG_SILENCE};
use agent_runtime::env::Stream;
use agent_runtime::silence;
use bytes::{Buf, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until};

use super::frame::FrameError;
use super::send_queue::{RETAINED_BUFFER_BYTES, SendQueue, WriteBatch};
use super::wire::{self, BODY_BYTES_MAX, Frame, FrameKind, PREAMBLE, RECEIPT_ID};

/// The timeout for a peer that reads none of the queued data.
const SEND_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for which a peer's receipts excuse that no write batch completes.
const BATCH_TIME_MAX: Duration = Duration::from_secs(600);

/// The send queue size in bytes above which this side stops reading the peer's requests.
const READ_PAUSE_THRESHOLD_BYTES: usize = 1 << 20;

/// The initial size of the read buffer.
const READ_BUFFER_INITIAL_BYTES: usize = 8 << 10;

/// The maximum number of bytes by which the read buffer grows at a time. This is about twice the maximum size of a
/// frame, so one read can get a whole frame and the start of the next.
const READ_BUFFER_GROWTH_BYTES_MAX: usize = 128 << 10;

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

    /// Called when a bulk frame, or part of any frame, has arrived.
    fn note_transfer(&self) {}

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
            let writer = if out.is_ready() || out.closes_when_drained { out.writer.take() } else { None };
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
            if out.is_ready() {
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
        let mut taken = self.lock().out.batch_count();
        let mut taken_at = Instant::now();
        let mut scanned = 0;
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
            self.lock().out.misses_receipts = !may_read;
            let is_silent = tokio::select! {
                biased;
                () = &mut room => break,
                read = stream.read_buf(buffer), if may_read => {
                    if read.map_err(|error| FrameError::Broken(error.to_string()))? == 0 {
                        read_ahead_to = 0;
                    }
                    scanned += self.apply_receipts(&buffer[scanned..])?;
                    false
                }
                () = sleep(patience) => true,
            };
            let now = self.lock().out.batch_count();
            if std::mem::replace(&mut taken, now) != now {
                taken_at = Instant::now();
            } else if is_silent || taken_at.elapsed() > BATCH_TIME_MAX {
                return Err(FrameError::Broken(
                    "timed out sending RPC responses because the peer is not reading them".to_owned(),
                ));
            }
        }
        let mut state = self.lock();
        (state.out.is_paused, state.out.misses_receipts) = (false, false);
        state.out.liveness.heard_at = Instant::now();
        Ok(())
    }

    /// Applies the receipts among the complete frames of `bytes`, and returns the size of those frames. Reading a receipt
    /// again later does no harm.
    fn apply_receipts(&self, bytes: &[u8]) -> Result<usize, FrameError> {
        let mut scanned = 0;
        while let Some((frame, size)) = wire::parse(&bytes[scanned..], BODY_BYTES_MAX)? {
            scanned += size;
            if frame.kind == FrameKind::Pong && frame.id >= RECEIPT_ID {
                self.lock().out.record_frame(frame);
            }
        }
        Ok(scanned)
    }

    /// Reads more data into `buffer`. Returns false at the end of the stream.
    async fn fill_buffer(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        buffer: &mut BytesMut,
        side: &mut impl FrameHandler,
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
        let read = poll_fn(move |context| {
            let (read, progress) = silence::observe(|| read.as_mut().poll(context));
            // Progress without data is part of a TLS record.
            if read.is_pending() && (std::mem::take(&mut has_partial_frame) || progress.is_some()) {
                self.lock().out.record_partial_frame();
                side.note_transfer();
            }
            read
        });
        let bytes = read.await.map_err(|error| match error.kind() {
            // The text of rustls is a link to its manual.
            std::io::ErrorKind::UnexpectedEof => FrameError::Broken("the other side closed it".to_owned()),
            _ => FrameError::Broken(error.to_string()),
        })?;
        self.record_receive_time();
        Ok(bytes > 0)
    }

    /// Reads frames until the stream ends, and passes them to the frame handler `side`.
    async fn read<S>(&self, mut stream: impl AsyncRead + Unpin, side: &mut S) -> Result<(), FrameError>
    where
        S: FrameHandler<Shared = T>,
    {
        let mut buffer = BytesMut::new();
        let started = Instant::now();
        let mut is_greeted = false;
        loop {
            if side.pauses() && self.lock().out.size_bytes() > READ_PAUSE_THRESHOLD_BYTES {
                self.wait_for_capacity(&mut stream, &mut buffer).await?;
            } else if !self.fill_buffer(&mut stream, &mut buffer, side).await? {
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
                let is_for_link = matches!(frame.kind, FrameKind::Ping | FrameKind::Pong);
                let is_bulk = frame.kind.is_bulk(frame.body.len());
                if is_for_link || is_bulk {
                    self.lock().out.record_frame(frame);
                }
                if is_bulk {
                    side.note_transfer();
                }
                if !is_for_link {
                    side.receive(frame).await?;
                }
            }
            buffer.advance(read);
        }
    }

    /// Pings an idle peer. Resolves when the peer does not respond.
    async fn ping_until_peer_is_silent(&self) -> FrameError {
        loop {
            let heard_at = self.lock().out.liveness.heard_at;
            sleep_until(heard_at + PING_SILENCE).await;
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
                sleep(PONG_SILENCE + 2 * pause).await;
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
