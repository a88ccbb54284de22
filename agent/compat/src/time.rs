//! Monotonic time as a value.
//!
//! State machines never read a clock. Their drivers convert the runtime's clock to an [`Instant`] and pass it in.

use std::ops::Add;
use std::time::Duration;

/// A point in time, measured from agent startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(Duration);

impl Instant {
    /// The instant at which the agent started.
    pub const START: Instant = Instant(Duration::ZERO);

    /// Creates an instant from the time that has elapsed since agent startup.
    pub const fn from_start(since_start: Duration) -> Self {
        Instant(since_start)
    }

    /// Returns the time from agent startup to this instant.
    pub const fn since_start(self) -> Duration {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub fn saturating_since(self, earlier: Instant) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, delay: Duration) -> Instant {
        Instant(self.0.saturating_add(delay))
    }
}
