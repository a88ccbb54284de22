//! Detects a dead hub server sooner than QUIC's idle timer, which is slow because the first unanswered keepalive
//! restarts it.

use std::time::Duration;

use tokio::time::sleep;

use crate::Uplink;
use crate::connection::SILENCE_CLOSE_REASON;

/// How long a keepalive may stay unanswered. QUIC retransmits the keepalive several times during this period.
const KEEPALIVE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Uplink {
    /// Closes the connection once a keepalive goes unanswered, and returns the close reason. `keep_alive` is the
    /// interval that the connection was dialed with.
    pub async fn close_when_silent(&self, keep_alive: Duration) -> String {
        let interval = self.keep_alive_interval(keep_alive);
        let (mut received, mut silence) = (self.traffic_counters().bytes_received, Duration::ZERO);
        while silence < interval + KEEPALIVE_RESPONSE_TIMEOUT {
            sleep(CHECK_INTERVAL).await;
            let before = std::mem::replace(&mut received, self.traffic_counters().bytes_received);
            silence = if received == before { silence + CHECK_INTERVAL } else { Duration::ZERO };
        }
        self.close(SILENCE_CLOSE_REASON);
        self.closed().await
    }
}
