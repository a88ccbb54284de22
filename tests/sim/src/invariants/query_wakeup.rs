//! A blocking query never misses a relevant change, and only a relevant change wakes the query.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The maximum delay from the acknowledgment of a change to the response of a query that is waiting for that change.
const WAKE_DELAY_MAX: Duration = Duration::from_secs(3);

/// Records, for each watched key or service, when each write to it was sent and when that write was acknowledged.
#[derive(Default)]
pub struct WakeupChecker {
    changes: BTreeMap<String, Vec<(Instant, Instant)>>,
}

/// One blocking query.
pub struct BlockingQuery<'a> {
    /// The name of the watched key or service, as passed to `WakeupChecker::record_change`.
    pub subject: &'a str,
    /// The time of the client's previous response, which supplied the index that this query blocks on.
    pub known_at: Instant,
    /// The time at which the query was sent.
    pub sent_at: Instant,
    /// The requested wait time.
    pub wait: Duration,
}

impl WakeupChecker {
    /// Records an acknowledged write that changed `subject`.
    pub fn record_change(&mut self, subject: &str, sent_at: Instant, acknowledged_at: Instant) {
        self.changes.entry(subject.to_owned()).or_default().push((sent_at, acknowledged_at));
    }

    /// Checks a query that has returned.
    ///
    /// # Errors
    /// The query returned too late after a relevant change.
    pub fn check_timely_wakeup(&self, query: &BlockingQuery<'_>, now: Instant) -> Result<(), String> {
        let changes = self.changes.get(query.subject).map_or(&[][..], Vec::as_slice);
        for (sent_at, acknowledged_at) in changes {
            let must_wake = *sent_at > query.known_at;
            let woken_by = *acknowledged_at.max(&query.sent_at) + WAKE_DELAY_MAX;
            if must_wake && now > woken_by {
                let late = now - woken_by + WAKE_DELAY_MAX;
                return Err(format!("wake: a query of {} slept {late:?} past a change", query.subject));
            }
        }
        Ok(())
    }

    /// Checks a returned query whose subject never changes.
    ///
    /// # Errors
    /// The query returned before its wait time elapsed.
    pub fn check_no_spurious_wakeup(&self, query: &BlockingQuery<'_>, now: Instant) -> Result<(), String> {
        let slept = now - query.sent_at;
        if slept >= query.wait {
            return Ok(());
        }
        Err(format!("wake: a query of {} was woken after {slept:?} though nothing changed", query.subject))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(start: Instant, known_s: u64, sent_s: u64) -> BlockingQuery<'static> {
        let at = |seconds| start + Duration::from_secs(seconds);
        BlockingQuery { subject: "k", known_at: at(known_s), sent_at: at(sent_s), wait: Duration::from_secs(10) }
    }

    #[test]
    fn a_missed_wakeup_is_detected() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut wake = WakeupChecker::default();
        wake.record_change("k", at(5), at(6));

        assert!(wake.check_timely_wakeup(&query(start, 1, 2), at(7)).is_ok(), "woken in time");
        assert!(wake.check_timely_wakeup(&query(start, 1, 2), at(12)).is_err(), "slept past it");
        assert!(wake.check_timely_wakeup(&query(start, 1, 11), at(12)).is_ok(), "it was asked only then");
        assert!(wake.check_timely_wakeup(&query(start, 5, 6), at(16)).is_ok(), "it may have known of the change");
    }

    #[test]
    fn a_spurious_wakeup_is_detected() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);

        assert!(WakeupChecker::default().check_no_spurious_wakeup(&query(start, 0, 0), at(9)).is_err());
        assert!(WakeupChecker::default().check_no_spurious_wakeup(&query(start, 0, 0), at(10)).is_ok());
    }
}
