//! Uses QUIC's acknowledgments to detect whether the other side still receives packets, without sending a request.

use std::time::Duration;

use agent_runtime::silence;
use tokio::time::sleep;

use crate::Uplink;

/// The interval for polling the connection's counters while an acknowledgment is expected. quinn has no notification
/// for acknowledgments.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Uplink {
    /// Waits for the next acknowledgment. Sends nothing, and never resolves on a closed connection.
    pub async fn wait_for_next_acknowledgment(&self) {
        self.wait_for_acknowledgments_beyond(self.acknowledgments_received()).await;
    }

    async fn wait_for_acknowledgments_beyond(&self, count: u64) {
        while self.acknowledgments_received() == count {
            sleep(POLL_INTERVAL).await;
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
        // The response can arrive on another thread before `send_keep_alive` returns.
        let before = self.acknowledgments_received();
        self.send_keep_alive();
        self.wait_for_acknowledgments_beyond(before).await;
    }

    /// Adds the time that retransmissions may take on this connection to `limit`. The addition is bounded.
    pub fn extend_timeout_for_rtt(&self, limit: Duration) -> Duration {
        limit + silence::ordinary_pause(self.rtt())
    }

    pub(crate) fn acknowledgments_received(&self) -> u64 {
        self.shared.connection.stats().frame_rx.acks
    }
}
