//! The rules of the supervisor: the installed binary, which runs a release's agent as its child process.
//!
//! The supervisor handles the failures that an agent cannot handle itself: a binary that cannot be executed, a process
//! that exits or hangs, and a machine that keeps losing power. The supervisor needs no network.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::record::{FailureCause, Record, Selection};

/// How many times a trial may be started without reaching the hub. The supervisor restarts a trial after a power cut,
/// or after an operator restarts the service.
const TRIAL_STARTS_MAX: u32 = 5;

/// The number of consecutive short runs after which the supervisor gives up on confirmed releases.
const SHORT_RUNS_MAX: u32 = 5;

/// A run counts as short if it ends within this time. The time exceeds [`BUSY_SILENCE_MAX`], so that a run also counts
/// as short if the agent hangs during startup.
const SHORT_RUN_DURATION_MAX: Duration = Duration::from_secs(15 * 60);

/// How long an agent with confirmed releases may send no notification. `BUSY_SILENCE_MAX` applies while the agent
/// starts, reloads or stops, and `RUNNING_SILENCE_MAX` applies otherwise.
const BUSY_SILENCE_MAX: Duration = Duration::from_secs(10 * 60);
const RUNNING_SILENCE_MAX: Duration = Duration::from_secs(60);

/// How long the supervisor waits beyond the agent's own deadlines, so that the agent can end an unproven trial by
/// itself.
const UNPROVEN_TRIAL_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Why an agent runs its releases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LaunchMode {
    /// The agent runs the last good releases.
    #[default]
    Confirmed,
    /// The agent runs the releases that the record lists as on trial.
    Trial,
    /// The agent runs a fallback because the confirmed releases keep failing. The string is the reason for the failure.
    LastResort(String),
}

/// The parameters that the supervisor passes to an agent process at launch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Launch {
    /// The binary and the fragment to run.
    pub selection: Selection,
    /// The reason for this selection.
    pub mode: LaunchMode,
}

/// How an agent process ended. A process that was asked to stop has no `Exit`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The agent asked to be started again from the record.
    Restart,
    /// The agent could not be executed, exited or hung. The text says which, such as "exited with status 1".
    Failed(String),
}

/// The supervisor's in-memory state. Restarting the service resets this state, so the confirmed releases are tried
/// again.
#[derive(Clone, Debug)]
pub struct Supervisor {
    installed_version: String,
    short_runs: u32,
    /// The fallback to launch after the confirmed releases have failed repeatedly.
    last_resort: Option<Launch>,
}

impl Supervisor {
    /// Creates the supervisor of an installed binary with this version.
    pub fn new(installed_version: &str) -> Supervisor {
        Supervisor { installed_version: installed_version.to_owned(), short_runs: 0, last_resort: None }
    }

    /// Decides what to start. If this method changes `record`, the caller must store the record before starting a
    /// trial. If storing fails, the caller must call [`Record::fail_trial`] and then call this method again.
    pub fn next_launch(&self, record: &mut Record) -> Launch {
        record.drop_superseded_binaries(&self.installed_version);
        if record.trial.as_ref().is_some_and(|trial| trial.starts >= TRIAL_STARTS_MAX) {
            let reason = format!("was interrupted {TRIAL_STARTS_MAX} times before it reached the hub");
            record.fail_trial(FailureCause::Uncertain, &reason);
        }
        let Some(trial) = &mut record.trial else {
            let confirmed = || Launch { selection: record.confirmed.clone(), mode: LaunchMode::Confirmed };
            return self.last_resort.clone().unwrap_or_else(confirmed);
        };
        // Count the start even if the trial is proven, to force a write of the record. A successful write shows that
        // the record is writable, so the agent will be able to end the trial.
        trial.starts += 1;
        Launch { selection: trial.selection.clone(), mode: LaunchMode::Trial }
    }

    /// Records the end of a process that ran for `run_time`. The caller must read `record` after the process has
    /// exited. Returns whether there is still something to launch. `false` means that the agent fails even without any
    /// release, and the supervisor then exits like a failed agent.
    pub fn record_exit(&mut self, record: &mut Record, launch: &Launch, exit: &Exit, run_time: Duration) -> bool {
        let Exit::Failed(reason) = exit else {
            (self.short_runs, self.last_resort) = (0, None);
            return true;
        };
        // Fail the trial only if the process that exited was running the trial's releases. The record can also hold a
        // trial that has not run, because the agent has just stored that trial or the disk is not writable.
        if record.trial.as_ref().is_some_and(|trial| trial.selection == launch.selection) {
            record.fail_trial(FailureCause::Fault, reason);
            return true;
        }
        self.short_runs = if run_time < SHORT_RUN_DURATION_MAX { self.short_runs + 1 } else { 0 };
        if self.short_runs < SHORT_RUNS_MAX {
            return true;
        }
        // Drop the release's binary first and the configuration fragment last, because the fragment may hold the only
        // working settings for the uplink.
        let mut selection = launch.selection.clone();
        let has_alternative = selection.agent.take().is_some() || selection.config.take().is_some();
        (self.short_runs, self.last_resort) =
            (0, Some(Launch { selection, mode: LaunchMode::LastResort(reason.clone()) }));
        has_alternative
    }

    /// How long an agent may send no notification before it counts as hung. `is_running` is false while it starts,
    /// reloads or stops.
    pub fn silence_limit(record: &Record, is_running: bool) -> Duration {
        let limit = if is_running { RUNNING_SILENCE_MAX } else { BUSY_SILENCE_MAX };
        record.trial.as_ref().map_or(limit, |trial| limit.min(trial.timeout()))
    }

    /// How long a responsive agent may run without proving its trial, measured from the agent's start. `None` if there
    /// is no unproven trial.
    pub fn proof_limit(record: &Record) -> Option<Duration> {
        record
            .trial
            .as_ref()
            .filter(|trial| !trial.is_proven)
            .map(|trial| 3 * trial.timeout() + UNPROVEN_TRIAL_GRACE_PERIOD)
    }
}
