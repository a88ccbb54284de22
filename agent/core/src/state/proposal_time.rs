//! Proposal timestamps that tolerate wall clock steps.
//!
//! A device without a real-time clock boots in 1970, and its clock is corrected later. Lock delays end at a replicated
//! wall time, and a clock step must not change their length. While a lock delay is active, proposal timestamps
//! therefore ignore the step and keep advancing from the last clock reading before the step.

use std::time::Duration;

use super::tables::UnixMs;
use crate::Instant;

/// The largest wall clock change that counts as an adjustment rather than a step, in milliseconds. Proposal timestamps
/// adopt an adjustment immediately.
const CLOCK_ADJUSTMENT_MS_MAX: u64 = 1_000;

/// Wall time that does not jump while a lock delay is active.
#[derive(Debug, Default)]
pub struct ProposalTime {
    /// The last adopted wall clock reading, and when it was taken.
    followed: Option<(Instant, UnixMs)>,
}

impl ProposalTime {
    /// Returns the timestamp for a proposal made at `now`, when the wall clock reads `wall_ms`. The callback `matters`
    /// returns whether a replicated deadline, such as the end of a lock delay, is still pending at a given time.
    pub fn timestamp(&mut self, now: Instant, wall_ms: UnixMs, matters: impl FnOnce(UnixMs) -> bool) -> UnixMs {
        let steady_ms = self.followed.map_or(wall_ms, |(at, then_ms)| {
            let passed: Duration = now.saturating_since(at);
            then_ms.saturating_add(u64::try_from(passed.as_millis()).unwrap_or(u64::MAX))
        });
        if steady_ms.abs_diff(wall_ms) > CLOCK_ADJUSTMENT_MS_MAX && matters(steady_ms) {
            return steady_ms;
        }
        self.followed = Some((now, wall_ms));
        wall_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TODAY_MS: UnixMs = 1_790_000_000_000;

    fn instant_at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn a_wall_clock_jump_does_not_affect_timestamps_until_pending_deadlines_have_passed() {
        let until_ms = |end: UnixMs| move |now_ms: UnixMs| now_ms < end;
        for (before, after) in [(5_000, TODAY_MS), (TODAY_MS, 5_000)] {
            let mut time = ProposalTime::default();
            let end = before + 15_000;
            assert_eq!(time.timestamp(instant_at(0), before, until_ms(end)), before);
            assert_eq!(time.timestamp(instant_at(10), after + 10_000, until_ms(end)), before + 10_000);
            assert_eq!(time.timestamp(instant_at(14), after + 14_000, until_ms(end)), before + 14_000);
            assert_eq!(time.timestamp(instant_at(15), after + 15_000, until_ms(end)), after + 15_000);
            assert_eq!(time.timestamp(instant_at(16), after + 16_000, |_| true), after + 16_000);
        }
    }

    #[test]
    fn a_small_clock_adjustment_is_adopted_immediately() {
        let mut time = ProposalTime::default();
        time.timestamp(instant_at(0), TODAY_MS, |_| true);
        assert_eq!(time.timestamp(instant_at(1), TODAY_MS + 1_900, |_| true), TODAY_MS + 1_900);
        assert_eq!(time.timestamp(instant_at(2), TODAY_MS + 2_000, |_| true), TODAY_MS + 2_000);
    }
}
