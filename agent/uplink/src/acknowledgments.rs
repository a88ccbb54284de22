//! Uses QUIC's acknowledgments to detect whether the other side still receives packets, without sending a request.

use std::time::Duration;

use quinn::ConnectionStats;
use tokio::time::{sleep, timeout};

use crate::Uplink;

/// The interval for polling the connection's counters while an acknowledgment is expected. quinn has no notification
/// for acknowledgments.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a packet may stay unacknowledged before its connection counts as unresponsive.
const ACKNOWLEDGMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum timeout for an acknowledgment, in round trips.
const ACK_TIMEOUT_RTT_MULTIPLIER: u32 = 4;

/// Counts the keepalive and stream frames that have been sent. The other side must acknowledge these frames.
fn frames_to_acknowledge(stats: &ConnectionStats) -> u64 {
    stats.frame_tx.ping + stats.frame_tx.datagram + stats.frame_tx.stream
}

impl Uplink {
    /// Waits for the next acknowledgment. Sends nothing, and never resolves on a closed connection.
    pub async fn wait_for_next_acknowledgment(&self) {
        let before = self.acknowledgments_received();
        while self.acknowledgments_received() == before {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a keepalive or a request has stayed unacknowledged for a few seconds. Sends nothing.
    pub async fn wait_until_unresponsive(&self) {
        loop {
            let before = self.shared.connection.stats();
            sleep(ACKNOWLEDGMENT_TIMEOUT).await;
            let after = self.shared.connection.stats();
            if frames_to_acknowledge(&after) > frames_to_acknowledge(&before)
                && after.frame_rx.acks == before.frame_rx.acks
                && timeout(self.extend_timeout_for_rtt(ACKNOWLEDGMENT_TIMEOUT), self.wait_for_next_acknowledgment())
                    .await
                    .is_err()
            {
                return;
            }
        }
    }

    /// On the dialing side, tests that packets still get through after the handshake. Sends a keepalive, and waits for
    /// the other side's acknowledgment.
    pub(crate) async fn ping_after_handshake(&self) {
        // Wait for the `HANDSHAKE_DONE` frame first. It arrives after the handshake's acknowledgments, so none of those
        // can be mistaken for the response to the keepalive.
        while self.shared.connection.stats().frame_rx.handshake_done == 0 {
            sleep(POLL_INTERVAL).await;
        }
        self.send_keep_alive();
        self.wait_for_next_acknowledgment().await;
    }

    /// Returns `limit` or the duration of several round trips, whichever is longer.
    pub(crate) fn extend_timeout_for_rtt(&self, limit: Duration) -> Duration {
        limit.max(self.shared.connection.rtt() * ACK_TIMEOUT_RTT_MULTIPLIER)
    }

    pub(crate) fn acknowledgments_received(&self) -> u64 {
        self.shared.connection.stats().frame_rx.acks
    }
}
