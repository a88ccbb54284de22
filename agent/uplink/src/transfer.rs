//! Divides the data of a stream into transfers. For example, if a proxy reuses a connection for several requests, each
//! response is one transfer.
//!
//! The data is encrypted, so only its timing shows where a transfer begins. A new transfer begins after any pause that
//! was not caused by flow control.

use std::time::Duration;

use tokio::time::Instant;

use crate::TUNNEL_WINDOW_MIN;

const SHORT_MESSAGE_BYTES_MAX: usize = 64 << 10;
const START_PHASE_BYTES_MAX: usize = 8 << 10;
const MEDIUM_PHASE_BYTES_MAX: usize = 256 << 10;

/// An idle tunnel has credit for at least this much, so a download leaves the phase without waiting for its reader.
const SMALL_PHASE_BYTES_MAX: usize = TUNNEL_WINDOW_MIN as usize / 4 * 3;

const TRANSFER_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum size of received data that is assumed to be a flow control message. Such a message allows this side to
/// send more, and has 2 bytes. Application data arrives in TLS records, which are longer than this limit.
///
/// A stream that stops writing for a while has normally finished its request or response (its transfer). But if it
/// receives a flow control message in the meantime, it was only waiting for permission to send, and the same transfer
/// continues.
const CREDIT_MESSAGE_BYTES_MAX: usize = 16;

/// How far a tunnel's current transfer has progressed. The phase depends on the number of bytes sent so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferPhase {
    /// The first bytes of a transfer, which suffice for a TLS handshake and a small request or response.
    Start,
    /// The transfer has passed `START_PHASE_BYTES_MAX`, but has not used up its credit. It is probably complete.
    Small,
    /// The transfer has passed `SMALL_PHASE_BYTES_MAX`, but is still no larger than a web page.
    Medium,
    /// A long download or upload.
    Bulk,
}

/// Tracks a stream's current transfer: a run of writes without a long pause, such as one response.
#[derive(Default)]
pub(crate) struct TransferTracker {
    sent_bytes: usize,
    /// The time at which the stream ran out of data to write.
    idle_since: Option<Instant>,
    read_bytes_since_write: usize,
}

impl TransferTracker {
    /// Detects whether the write at `now` begins a new request or response (a transfer). If so, resets the tracker and
    /// returns `true`. Call this before each write.
    ///
    /// A long enough pause in writing marks a new transfer. A pause that was caused by flow control does not.
    pub fn begin_new_transfer_if_idle(&mut self, now: Instant) -> bool {
        let waited_for_credit = (1..=CREDIT_MESSAGE_BYTES_MAX).contains(&self.read_bytes_since_write);
        let is_new = !waited_for_credit && self.idle_since.is_some_and(|since| now - since >= TRANSFER_IDLE_TIMEOUT);
        if is_new {
            *self = TransferTracker::default();
        }
        is_new
    }

    pub fn record_write(&mut self, bytes: usize, now: Instant) {
        let sent_bytes = self.sent_bytes.saturating_add(bytes);
        *self = TransferTracker { sent_bytes, idle_since: Some(now), read_bytes_since_write: 0 };
    }

    pub fn record_blocked_write(&mut self) {
        self.idle_since = None;
    }

    pub fn record_read(&mut self, bytes: usize) {
        self.read_bytes_since_write = self.read_bytes_since_write.saturating_add(bytes);
    }

    pub fn is_sending_short_message(&self) -> bool {
        self.sent_bytes <= SHORT_MESSAGE_BYTES_MAX
    }

    pub fn phase(&self) -> TransferPhase {
        match self.sent_bytes {
            ..START_PHASE_BYTES_MAX => TransferPhase::Start,
            START_PHASE_BYTES_MAX..SMALL_PHASE_BYTES_MAX => TransferPhase::Small,
            SMALL_PHASE_BYTES_MAX..MEDIUM_PHASE_BYTES_MAX => TransferPhase::Medium,
            _ => TransferPhase::Bulk,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a write of 1 MiB, then `event`, then a delay of `wait`. Returns the resulting `TransferPhase`: `Start`
    /// if the next write begins a new transfer, and `Bulk` if it continues the first one.
    fn phase_after(event: impl FnOnce(&mut TransferTracker), wait: Duration) -> TransferPhase {
        let mut transfer = TransferTracker::default();
        let now = Instant::now();
        transfer.record_write(1 << 20, now);
        event(&mut transfer);
        transfer.begin_new_transfer_if_idle(now + wait);
        transfer.phase()
    }

    #[test]
    fn the_next_response_on_a_reused_tunnel_starts_a_new_transfer() {
        assert_eq!(phase_after(|transfer| transfer.record_read(100), TRANSFER_IDLE_TIMEOUT), TransferPhase::Start);
    }

    #[test]
    fn a_new_transfer_starts_after_the_idle_timeout() {
        assert_eq!(
            [phase_after(|_| {}, TRANSFER_IDLE_TIMEOUT / 2), phase_after(|_| {}, TRANSFER_IDLE_TIMEOUT)],
            [TransferPhase::Bulk, TransferPhase::Start]
        );
    }

    #[test]
    fn waiting_for_a_slow_reader_does_not_start_a_new_transfer() {
        assert_eq!(phase_after(|transfer| transfer.record_read(2), TRANSFER_IDLE_TIMEOUT * 10), TransferPhase::Bulk);
        assert_eq!(phase_after(TransferTracker::record_blocked_write, TRANSFER_IDLE_TIMEOUT * 10), TransferPhase::Bulk);
    }
}
