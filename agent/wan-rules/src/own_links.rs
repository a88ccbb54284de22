//! Decides which changes of this server's connections are announced.
//!
//! A new or lost connection is announced at once. A new round-trip time is announced only if it differs by a factor of
//! 2, and at a limited rate: a full uplink raises all round trips, and their announcement would fill it further.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::token_bucket::{Rate, TokenBucket};

/// A smaller change of a round-trip time matters neither to routes nor to timeouts, in microseconds.
pub(super) const NOTABLE_CHANGE_MIN_US: u32 = 20_000;

/// The pause between two announced round-trip times grows by this much with each neighbor, because each one gets them.
const RTT_CHANGE_INTERVAL_PER_NEIGHBOR: Duration = Duration::from_secs(20);

const RTT_CHANGE_BURST: u32 = 16;

/// This server's connections, each with its round-trip time in microseconds.
#[derive(Debug, Default)]
pub(super) struct OwnLinks {
    pub measured: BTreeMap<Arc<str>, u32>,
    announced: BTreeMap<Arc<str>, u32>,
    rtt_changes: TokenBucket,
    /// When to announce the round-trip times that the rate limit has held back.
    pub retry_at: Option<Instant>,
}

impl OwnLinks {
    /// Returns the changes to announce now. `None` stands for a lost connection.
    pub fn take_changes(&mut self, now: Instant) -> BTreeMap<Arc<str>, Option<u32>> {
        let lost = self.announced.extract_if(.., |name, _| !self.measured.contains_key(name));
        let mut changes: BTreeMap<_, _> = lost.map(|(name, _)| (name, None)).collect();
        self.retry_at = None;
        let interval = RTT_CHANGE_INTERVAL_PER_NEIGHBOR * self.measured.len().max(1) as u32;
        let rate = Rate { per_second: 1.0 / interval.as_secs_f64(), burst: RTT_CHANGE_BURST.into() };
        for (name, rtt_us) in &self.measured {
            match self.announced.get(name) {
                Some(known) if known.abs_diff(*rtt_us) < NOTABLE_CHANGE_MIN_US.max(*known.min(rtt_us)) => {}
                Some(_) if !self.rtt_changes.try_take(rate, now) => {
                    self.retry_at = Some(now + interval * RTT_CHANGE_BURST / 4);
                }
                _ => {
                    self.announced.insert(Arc::clone(name), *rtt_us);
                    changes.insert(Arc::clone(name), Some(*rtt_us));
                }
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_changes_of_round_trips_are_announced_and_at_a_limited_rate() {
        let mut links = OwnLinks::default();
        let mut announced_at = |seconds, rtt_ms: u32| {
            links.measured = (0..30).map(|number| (number.to_string().into(), 1_000 * rtt_ms)).collect();
            (links.take_changes(Instant::START + Duration::from_secs(seconds)).len(), links.retry_at.is_some())
        };
        assert_eq!(announced_at(0, 100), (30, false));
        assert_eq!(announced_at(0, 190), (0, false));
        assert_eq!(announced_at(0, 900), (16, true));
        assert_eq!(announced_at(1_500, 900), (2, true));
        assert_eq!(announced_at(12_000, 900), (12, false));
    }
}
