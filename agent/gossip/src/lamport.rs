//! Lamport clocks, which order intents and events without synchronized wall clocks.
//!
//! See Lamport, "Time, clocks, and the ordering of events in a distributed system", 1978.

use serde::{Deserialize, Serialize};

/// The maximum amount by which one message may advance a clock. A larger jump is treated as an error and ignored.
const CLOCK_JUMP_MAX: u64 = 1 << 40;

/// A Lamport timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LamportTime(pub u64);

/// A logical clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LamportClock(u64);

impl LamportClock {
    /// Returns the timestamp of the latest event.
    pub(super) fn time(self) -> LamportTime {
        LamportTime(self.0)
    }

    /// Advances the clock and returns a timestamp later than any observed.
    pub(super) fn tick(&mut self) -> LamportTime {
        self.0 = self.0.saturating_add(1);
        self.time()
    }

    /// Advances the clock to a timestamp received from another member.
    pub(super) fn witness(&mut self, seen: LamportTime) {
        if seen.0.saturating_sub(self.0) <= CLOCK_JUMP_MAX {
            self.0 = self.0.max(seen.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_advances_past_every_timestamp_that_it_has_seen() {
        let mut clock = LamportClock::default();
        clock.witness(LamportTime(41));
        clock.witness(LamportTime(7));
        assert_eq!(clock.tick(), LamportTime(42));
    }

    #[test]
    fn an_excessive_clock_jump_is_ignored() {
        let mut clock = LamportClock::default();
        clock.witness(LamportTime(u64::MAX));
        assert_eq!(clock.time(), LamportTime(0));
    }
}
