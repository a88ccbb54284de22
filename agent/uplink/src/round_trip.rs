//! The round-trip time of a connection, including a queue that has just filled.
//!
//! A download can raise the round trip of a narrow link from milliseconds to seconds. QUIC's estimate follows only when
//! the delayed acknowledgments arrive. Until then, the time that a probe has waited behind arriving data stands for it.

use std::time::Duration;

use parking_lot::Mutex;
use quinn::Connection;
use tokio::sync::Notify;

use crate::Uplink;

/// Smaller changes of the round-trip time do not matter to any timeout.
const NOTABLE_CHANGE_MIN: Duration = Duration::from_millis(200);

/// The measurements of a connection's probes.
#[derive(Default)]
pub(crate) struct RoundTrip {
    /// How long the latest probe has waited behind arriving data.
    queue_delay: Mutex<Duration>,
    measured: Notify,
}

impl RoundTrip {
    pub fn estimate(&self, connection: &Connection) -> Duration {
        connection.rtt().max(*self.queue_delay.lock())
    }

    /// Records the wait of a probe that is still unanswered.
    pub fn record_waiting(&self, delay: Duration) {
        let earlier = *self.queue_delay.lock();
        self.record(delay.max(earlier));
    }

    /// Records the wait of a probe that has ended.
    pub fn record(&self, delay: Duration) {
        *self.queue_delay.lock() = delay;
        self.measured.notify_one();
    }
}

impl Uplink {
    /// The round-trip time that a request has to expect.
    pub fn rtt(&self) -> Duration {
        self.shared.round_trip.estimate(&self.shared.connection)
    }

    /// Waits until a probe finds that [`Uplink::rtt`] has changed by a factor of 3.
    pub async fn wait_for_rtt_change(&self) {
        let before = self.rtt();
        while self.rtt().abs_diff(before) < NOTABLE_CHANGE_MIN.max(2 * self.rtt().min(before)) {
            self.shared.round_trip.measured.notified().await;
        }
    }
}
