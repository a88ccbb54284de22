//! Tells from QUIC's acknowledgments whether the other side still receives packets, without sending it a request.

use std::time::Duration;

use quinn::ConnectionStats;
use tokio::time::{sleep, timeout};

use crate::Uplink;

/// How often the counters are read while an acknowledgment is expected. quinn has no notification for one.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a packet may stay unacknowledged before its connection counts as unresponsive.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(2);

/// The number of round trips that every wait for an acknowledgment allows.
const ROUND_TRIPS_MAX: u32 = 4;

/// Counts the sent keepalives and stream data, which the other side must acknowledge.
fn frames_to_acknowledge(stats: &ConnectionStats) -> u64 {
    stats.frame_tx.ping + stats.frame_tx.datagram + stats.frame_tx.stream
}

impl Uplink {
    /// Waits for the next acknowledgment. Sends nothing, and never resolves on a closed connection.
    pub async fn until_next_acknowledgment(&self) {
        let before = self.acknowledgments_received();
        while self.acknowledgments_received() == before {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a keepalive or a request has stayed unacknowledged for a few seconds. Sends nothing.
    pub async fn until_unresponsive(&self) {
        loop {
            let before = self.shared.connection.stats();
            sleep(RESPONSE_TIME_MAX).await;
            let after = self.shared.connection.stats();
            if frames_to_acknowledge(&after) > frames_to_acknowledge(&before)
                && after.frame_rx.acks == before.frame_rx.acks
                && timeout(self.extend_for_slow_path(RESPONSE_TIME_MAX), self.until_next_acknowledgment())
                    .await
                    .is_err()
            {
                return;
            }
        }
    }

    /// On the dialing side, waits until the other side has acknowledged a packet that is not part of the handshake.
    pub(crate) async fn exchange_packets_after_handshake(&self) {
        // The acknowledgments of the handshake precede this frame.
        while self.shared.connection.stats().frame_rx.handshake_done == 0 {
            sleep(POLL_INTERVAL).await;
        }
        self.send_keep_alive();
        self.until_next_acknowledgment().await;
    }

    /// Returns `limit`, or several round trips if they take longer.
    pub(crate) fn extend_for_slow_path(&self, limit: Duration) -> Duration {
        limit.max(self.shared.connection.rtt() * ROUND_TRIPS_MAX)
    }

    pub(crate) fn acknowledgments_received(&self) -> u64 {
        self.shared.connection.stats().frame_rx.acks
    }
}
