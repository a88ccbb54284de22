//! The rules of the supervisor: the installed binary, which runs a release's agent as its child process.
//!
//! The supervisor handles the failures that an agent cannot handle itself: a binary that does not execute, exits or
//! hangs, and a machine that keeps losing power. It needs no network.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::record::{FailureCause, Record, Selection};

/// How often a trial may be started without reaching the hub. A repeated start follows a power cut or a restart by an
/// operator.
const TRIAL_STARTS_MAX: u32 = 5;

/// The number of consecutive short runs after which the supervisor gives up on confirmed releases.
const SHORT_RUNS_MAX: u32 = 5;

/// Longer than [`BUSY_SILENCE_MAX`], so that a run that hangs from its start counts as short.
const SHORT_RUN: Duration = Duration::from_secs(15 * 60);

/// How long a confirmed agent may stay silent while it starts, reloads or stops, and how long while it runs.
const BUSY_SILENCE_MAX: Duration = Duration::from_secs(10 * 60);
const RUNNING_SILENCE_MAX: Duration = Duration::from_secs(60);

/// The time that an agent gets beyond its own deadlines to end an unproven trial by itself.
const PROOF_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Why an agent runs its releases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LaunchMode {
    /// They are the last good releases.
    #[default]
    Confirmed,
    /// They are the record's trial.
    Trial,
    /// The confirmed releases keep failing, for this reason.
    LastResort(String),
}

/// What the supervisor tells the agent that it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Launch {
    /// The binary and the fragment to run.
    pub selection: Selection,
    /// The reason for this selection.
    pub mode: LaunchMode,
}

/// How an agent process has ended, unless it was asked to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The agent asked to be started again from the record.
    Restart,
    /// The agent could not be executed, exited or hung. The text says which, such as "exited with status 1".
    Failed(String),
}

/// The supervisor's memory. A restart of the service resets it, so the confirmed releases get another chance.
#[derive(Clone, Debug)]
pub struct Supervisor {
    installed_version: String,
    short_runs: u32,
    /// The releases that replace the confirmed ones.
    last_resort: Option<Launch>,
}

impl Supervisor {
    /// Creates the supervisor of an installed binary with this version.
    pub fn new(installed_version: &str) -> Supervisor {
        Supervisor { installed_version: installed_version.to_owned(), short_runs: 0, last_resort: None }
    }

    /// Decides what to start. The caller must store a changed `record` before it starts a trial. If that fails, it
    /// must call [`Record::fail_trial`] and ask again.
    pub fn next_launch(&self, record: &mut Record) -> Launch {
        record.yield_to_installed(&self.installed_version);
        if record.trial.as_ref().is_some_and(|trial| trial.starts >= TRIAL_STARTS_MAX) {
            let reason = format!("was interrupted {TRIAL_STARTS_MAX} times before it reached the hub");
            record.fail_trial(FailureCause::Uncertain, &reason);
        }
        let Some(trial) = &mut record.trial else {
            let confirmed = || Launch { selection: record.confirmed.clone(), mode: LaunchMode::Confirmed };
            return self.last_resort.clone().unwrap_or_else(confirmed);
        };
        // A proven trial counts too. The write shows that the agent will be able to end the trial.
        trial.starts += 1;
        Launch { selection: trial.selection.clone(), mode: LaunchMode::Trial }
    }

    /// Records the end of a process that ran for `run_time`. `record` must be read after the exit. Returns whether
    /// anything is left to try. Otherwise the cause is not a release, and the supervisor exits like a failed agent.
    pub fn record_exit(&mut self, record: &mut Record, launch: &Launch, exit: &Exit, run_time: Duration) -> bool {
        let Exit::Failed(reason) = exit else {
            (self.short_runs, self.last_resort) = (0, None);
            return true;
        };
        // Any other trial has not run: the agent has just stored it, or the disk is not writable.
        if record.trial.as_ref().is_some_and(|trial| trial.selection == launch.selection) {
            record.fail_trial(FailureCause::Fault, reason);
            return true;
        }
        self.short_runs = if run_time < SHORT_RUN { self.short_runs + 1 } else { 0 };
        if self.short_runs < SHORT_RUNS_MAX {
            return true;
        }
        // The fragment is given up last, because it may hold the only working settings for the uplink.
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

    /// How long after its start an agent that still responds may leave its trial unproven. `None` if there is no
    /// unproven trial.
    pub fn proof_limit(record: &Record) -> Option<Duration> {
        record.trial.as_ref().filter(|trial| !trial.is_proven).map(|trial| 3 * trial.timeout() + PROOF_GRACE_PERIOD)
    }
}
