//! The delay before a WAN connection is dialed again.
//!
//! An outage usually ends soon, and an unanswered attempt costs a few packets. A rejection usually needs an operator,
//! and each one costs a full handshake.

use std::time::Duration;

/// The first delay, which doubles with each failure.
pub(super) const DELAY_MIN: Duration = Duration::from_secs(1);

/// The longest delay after a rejection.
const REJECTED_DELAY_MAX: Duration = Duration::from_secs(15 * 60);

/// For this long after a connection is lost, the delay is at most [`SHORT_OUTAGE_DELAY_MAX`].
const SHORT_OUTAGE: Duration = Duration::from_secs(15 * 60);
const SHORT_OUTAGE_DELAY_MAX: Duration = Duration::from_secs(2);

/// The consecutive failures of one target.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    failures: u32,
    rejections: u32,
}

impl Backoff {
    /// The delay after a rejection. `retry_interval` is the setting `retry_interval_wan`.
    pub fn after_rejection(&mut self, retry_interval: Duration) -> Duration {
        next_delay(&mut self.rejections).min(REJECTED_DELAY_MAX.max(retry_interval))
    }

    /// The delay after any other failure. `outage` is the time since the last connection was lost.
    pub fn after_failure(&mut self, retry_interval: Duration, outage: Option<Duration>) -> Duration {
        let delay = next_delay(&mut self.failures).min(retry_interval.max(DELAY_MIN));
        if outage.is_some_and(|outage| outage < SHORT_OUTAGE) { delay.min(SHORT_OUTAGE_DELAY_MAX) } else { delay }
    }
}

fn next_delay(count: &mut u32) -> Duration {
    let delay = DELAY_MIN * 2_u32.saturating_pow(*count);
    *count = count.saturating_add(1);
    delay
}

/// Between 50% and 100% of a delay, so that servers that failed together do not retry together.
pub(super) fn jittered(delay: Duration, random: u64) -> Duration {
    delay / 1000 * (500 + (random % 501) as u32)
}
