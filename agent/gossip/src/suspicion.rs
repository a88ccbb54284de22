//! The suspicion timeout, after which a suspected member is marked as failed.
//!
//! The timeout shrinks logarithmically with each independent confirmation (Lifeguard, arXiv 1707.00788, section IV.B).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::time::Instant;

/// A suspicion of one member at one incarnation.
#[derive(Clone, Debug)]
pub(super) struct Suspicion {
    since: Instant,
    min: Duration,
    max: Duration,
    wanted: u32,
    accusers: BTreeSet<Arc<str>>,
    first: Arc<str>,
}

impl Suspicion {
    /// Starts a suspicion that the member `accuser` raised. The timeout starts at `max`, and reaches `min` once
    /// `wanted` other members have confirmed the suspicion.
    pub(super) fn new(since: Instant, accuser: Arc<str>, min: Duration, max: Duration, wanted: u32) -> Suspicion {
        Suspicion { since, min, max, wanted, accusers: [Arc::clone(&accuser)].into_iter().collect(), first: accuser }
    }

    /// Returns the original accuser.
    pub(super) fn accuser(&self) -> &Arc<str> {
        &self.first
    }

    /// Records a confirmation. Returns `true` if the accuser is new and the confirmation shortened the timeout.
    pub(super) fn confirm(&mut self, accuser: &Arc<str>) -> bool {
        self.confirmations() < self.wanted && self.accusers.insert(Arc::clone(accuser))
    }

    /// Returns the time at which the member is marked as failed, unless it refutes the suspicion.
    pub(super) fn deadline(&self) -> Instant {
        if self.wanted == 0 {
            return self.since + self.min;
        }
        let share = f64::from(self.confirmations() + 1).ln() / f64::from(self.wanted + 1).ln();
        let spread = self.max.saturating_sub(self.min);
        let time = self.max.saturating_sub(spread.mul_f64(share.clamp(0.0, 1.0)));
        self.since + time.max(self.min)
    }

    /// Extends the deadline, so that a local stall does not count against the member.
    pub(super) fn postpone(&mut self, by: Duration) {
        self.since = self.since + by;
    }

    fn confirmations(&self) -> u32 {
        self.accusers.len().saturating_sub(1) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accuser_names() -> [Arc<str>; 4] {
        ["a", "b", "c", "d"].map(Arc::from)
    }

    #[test]
    fn confirmations_from_other_members_shorten_the_suspicion_timeout() {
        let [a, b, c, d] = accuser_names();
        let min = Duration::from_secs(4);
        let max = Duration::from_secs(24);
        let mut suspicion = Suspicion::new(Instant::START, Arc::clone(&a), min, max, 2);
        let seconds = |suspicion: &Suspicion| suspicion.deadline().since_start().as_secs_f64().round();
        assert_eq!(seconds(&suspicion), 24.0);
        assert!(!suspicion.confirm(&a));
        assert!(suspicion.confirm(&b));
        assert_eq!(seconds(&suspicion), 11.0);
        assert!(suspicion.confirm(&c));
        assert_eq!(seconds(&suspicion), 4.0);
        assert!(!suspicion.confirm(&d));
        assert_eq!(seconds(&suspicion), 4.0);
    }

    #[test]
    fn a_suspicion_uses_the_minimum_timeout_if_no_confirmations_are_expected() {
        let [a, ..] = accuser_names();
        let suspicion = Suspicion::new(Instant::START, a, Duration::from_secs(4), Duration::from_secs(24), 0);
        assert_eq!(suspicion.deadline().since_start(), Duration::from_secs(4));
    }
}
