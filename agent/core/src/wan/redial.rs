//! The delay before a WAN connection is dialed again.
//!
//! The delay is short during an outage, because an outage usually ends soon and an unanswered attempt costs only a few
//! packets. The delay is longer after a rejection, because an operator usually has to fix the cause and each rejected
//! attempt costs a full handshake.

use std::time::Duration;

use crate::backoff::Backoff;

/// The first delay, which doubles with each failure.
pub(super) const DELAY_MIN: Duration = Duration::from_secs(1);

/// The longest delay after a rejection.
const DELAY_AFTER_REJECTION_MAX: Duration = Duration::from_secs(15 * 60);

/// For this long after a connection is lost, the delay between dial attempts is at most
/// [`DELAY_DURING_SHORT_OUTAGE_MAX`].
const SHORT_OUTAGE_THRESHOLD: Duration = Duration::from_secs(15 * 60);
const DELAY_DURING_SHORT_OUTAGE_MAX: Duration = Duration::from_secs(2);

/// The delay after a failed attempt to add a route to a reachable datacenter. Such attempts never succeed between two
/// NATs, so they soon become rare. `failing_for` is the time since the first failure.
pub(super) fn optional_delay(failing_for: Duration) -> Duration {
    (failing_for * 3).clamp(DELAY_MIN * 2, Duration::from_secs(12 * 3600))
}

/// The delay after a failure at an address that has never worked, while its datacenter is unreachable.
pub(super) fn unproven_delay(outage: Duration) -> Duration {
    (outage / 4).clamp(DELAY_MIN, Duration::from_secs(3600))
}

/// The consecutive failures of one target.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RedialBackoff {
    failures: u32,
    rejections: u32,
}

impl RedialBackoff {
    /// The delay after a rejection. `retry_interval` is the setting `retry_interval_wan`.
    pub fn delay_after_rejection(&mut self, retry_interval: Duration) -> Duration {
        advance_backoff(&mut self.rejections, DELAY_AFTER_REJECTION_MAX.max(retry_interval))
    }

    /// Returns the delay after a failure other than a rejection. `outage` is the time since the last connection was
    /// lost.
    pub fn delay_after_failure(&mut self, retry_interval: Duration, outage: Option<Duration>) -> Duration {
        let delay = advance_backoff(&mut self.failures, retry_interval.max(DELAY_MIN));
        if outage.is_some_and(|outage| outage < SHORT_OUTAGE_THRESHOLD) {
            delay.min(DELAY_DURING_SHORT_OUTAGE_MAX)
        } else {
            delay
        }
    }
}

fn advance_backoff(count: &mut u32, maximum: Duration) -> Duration {
    let delay = Backoff::new(DELAY_MIN, maximum).delay_after_doublings(*count);
    *count = count.saturating_add(1);
    delay
}
