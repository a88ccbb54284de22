//! The state of a watch: detects whether a response contains a change, and computes the backoff after failures.

use std::time::Duration;

use serde_json::Value;

/// The backoff after the first failure. Later backoffs grow with the square of the failure count.
const RETRY_BACKOFF_BASE: Duration = Duration::from_secs(5);

/// The maximum backoff.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(180);

/// Decides which results of a watch reach its handler.
#[derive(Clone, Debug, Default)]
pub struct WatchState {
    /// The index of the last response; `None` initially and after a failure.
    index: Option<u64>,
    last: Option<Value>,
    failures: u32,
}

impl WatchState {
    /// The index for the next blocking query. Zero requests an immediate response.
    pub fn index(&self) -> u64 {
        self.index.unwrap_or(0)
    }

    /// Returns the result if it has changed. The first result after an error is always returned, because the agent may
    /// have been replaced.
    pub fn record(&mut self, index: u64, value: Value) -> Option<&Value> {
        self.failures = 0;
        if self.index == Some(index) {
            return None;
        }
        let is_first = self.index.replace(index).is_none();
        if !is_first && self.last.as_ref() == Some(&value) {
            return None;
        }
        self.last = Some(value);
        self.last.as_ref()
    }

    /// Records an error. Returns the delay before the retry.
    pub fn failed(&mut self) -> Duration {
        self.index = None;
        self.failures = self.failures.saturating_add(1);
        backoff(self.failures)
    }
}

/// The delay after consecutive failures, as in Consul.
pub(super) fn backoff(failures: u32) -> Duration {
    RETRY_BACKOFF_BASE.saturating_mul(failures.saturating_mul(failures)).min(RETRY_BACKOFF_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_watch_result_does_not_count_as_a_change() {
        let mut progress = WatchState::default();
        assert!(progress.record(5, Value::from(1)).is_some());
        assert!(progress.record(5, Value::from(2)).is_none(), "the wait ran out");
        assert!(progress.record(6, Value::from(1)).is_none(), "something else has changed");
        assert!(progress.record(3, Value::from(2)).is_some(), "the index went back");
    }

    #[test]
    fn the_first_watch_result_after_a_failure_always_counts_as_a_change() {
        let mut progress = WatchState::default();
        progress.record(5, Value::from(1));
        progress.failed();
        assert_eq!(progress.index(), 0, "it asks for what is there now");
        assert!(progress.record(5, Value::from(1)).is_some());
        assert!(progress.record(6, Value::from(1)).is_none());
    }

    #[test]
    fn the_backoff_grows_with_consecutive_failures() {
        let mut progress = WatchState::default();
        let waits: Vec<u64> = (0..7).map(|_| progress.failed().as_secs()).collect();
        assert_eq!(waits, [5, 20, 45, 80, 125, 180, 180]);
        progress.record(1, Value::Null);
        assert_eq!(progress.failed().as_secs(), 5);
    }
}
