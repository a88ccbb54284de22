//! Decides when a Docker check may start its command while earlier runs still hang.
//!
//! The Engine API cannot stop a command. The check therefore waits before it starts another one, and twice as long for
//! each run that hangs. A container that recovers is noticed, and one that keeps hanging gets about ten processes in a
//! day.

use std::time::Duration;

/// The delay between the starts of two runs while one run hangs.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The maximum delay before the first run after an agent restart. The engine does not report when a run started, so
/// the container may have recovered long ago.
const INHERITED_DELAY_MAX: Duration = Duration::from_secs(600);

/// The runs of one check's command that were not seen to end, each identified by its exec ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecRuns {
    /// The runs that were already in progress when the check first ran.
    inherited: Vec<String>,
    /// The runs that the check started, oldest first.
    started: Vec<String>,
    /// The last run that the check started, even if it has ended.
    last: Option<String>,
}

impl ExecRuns {
    /// Begins with the runs that an earlier agent process left behind.
    pub fn inherit(inherited: Vec<String>) -> Self {
        ExecRuns { inherited, ..ExecRuns::default() }
    }

    /// The IDs of all unfinished runs.
    pub fn ids(&self) -> impl Iterator<Item = &String> {
        self.inherited.iter().chain(&self.started)
    }

    /// Whether the check itself started this unfinished run.
    pub fn has_started(&self, id: &str) -> bool {
        self.started.iter().any(|started| started == id)
    }

    /// Records the start of a run.
    pub fn record_start(&mut self, id: &str) {
        self.started.push(id.to_owned());
        self.last = Some(id.to_owned());
    }

    /// Records the end of a run.
    pub fn record_end(&mut self, id: &str) {
        self.inherited.retain(|other| other != id);
        self.started.retain(|other| other != id);
    }

    /// Returns the minimum time from the last start, or from [`ExecRuns::inherit`], to the next start. Returns `None`
    /// if the last run has ended.
    pub fn retry_delay(&self) -> Option<Duration> {
        let delay = FIRST_RETRY_DELAY * (1 << self.ids().count().checked_sub(1)?.min(20));
        match &self.last {
            Some(last) => self.has_started(last).then_some(delay),
            None => Some(delay.min(INHERITED_DELAY_MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_always_hangs_is_started_at_most_twenty_times_a_year() {
        let mut runs = ExecRuns::default();
        let mut delays = Vec::new();
        for id in 0..20 {
            runs.record_start(&id.to_string());
            delays.extend(runs.retry_delay());
        }
        assert_eq!(delays[0], Duration::from_secs(60));
        assert!(delays.iter().sum::<Duration>() > Duration::from_secs(365 * 86_400));
        runs.record_end("19");
        assert_eq!(runs.retry_delay(), None);
    }

    #[test]
    fn inherited_runs_delay_the_first_run_briefly_and_later_runs_in_full() {
        assert_eq!(ExecRuns::inherit(Vec::new()).retry_delay(), None);
        let mut runs = ExecRuns::inherit((0..6).map(|id| id.to_string()).collect());
        assert_eq!(runs.retry_delay(), Some(INHERITED_DELAY_MAX));
        runs.record_start("own");
        assert_eq!(runs.retry_delay(), Some(FIRST_RETRY_DELAY * 64));
    }
}
