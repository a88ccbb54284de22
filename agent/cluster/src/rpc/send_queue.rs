//! The frames that wait to be sent on one RPC connection. Small messages go first, and bulk data is paced.

use std::collections::VecDeque;
use std::task::Waker;

use bytes::Bytes;
use serde::Serialize;
use tokio::time::Instant;

use super::liveness::Liveness;
use super::pacing::SendWindow;
use super::wire::{self, Frame, FrameKind, HEADER_BYTES, LENGTH_PREFIX_BYTES, PREAMBLE, RECEIPT_ID};

/// The maximum number of frames from large messages in one write batch. The limit keeps large messages from delaying
/// small ones.
const LARGE_FRAMES_PER_BATCH: usize = 4;

/// The capacity that an empty buffer retains, in bytes.
pub(super) const RETAINED_BUFFER_BYTES: usize = 64 << 10;

/// The send queue.
pub(super) struct SendQueue {
    small: Vec<u8>,
    large: VecDeque<LargeMessage>,
    large_bytes: usize,
    /// The size of the batch that is being written.
    pub leaving_bytes: usize,
    /// The number of batches taken from the queue.
    taken: u64,
    is_pong_due: bool,
    is_receipt_due: bool,
    /// The total size of the bulk frames that have arrived.
    received_bytes: u64,
    window: SendWindow,
    /// Whether the reader has stopped, so that no receipt could open the window.
    pub misses_receipts: bool,
    /// Whether the connection closes once the queue is empty.
    pub closes_when_drained: bool,
    pub writer: Option<Waker>,
    /// Set when a newly queued message wakes the idle writer, `Link::write`. The writer then yields once before it
    /// writes. That gives other tasks a chance to queue their messages, so that all are sent in one write.
    pub is_woken: bool,
    pub reader: Option<Waker>,
    pub is_paused: bool,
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
pub(super) struct WriteBatch {
    pub small: Vec<u8>,
    pub frames: Vec<([u8; HEADER_BYTES + LENGTH_PREFIX_BYTES], usize, Bytes, Bytes)>,
}

impl SendQueue {
    pub fn new() -> Self {
        SendQueue {
            small: PREAMBLE.to_vec(),
            large: VecDeque::new(),
            large_bytes: 0,
            leaving_bytes: 0,
            taken: 0,
            is_pong_due: false,
            is_receipt_due: false,
            received_bytes: 0,
            window: SendWindow::new(Instant::now()),
            misses_receipts: false,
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
        let encoded = postcard::serialize_with_flavor(head, std::mem::take(&mut self.small));
        self.small = encoded.expect("RPC headers are serializable");
        let size = self.small.len() - begin - HEADER_BYTES;
        if !kind.is_bulk(size + payload.len()) {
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
        self.queue_large_message(kind, id, head, payload);
    }

    /// Queues a chunk of a streamed payload, or its end. These frames keep their order.
    pub fn queue_stream_frame(&mut self, kind: FrameKind, id: u64, body: Bytes) {
        if kind.is_bulk(body.len()) || self.has_large_message(id) {
            self.queue_large_message(kind, id, Bytes::new(), body);
        } else {
            self.queue_frame(kind, id, &body);
        }
    }

    /// The size of bulk frames that suits the link. The queue cannot split a chunk, because each one takes a credit.
    pub fn bulk_frame_bytes(&self) -> usize {
        self.window.frame_bytes(Instant::now())
    }

    /// Whether bulk data of request `id` waits for the link.
    pub fn has_large_message(&self, id: u64) -> bool {
        self.large.iter().rev().any(|large| large.id == id)
    }

    fn queue_large_message(&mut self, kind: FrameKind, id: u64, head: Bytes, payload: Bytes) {
        self.large_bytes += head.len() + payload.len();
        self.large.push_back(LargeMessage { kind, id, is_begun: false, head, payload });
    }

    /// Queues a control frame.
    pub fn queue_frame(&mut self, kind: FrameKind, id: u64, body: &[u8]) {
        self.small.extend_from_slice(&wire::encode_header(kind, id, body.len()));
        self.small.extend_from_slice(body);
    }

    pub fn queue_ping(&mut self) {
        self.liveness.record_ping(Instant::now());
        self.queue_frame(FrameKind::Ping, RECEIPT_ID, &[]);
    }

    pub fn record_partial_frame(&mut self) {
        self.is_receipt_due |= self.liveness.record_partial_frame(Instant::now());
    }

    /// Handles the arrival of a ping, a pong or a bulk frame.
    pub fn record_frame(&mut self, Frame { kind, id, body }: Frame<'_>) {
        let now = Instant::now();
        match (kind, id.checked_sub(RECEIPT_ID)) {
            // One pong answers all outstanding pings.
            (FrameKind::Ping, _) => self.is_pong_due = true,
            (FrameKind::Pong, None) => self.liveness.record_pong(now),
            (FrameKind::Pong, Some(total)) => {
                self.liveness.record_transfer(now);
                self.window.record_receipt(now, total);
            }
            _ => {
                self.liveness.record_transfer(now);
                self.received_bytes += body.len() as u64;
                self.is_receipt_due = true;
            }
        }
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

    /// Removes the unsent part of a large message or of a stream.
    pub fn cancel_large_message(&mut self, id: u64) -> CancelOutcome {
        let mut outcome = CancelOutcome::NotFound;
        self.large.retain(|large| {
            if large.id == id {
                self.large_bytes -= large.head.len() + large.payload.len();
                outcome = if large.is_begun { CancelOutcome::PartlySent } else { CancelOutcome::Unsent };
            }
            large.id != id
        });
        outcome
    }

    /// Whether anything can be sent now.
    pub fn is_ready(&self) -> bool {
        !self.small.is_empty() || self.is_pong_due || self.is_receipt_due || self.may_send_large()
    }

    fn may_send_large(&self) -> bool {
        !self.large.is_empty()
            && (self.misses_receipts || self.closes_when_drained || self.window.is_open(Instant::now()))
    }

    /// Moves the next data to send into `batch`, reusing its buffers.
    pub fn fill_next_batch(&mut self, batch: &mut WriteBatch) {
        let has_messages = !self.small.is_empty() || !self.large.is_empty();
        if has_messages && !self.closes_when_drained && self.liveness.is_measurement_due(Instant::now()) {
            self.queue_ping();
        }
        if std::mem::take(&mut self.is_pong_due) {
            self.queue_frame(FrameKind::Pong, 0, &[]);
        }
        if std::mem::take(&mut self.is_receipt_due) {
            self.queue_frame(FrameKind::Pong, RECEIPT_ID + self.received_bytes, &[]);
        }
        batch.small.clear();
        batch.small.shrink_to(RETAINED_BUFFER_BYTES);
        std::mem::swap(&mut self.small, &mut batch.small);
        batch.frames.clear();
        while batch.frames.len() < LARGE_FRAMES_PER_BATCH
            && self.may_send_large()
            && let Some(large) = self.large.pop_front()
        {
            self.push_large_frame(large, batch);
        }
        let frames: usize = batch.frames.iter().map(|(_, size, head, piece)| size + head.len() + piece.len()).sum();
        self.leaving_bytes = batch.small.len() + frames;
        self.taken += 1;
    }

    /// Adds the next frame of a large message to `batch`.
    fn push_large_frame(&mut self, mut large: LargeMessage, batch: &mut WriteBatch) {
        let size = large.head.len() + large.payload.len();
        let now = Instant::now();
        let frame_bytes = if large.kind == FrameKind::Whole { self.window.frame_bytes(now) } else { size };
        let (kind, extra) = match large.is_begun {
            false if size <= frame_bytes => (large.kind, 0),
            false => (FrameKind::Begin, LENGTH_PREFIX_BYTES),
            true => (FrameKind::More, 0),
        };
        let room = frame_bytes - extra;
        let head = large.head.split_to(large.head.len().min(room));
        let piece = large.payload.split_to(large.payload.len().min(room - head.len()));
        let body_bytes = extra + head.len() + piece.len();
        if kind.is_bulk(body_bytes) {
            self.window.record_sent(now, body_bytes);
        }
        let mut header = [0; HEADER_BYTES + LENGTH_PREFIX_BYTES];
        header[..HEADER_BYTES].copy_from_slice(&wire::encode_header(kind, large.id, body_bytes));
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
