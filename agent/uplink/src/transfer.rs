//! Divides the data of a stream into transfers, such as the responses on a connection that a proxy reuses.
//!
//! The data is encrypted, so only its timing shows where a transfer begins. A new transfer begins after any pause that
//! was not caused by flow control.

use std::time::Duration;

use tokio::time::Instant;

const SHORT_MESSAGE_BYTES_MAX: usize = 64 << 10;
const START_PHASE_END_BYTES: usize = 8 << 10;
const PAGE_PHASE_END_BYTES: usize = 256 << 10;

const NEW_TRANSFER_IDLE_THRESHOLD: Duration = Duration::from_secs(1);

/// A pause is attributed to flow control if the stream receives between 1 and this many bytes during the pause. A
/// tunnel's flow control credit message is 2 bytes long, whereas a TLS record is longer than this limit.
const CREDIT_MESSAGE_BYTES_MAX: usize = 16;

/// The progress of a tunnel's current transfer, by the number of bytes sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The first bytes, which suffice for a TLS handshake and a small request or response.
    Start,
    /// The following bytes, up to the size of a web page.
    Page,
    /// A long download or upload.
    Bulk,
}

/// The transfer that a stream is currently sending.
#[derive(Default)]
pub(crate) struct Transfer {
    sent_bytes: usize,
    /// The time at which the stream ran out of data to write.
    idle_since: Option<Instant>,
    read_bytes_since_write: usize,
}

impl Transfer {
    /// Begins a new transfer if a write at `now` ends a pause. Returns whether it did.
    pub fn restart_after_pause(&mut self, now: Instant) -> bool {
        let waited_for_credit = (1..=CREDIT_MESSAGE_BYTES_MAX).contains(&self.read_bytes_since_write);
        let is_new =
            !waited_for_credit && self.idle_since.is_some_and(|since| now - since >= NEW_TRANSFER_IDLE_THRESHOLD);
        if is_new {
            *self = Transfer::default();
        }
        is_new
    }

    pub fn record_write(&mut self, bytes: usize, now: Instant) {
        let sent_bytes = self.sent_bytes.saturating_add(bytes);
        *self = Transfer { sent_bytes, idle_since: Some(now), read_bytes_since_write: 0 };
    }

    pub fn record_blocked_write(&mut self) {
        self.idle_since = None;
    }

    pub fn record_read(&mut self, bytes: usize) {
        self.read_bytes_since_write = self.read_bytes_since_write.saturating_add(bytes);
    }

    pub fn is_short_message(&self) -> bool {
        self.sent_bytes <= SHORT_MESSAGE_BYTES_MAX
    }

    pub fn phase(&self) -> Phase {
        match self.sent_bytes {
            ..START_PHASE_END_BYTES => Phase::Start,
            START_PHASE_END_BYTES..PAGE_PHASE_END_BYTES => Phase::Page,
            _ => Phase::Bulk,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a write of 1 MiB, then `event`, then a delay of `wait`. Returns the phase of the stream's next write.
    fn phase_after(event: impl FnOnce(&mut Transfer), wait: Duration) -> Phase {
        let (mut transfer, now) = (Transfer::default(), Instant::now());
        transfer.record_write(1 << 20, now);
        event(&mut transfer);
        transfer.restart_after_pause(now + wait);
        transfer.phase()
    }

    #[test]
    fn the_next_response_on_a_reused_tunnel_is_a_new_transfer() {
        assert_eq!(phase_after(|transfer| transfer.record_read(100), NEW_TRANSFER_IDLE_THRESHOLD), Phase::Start);
    }

    #[test]
    fn a_transfer_ends_only_after_a_pause() {
        assert_eq!(
            [phase_after(|_| {}, NEW_TRANSFER_IDLE_THRESHOLD / 2), phase_after(|_| {}, NEW_TRANSFER_IDLE_THRESHOLD)],
            [Phase::Bulk, Phase::Start]
        );
    }

    #[test]
    fn waiting_for_a_slow_reader_does_not_begin_a_new_transfer() {
        assert_eq!(phase_after(|transfer| transfer.record_read(2), NEW_TRANSFER_IDLE_THRESHOLD * 10), Phase::Bulk);
        assert_eq!(phase_after(Transfer::record_blocked_write, NEW_TRANSFER_IDLE_THRESHOLD * 10), Phase::Bulk);
    }
}
