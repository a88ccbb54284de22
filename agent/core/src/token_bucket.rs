//! The token bucket behind every rate limit.

use crate::Instant;

/// A sustained rate with a burst allowance.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rate {
    /// Events per second.
    pub per_second: f64,
    /// The number of events allowed at once after an idle period.
    pub burst: f64,
}

/// The state of one rate limit. Each event takes one token from the bucket, and the bucket refills over time. A new
/// bucket is full, so it allows a full burst.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokenBucket {
    used: f64,
    updated: Instant,
}

impl TokenBucket {
    /// Counts one event if `rate` allows it. Rejected events are not counted.
    pub fn try_take(&mut self, rate: Rate, now: Instant) -> bool {
        let refill = now.saturating_since(self.updated).as_secs_f64() * rate.per_second;
        self.used = (self.used - refill).max(0.0);
        self.updated = self.updated.max(now);
        let is_allowed = self.used + 1.0 <= rate.burst;
        if is_allowed {
            self.used += 1.0;
        }
        is_allowed
    }

    /// Returns one token to the bucket, which undoes a successful `try_take`.
    pub fn refund(&mut self) {
        self.used = (self.used - 1.0).max(0.0);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_bucket_is_refilled_at_the_configured_rate_up_to_the_burst_size() {
        let mut bucket = TokenBucket::default();
        let rate = Rate { per_second: 2.0, burst: 5.0 };
        let allowed = [0, 250, 1_000, 500, 60_000].map(|ms| {
            let now = Instant::from_start(Duration::from_millis(ms));
            (0..100).filter(|_| bucket.try_take(rate, now)).count()
        });
        assert_eq!(allowed, [5, 0, 2, 0, 5]);
    }
}
