//! Divides the data of a stream into transfers, such as the responses on a connection that a proxy reuses.
//!
//! The data is encrypted, so only its timing shows where a transfer begins: after a pause that flow control did not
//! cause.

use std::time::Duration;

use tokio::time::Instant;

const SHORT_MESSAGE_BYTES_MAX: usize = 64 << 10;
const START_BYTES: usize = 8 << 10;
const PAGE_BYTES: usize = 256 << 10;

const PAUSE: Duration = Duration::from_secs(1);

/// A tunnel's credit takes two bytes, and a TLS record more than this. A stream that resumes after receiving so little
/// was waiting for credit.
const CREDIT_BYTES_MAX: usize = 16;

/// How far the transfer of a tunnel has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The first bytes, which suffice for a TLS handshake and a small request or response.
    Start,
    /// The size of a web page.
    Page,
    /// A long download or upload.
    Bulk,
}

/// What a stream is currently sending.
#[derive(Default)]
pub(crate) struct Transfer {
    sent_bytes: usize,
    /// Since when the stream has had nothing to write.
    idle_since: Option<Instant>,
    read_bytes_since_write: usize,
}

impl Transfer {
    /// Begins a new transfer if a write at `now` ends a pause. Returns whether it did.
    pub fn restart_after_pause(&mut self, now: Instant) -> bool {
        let waited_for_credit = (1..=CREDIT_BYTES_MAX).contains(&self.read_bytes_since_write);
        let is_new = !waited_for_credit && self.idle_since.is_some_and(|since| now - since >= PAUSE);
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
            ..START_BYTES => Phase::Start,
            START_BYTES..PAGE_BYTES => Phase::Page,
            _ => Phase::Bulk,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the phase in which a stream continues after it has sent 1 MiB, seen `event` and waited for `wait`.
    fn phase_after(event: impl FnOnce(&mut Transfer), wait: Duration) -> Phase {
        let (mut transfer, now) = (Transfer::default(), Instant::now());
        transfer.record_write(1 << 20, now);
        event(&mut transfer);
        transfer.restart_after_pause(now + wait);
        transfer.phase()
    }

    #[test]
    fn the_next_response_on_a_reused_tunnel_is_a_new_transfer() {
        assert_eq!(phase_after(|transfer| transfer.record_read(100), PAUSE), Phase::Start);
    }

    #[test]
    fn a_transfer_ends_only_after_a_pause() {
        assert_eq!([phase_after(|_| {}, PAUSE / 2), phase_after(|_| {}, PAUSE)], [Phase::Bulk, Phase::Start]);
    }

    #[test]
    fn waiting_for_a_slow_reader_does_not_begin_a_new_transfer() {
        assert_eq!(phase_after(|transfer| transfer.record_read(2), PAUSE * 10), Phase::Bulk);
        assert_eq!(phase_after(Transfer::record_blocked_write, PAUSE * 10), Phase::Bulk);
    }
}
