//! Lifeguard's local health multiplier (arXiv 1707.00788, section IV.A).
//!
//! A member whose probes fail for local reasons extends its timeouts instead of suspecting other members.

use std::time::Duration;

/// The local member's health score, which multiplies its timeouts. A score of 0 is healthy.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalHealthScore {
    score: u32,
    worst: u32,
}

impl LocalHealthScore {
    /// Creates a score of 0 (healthy), with an upper limit of `max - 1`.
    pub(super) fn new(max: u32) -> LocalHealthScore {
        LocalHealthScore { score: 0, worst: max.saturating_sub(1) }
    }

    pub(super) fn score(self) -> u32 {
        self.score
    }

    pub(super) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    pub(super) fn worsen(&mut self, by: u32) {
        self.score = self.score.saturating_add(by).min(self.worst);
    }

    /// Scales a duration by the health score.
    pub(super) fn scale_by_health_score(self, time: Duration) -> Duration {
        time * (self.score + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_health_score_is_bounded_and_recovers() {
        let mut awareness = LocalHealthScore::new(8);
        awareness.worsen(20);
        assert_eq!(awareness.scale_by_health_score(Duration::from_secs(1)), Duration::from_secs(8));
        (0..10).for_each(|_| awareness.improve());
        assert_eq!(
            (awareness.score(), awareness.scale_by_health_score(Duration::from_secs(1))),
            (0, Duration::from_secs(1))
        );
    }
}
