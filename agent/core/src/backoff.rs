//! Exponential backoff, for every retry loop.

use std::time::Duration;

/// A delay that doubles with each consecutive failure, from a minimum to a maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    minimum: Duration,
    maximum: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff with no recorded failures. If the maximum is below the minimum, every delay is the maximum.
    #[must_use]
    pub const fn new(minimum: Duration, maximum: Duration) -> Backoff {
        Backoff { minimum, maximum, failures: 0 }
    }

    /// The longest delay.
    pub const fn maximum(&self) -> Duration {
        self.maximum
    }

    /// The delay that [`Backoff::next_delay`] will return.
    pub fn delay(&self) -> Duration {
        self.delay_after_doublings(self.failures)
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay();
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Returns the minimum delay doubled `times` times, capped at the maximum. For callers that count the failures
    /// themselves.
    pub fn delay_after_doublings(&self, times: u32) -> Duration {
        self.minimum.saturating_mul(2_u32.saturating_pow(times)).min(self.maximum)
    }

    /// Resets the delay to the minimum after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns a random duration between 50% and 100% of `delay`, so that agents that failed together do not retry
/// together.
pub fn with_jitter(delay: Duration, random: u64) -> Duration {
    delay / 1000 * (500 + (random % 501) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_delay_doubles_up_to_the_maximum_and_resets() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_secs()), [1, 2, 4, 5, 5]);
        backoff.reset();
        assert_eq!(backoff.delay(), SECOND);
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).delay_after_doublings(u32::MAX), Duration::MAX);
        assert_eq!(Backoff::new(2 * SECOND, SECOND).delay(), SECOND);
    }

    #[test]
    fn jitter_shortens_a_delay_by_at_most_half() {
        assert_eq!([0, 250, 500, 501].map(|random| with_jitter(SECOND, random).as_millis()), [500, 750, 1000, 500]);
    }
}
