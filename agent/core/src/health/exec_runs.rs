//! Decides when a Docker check may start its command while earlier runs still hang.
//!
//! The Docker Engine API cannot stop a command. If a run hangs, the check therefore waits before it starts another run,
//! and the delay doubles with each run that hangs. The check still notices when a container recovers, but starts only
//! about ten processes in a day if the command keeps hanging.

use std::time::Duration;

/// The delay between the start of a hanging run and the start of the next run, if only one run hangs.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The maximum delay before the first run after an agent restart. The engine does not report when a run started, so
/// the container may have recovered long ago.
const DELAY_AFTER_RESTART_MAX: Duration = Duration::from_secs(600);

/// The unfinished runs of one check's command, as far as the agent knows. Each run is identified by its exec ID.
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
    /// Creates the state from the unfinished runs that an earlier agent process left behind.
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

    /// Returns the minimum delay before the next run starts. The delay is measured from the start of the last run, or
    /// from the call to [`ExecRuns::inherit`] if the check has not started a run yet. Returns `None` if the last run
    /// has ended.
    pub fn retry_delay(&self) -> Option<Duration> {
        let delay = FIRST_RETRY_DELAY * (1 << self.ids().count().checked_sub(1)?.min(20));
        match &self.last {
            Some(last) => self.has_started(last).then_some(delay),
            None => Some(delay.min(DELAY_AFTER_RESTART_MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_started_at_most_twenty_times_a_year_if_it_always_hangs() {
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
    fn the_retry_delay_after_an_agent_restart_is_capped_until_the_check_starts_a_new_run() {
        assert_eq!(ExecRuns::inherit(Vec::new()).retry_delay(), None);
        let mut runs = ExecRuns::inherit((0..6).map(|id| id.to_string()).collect());
        assert_eq!(runs.retry_delay(), Some(DELAY_AFTER_RESTART_MAX));
        runs.record_start("own");
        assert_eq!(runs.retry_delay(), Some(FIRST_RETRY_DELAY * 64));
    }
}
