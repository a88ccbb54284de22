//! Prevents a server from repeatedly responding to a connection attempt that the client has abandoned.
//!
//! A client that has abandoned its attempt answers each packet with a close frame, in an Initial packet of 1,200 bytes.
//! The server cannot distinguish that packet from a new attempt, and answers with a Retry packet. Without a limit,
//! client and server would repeat this exchange once per round trip for up to 10 seconds. The exchange ends as soon as
//! one packet goes unanswered.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use quinn::ConnectionId;
use tokio::time::Instant;

/// The minimum time between two Retry packets for one connection attempt. A client whose Retry packet was lost waits at
/// least a second before it repeats its Initial packet, so this limit does not affect that client.
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(750);

/// The maximum number of connection attempts that `RetryLimiter` remembers. Beyond this, the oldest attempt is
/// forgotten, and may get its next Retry packet early.
const RECORDED_ATTEMPTS_MAX: usize = 256;

/// Limits the rate of Retry packets per connection attempt. Holds the attempts that recently got one, oldest first.
#[derive(Default)]
pub(crate) struct RetryLimiter(VecDeque<(Instant, (SocketAddr, ConnectionId))>);

impl RetryLimiter {
    /// Returns whether the server may send a Retry packet for `attempt` now. If so, records the packet as sent.
    pub fn try_acquire(&mut self, now: Instant, attempt: (SocketAddr, ConnectionId)) -> bool {
        let expired = self.0.partition_point(|(sent, _)| *sent + RETRY_INTERVAL_MIN <= now);
        self.0.drain(..expired);
        if self.0.iter().any(|(_, known)| *known == attempt) {
            return false;
        }
        if self.0.len() == RECORDED_ATTEMPTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((now, attempt));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(id: usize) -> (SocketAddr, ConnectionId) {
        (SocketAddr::from(([192, 0, 2, 1], 8302)), ConnectionId::new(&id.to_be_bytes()))
    }

    #[test]
    fn a_retry_packet_is_sent_again_only_after_a_retransmission_timeout() {
        let mut limit = RetryLimiter::default();
        let start = Instant::now();
        let allowed = [(0, 1), (50, 1), (50, 2), (999, 1)]
            .map(|(ms, id)| limit.try_acquire(start + Duration::from_millis(ms), attempt(id)));
        assert_eq!(allowed, [true, false, true, true]);
    }

    #[test]
    fn memory_stays_bounded_during_a_flood_of_connection_attempts() {
        let mut limit = RetryLimiter::default();
        let now = Instant::now();
        assert!((0..1_000).all(|id| limit.try_acquire(now, attempt(id))));
        assert_eq!(limit.0.len(), RECORDED_ATTEMPTS_MAX);
    }
}
