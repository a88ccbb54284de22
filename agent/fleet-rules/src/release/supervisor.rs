//! The rules of the supervisor: the installed binary, which runs a release's agent as its child process.
//!
//! The supervisor handles the failures that an agent cannot handle itself: a binary that cannot be executed, a process
//! that exits or hangs, and a machine that keeps losing power. The supervisor needs no network.

use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::trailer::is_default;
use agent_fleet_records::release::{ReleasePart, SelectedReleases};
use serde::{Deserialize, Serialize};

use super::record::{ReleaseRecord, UpdateFailureCause};

/// How many times the supervisor starts a new release that has not reached the hub yet. After that, it gives up on the
/// release. More than one start is needed after a power cut, or if an operator restarts the service.
const STARTS_PER_TRIAL_MAX: u32 = 5;

/// The number of consecutive failures that make a crash loop. A failure counts if it comes within
/// `CRASH_LOOP_UPTIME_THRESHOLD` of the agent's start. After a crash loop, the supervisor stops launching what the node
/// has confirmed, and switches to `LaunchMode::LastResort`.
const CRASH_LOOP_FAILURES_MAX: u32 = 5;

/// A crash loop must also last this long. Shorter ones have causes that pass, such as an address that comes late.
const CRASH_LOOP_DURATION_MIN: Duration = Duration::from_secs(3 * 60);

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));

/// How often damaged files are fetched again without delay. A disk that keeps damaging them must not use up the uplink.
const PROMPT_REPAIRS_MAX: u32 = 3;

/// A failure counts toward a crash loop if the agent ran for less than this time. The time is longer than
/// [`HANG_TIMEOUT_WHILE_BUSY`], so that a hang during startup also counts.
const CRASH_LOOP_UPTIME_THRESHOLD: Duration = Duration::from_secs(15 * 60);

/// The supervisor considers an agent hung if the agent sends no notification for this long while it starts, reloads or
/// stops. At all other times, `HANG_TIMEOUT_WHILE_RUNNING` applies. Both timeouts may be shorter while a new release is
/// on trial.
const HANG_TIMEOUT_WHILE_BUSY: Duration = Duration::from_secs(10 * 60);
const HANG_TIMEOUT_WHILE_RUNNING: Duration = Duration::from_secs(60);

/// Extra time that the supervisor gives a new release to reach the hub, beyond the agent's own deadlines. The agent can
/// then roll back by itself before the supervisor steps in.
const HUB_CONTACT_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Whether the agent is launched normally, to try out an update, or as a fallback.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LaunchMode {
    /// The agent runs the agent release and the configuration release that the node last confirmed as good.
    #[default]
    Confirmed,
    /// The agent tries out an update that the node has not confirmed yet. `ReleaseRecord::trial` describes that update.
    Trial,
    /// The agent keeps failing with its confirmed releases, so the supervisor falls back in two steps. First, it runs
    /// the installed binary instead of the release's binary. If that fails too, it also leaves out the release's
    /// configuration fragment. The string is the reason for the failure.
    LastResort(String),
}

/// The parameters that the supervisor passes to an agent process at launch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LaunchParameters {
    /// The releases that supply the agent binary and the configuration fragment.
    pub selection: SelectedReleases,
    /// Whether this is a normal launch, a trial of an update, or a fallback.
    pub mode: LaunchMode,
    /// Whether the confirmed releases are left out only because of damaged files, which the agent should fetch now.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_damaged_files: bool,
}

/// How an agent process ended. A process that was asked to stop has no `AgentExit`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentExit {
    /// The agent asked to be restarted with the releases that the stored `ReleaseRecord` selects.
    Restart,
    /// The agent could not be executed, exited or hung. The text says which, such as "exited with status 1".
    Failed(String),
}

/// The supervisor's in-memory state, which tracks crash loops. The state is lost when the supervisor itself restarts,
/// so the failing releases then get another chance.
#[derive(Clone, Debug)]
pub struct Supervisor {
    installed_version: String,
    short_runs: u32,
    /// The duration of those runs, and of the delays between them.
    failing_for: Duration,
    damaged_launches: u32,
    /// What to launch instead of the node's confirmed releases, once they have failed repeatedly.
    last_resort: Option<LaunchParameters>,
}

impl Supervisor {
    /// Creates the supervisor of an installed binary with this version.
    pub fn new(installed_version: &str) -> Supervisor {
        Supervisor {
            installed_version: installed_version.to_owned(),
            short_runs: 0,
            failing_for: Duration::ZERO,
            damaged_launches: 0,
            last_resort: None,
        }
    }

    /// Decides which releases to start. If this method changes `record`, the caller must store `record` before it
    /// starts an unconfirmed release (`LaunchMode::Trial`). If storing fails, the caller must call
    /// [`ReleaseRecord::mark_trial_failed`] and then call this method again.
    pub fn next_launch(&self, record: &mut ReleaseRecord) -> LaunchParameters {
        record.drop_superseded_binaries(&self.installed_version);
        if record.trial.as_ref().is_some_and(|trial| trial.starts >= STARTS_PER_TRIAL_MAX) {
            let reason = format!("was interrupted {STARTS_PER_TRIAL_MAX} times before it reached the hub");
            record.mark_trial_failed(UpdateFailureCause::Uncertain, &reason);
        }
        let Some(trial) = &mut record.trial else {
            let confirmed = || LaunchParameters {
                selection: record.confirmed.clone(),
                mode: LaunchMode::Confirmed,
                has_damaged_files: false,
            };
            return self.last_resort.clone().unwrap_or_else(confirmed);
        };
        // Count every start, even after the agent has reached the hub. This changes the record, so the caller has to
        // store it before each launch of an unconfirmed release.
        //
        // That write checks that the disk is writable. If it were not, the agent could neither confirm nor abandon the
        // release later.
        trial.starts += 1;
        LaunchParameters { selection: trial.selection.clone(), mode: LaunchMode::Trial, has_damaged_files: false }
    }

    /// Records the exit of an agent process that ran for `run_time`. `record` must have been loaded after that exit.
    ///
    /// Returns whether to launch the agent again. `false` means that no fallback is left: even the installed binary
    /// keeps failing with the node's own configuration. The supervisor then exits too, as a failed agent would.
    pub fn record_exit(
        &mut self,
        record: &mut ReleaseRecord,
        launch: &LaunchParameters,
        exit: &AgentExit,
        run_time: Duration,
    ) -> bool {
        let AgentExit::Failed(reason) = exit else {
            (self.short_runs, self.last_resort) = (0, None);
            return true;
        };
        // Blame the trial's releases only if the failed process was really running them. The process may have run other
        // releases: it may have just stored the trial and not restarted yet, or the supervisor may have skipped the
        // trial because the disk is not writable.
        if record.trial.as_ref().is_some_and(|trial| trial.selection == launch.selection) {
            record.mark_trial_failed(UpdateFailureCause::Fault, reason);
            return true;
        }
        let delay = self.restart_delay();
        self.short_runs = if run_time < CRASH_LOOP_UPTIME_THRESHOLD { self.short_runs + 1 } else { 0 };
        self.failing_for = if self.short_runs > 1 { self.failing_for + run_time + delay } else { run_time };
        if self.short_runs < CRASH_LOOP_FAILURES_MAX || self.failing_for < CRASH_LOOP_DURATION_MIN {
            return true;
        }
        // Fall back in two steps: first drop the release's binary, and then also its configuration fragment. Keep the
        // fragment as long as possible, because it may hold the only working settings for the uplink.
        let mut selection = launch.selection.clone();
        let has_alternative = selection.agent.take().is_some() || selection.config.take().is_some();
        (self.short_runs, self.last_resort) = (
            0,
            Some(LaunchParameters {
                selection,
                mode: LaunchMode::LastResort(reason.clone()),
                has_damaged_files: false,
            }),
        );
        has_alternative
    }

    /// The delay before a failed agent is started again.
    pub fn restart_delay(&self) -> Duration {
        RESTART_BACKOFF.delay_after_doublings(self.short_runs.saturating_sub(1))
    }

    /// Records that the files of one `part` of `launch` do not match their digests. [`Supervisor::next_launch`] then
    /// avoids them.
    pub fn record_damage(&mut self, record: &mut ReleaseRecord, launch: &LaunchParameters, part: ReleasePart) {
        let reason = format!("has a damaged {}", part.description());
        if launch.mode == LaunchMode::Trial {
            return record.mark_trial_failed(UpdateFailureCause::Uncertain, &reason);
        }
        let mut selection = launch.selection.clone();
        *selection.get_mut(part) = None;
        self.damaged_launches += u32::from(!launch.has_damaged_files);
        let has_damaged_files = self.damaged_launches <= PROMPT_REPAIRS_MAX;
        self.last_resort =
            Some(LaunchParameters { selection, mode: LaunchMode::LastResort(reason), has_damaged_files });
    }

    /// How long an agent may send no notification before it counts as hung. `is_running` is false while it starts,
    /// reloads or stops.
    pub fn hang_timeout(record: &ReleaseRecord, is_running: bool) -> Duration {
        let limit = if is_running { HANG_TIMEOUT_WHILE_RUNNING } else { HANG_TIMEOUT_WHILE_BUSY };
        record.trial.as_ref().map_or(limit, |trial| limit.min(trial.timeout()))
    }

    /// How long an agent with a new, unconfirmed release may take to reach the hub, measured from the agent's start.
    /// Unlike the hang timeout, this limit is not extended by the agent's signs of life.
    ///
    /// Returns `None` if there is no unconfirmed release, or if the agent has already reached the hub with it.
    pub fn hub_contact_timeout(record: &ReleaseRecord) -> Option<Duration> {
        record
            .trial
            .as_ref()
            .filter(|trial| !trial.is_proven)
            .map(|trial| 3 * trial.timeout() + HUB_CONTACT_GRACE_PERIOD)
    }
}
