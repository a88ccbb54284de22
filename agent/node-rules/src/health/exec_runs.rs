//! Decides when a Docker check may start its command while earlier runs still hang.
//!
//! The Docker Engine API cannot stop a command. If a run hangs, the check therefore waits before it starts another run,
//! and the delay doubles with each run that hangs. The check still notices when a container recovers, but starts only
//! about ten processes in a day if the command keeps hanging.

use std::time::Duration;

/// The initial delay before a hanging command is run again, measured from the start of the hanging run. The delay
/// doubles with each further run that hangs.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// After a restart, the agent may find that earlier runs of a check's command still hang. It then waits at most this
/// long before it runs the command again.
///
/// Docker does not report when those runs started. The container may have recovered long ago, so the check should not
/// wait long.
const RETRY_DELAY_AFTER_RESTART_MAX: Duration = Duration::from_secs(600);

/// The unfinished runs of one check's command, as far as the agent knows. Each run is identified by its exec ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HangingRunTracker {
    /// The unfinished runs that an earlier agent process left behind.
    inherited: Vec<String>,
    /// The runs that the check started, oldest first.
    started: Vec<String>,
    /// The exec ID of the last run that the check started. It stays set after that run has ended.
    last: Option<String>,
}

impl HangingRunTracker {
    /// Starts tracking with the exec IDs of the unfinished runs that an earlier agent process left behind.
    pub fn from_previous_process(inherited: Vec<String>) -> Self {
        HangingRunTracker { inherited, ..HangingRunTracker::default() }
    }

    /// The IDs of all unfinished runs.
    pub fn exec_ids(&self) -> impl Iterator<Item = &String> {
        self.inherited.iter().chain(&self.started)
    }

    /// Whether `id` is an unfinished run that was started by the current agent process. Returns `false` for a run that
    /// is left over from before a restart.
    pub fn is_started_by_this_process(&self, id: &str) -> bool {
        self.started.iter().any(|started| started == id)
    }

    /// Records that the check has started its command with the exec ID `id`.
    pub fn record_start(&mut self, id: &str) {
        self.started.push(id.to_owned());
        self.last = Some(id.to_owned());
    }

    /// Records the end of a run.
    pub fn record_end(&mut self, id: &str) {
        self.inherited.retain(|other| other != id);
        self.started.retain(|other| other != id);
    }

    /// Returns how long the check must wait before it runs its command again, or `None` if it need not wait. There are
    /// two reasons to wait:
    ///
    /// - The check's most recent run still hangs. The delay counts from the start of that run. Once that run ends, the
    ///   command is known to work again, so older hanging runs no longer matter.
    /// - The check has not run since the agent restarted, and a run from before the restart still hangs. The delay
    ///   counts from the call to [`HangingRunTracker::from_previous_process`].
    pub fn retry_delay(&self) -> Option<Duration> {
        let delay = FIRST_RETRY_DELAY * (1 << self.exec_ids().count().checked_sub(1)?.min(20));
        match &self.last {
            Some(last) => self.is_started_by_this_process(last).then_some(delay),
            None => Some(delay.min(RETRY_DELAY_AFTER_RESTART_MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retry_delay_keeps_growing_while_a_docker_command_hangs() {
        let mut runs = HangingRunTracker::default();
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
    fn a_restarted_agent_retries_a_hanging_command_within_10_minutes() {
        assert_eq!(HangingRunTracker::from_previous_process(Vec::new()).retry_delay(), None);
        let mut runs = HangingRunTracker::from_previous_process((0..6).map(|id| id.to_string()).collect());
        assert_eq!(runs.retry_delay(), Some(RETRY_DELAY_AFTER_RESTART_MAX));
        runs.record_start("own");
        assert_eq!(runs.retry_delay(), Some(FIRST_RETRY_DELAY * 64));
    }
}
