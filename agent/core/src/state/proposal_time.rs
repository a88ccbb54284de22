//! Proposal timestamps that tolerate wall clock steps.
//!
//! A device without a real-time clock boots in 1970, and its clock is corrected later. Lock delays end at a replicated
//! wall time, and a clock step must not change their length. While a lock delay is active, proposal timestamps
//! therefore ignore the step and keep advancing from the last clock reading before the step.

use std::time::Duration;

use super::tables::UnixMs;
use crate::Instant;

/// The largest jump of the wall clock, in milliseconds, that counts as a normal adjustment. Proposal timestamps follow
/// such an adjustment immediately. They ignore a larger jump while a lock delay is active.
const CLOCK_ADJUSTMENT_MS_MAX: u64 = 1_000;

/// A clock for proposal timestamps. It follows the wall clock, but does not jump while a lock delay is active.
#[derive(Debug, Default)]
pub struct ProposalTime {
    /// The last moment at which this clock agreed with the wall clock, as a monotonic time and a wall time. While a
    /// jump of the wall clock is being ignored, a timestamp is this wall time plus the monotonic time that has passed
    /// since.
    followed: Option<(Instant, UnixMs)>,
}

impl ProposalTime {
    /// Returns the timestamp for a proposal made at `now`. This is normally `wall_ms`, the current wall time.
    ///
    /// The state contains deadlines in wall time, such as the end of a lock delay. A jump of the wall clock would make
    /// them expire too early or too late. So while a deadline is pending, timestamps continue as if the clock had not
    /// jumped. The callback `matters` receives a time, and returns whether any deadline is pending at that time.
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
    fn proposal_timestamps_ignore_a_clock_jump_during_a_lock_delay() {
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
    fn proposal_timestamps_follow_a_small_clock_adjustment_immediately() {
        let mut time = ProposalTime::default();
        time.timestamp(instant_at(0), TODAY_MS, |_| true);
        assert_eq!(time.timestamp(instant_at(1), TODAY_MS + 1_900, |_| true), TODAY_MS + 1_900);
        assert_eq!(time.timestamp(instant_at(2), TODAY_MS + 2_000, |_| true), TODAY_MS + 2_000);
    }
}
