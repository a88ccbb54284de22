//! The bodies of the rollout endpoints.

pub use agent_core::state::bundle::RevisionId;
pub use agent_fleet_records::rollout::{Activity, Counts as StageCounts, Phase, PolicyText};
use serde::{Deserialize, Serialize};

/// The body of `PUT /v1/fleet/rollout`. An empty string selects the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct StartRollout {
    /// The revision to roll out.
    pub revision: RevisionId,
    /// The stable revision that the caller expects. The request fails if another revision is stable.
    pub base: RevisionId,
    /// The stages, such as `ring=0`, `5` or `10%`. Without stages, all sites get the revision at once.
    #[serde(default)]
    pub stages: Vec<String>,
    /// How long the sites of a stage must run the revision before the next stage starts.
    #[serde(default)]
    pub wait: String,
    /// How long a site may take to apply the revision.
    #[serde(default)]
    pub timeout: String,
    /// The number or percentage of updated sites that may fail.
    #[serde(default)]
    pub failures: String,
    /// The action when the rollout fails: `undo` or `halt`.
    #[serde(default)]
    pub on_failure: String,
    /// Whether the rollout ignores maintenance windows.
    #[serde(default)]
    pub emergency: bool,
}

impl<'a> From<&'a StartRollout> for PolicyText<'a> {
    fn from(request: &'a StartRollout) -> PolicyText<'a> {
        let StartRollout { stages, wait, timeout, failures, on_failure, .. } = request;
        PolicyText { stages, wait, timeout, failures, on_failure }
    }
}

/// The response of all rollout endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeliveryStatus {
    /// The stable revision, which applies to every site outside an active rollout.
    pub stable: RevisionId,
    /// The latest rollout.
    pub rollout: Option<RolloutDetails>,
    /// The delivery hold after a restore of the hub. While the hold lasts, no site gets a revision, regardless of the
    /// other fields.
    pub hold: Option<HoldSummary>,
}

/// A summary of the delivery hold: after a restore, the hub temporarily stops delivering revisions. For the effect on
/// each site, see [`crate::hold::HoldView`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HoldSummary {
    /// When the hub was restored.
    pub since: String,
    /// The revision whose rollout was active in the backup. The restore canceled that rollout.
    pub canceled: Option<RevisionId>,
}

/// A rollout and its progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RolloutDetails {
    /// The number of the rollout.
    #[serde(rename = "ID")]
    pub id: u64,
    /// The revision that was stable at the start.
    pub from: RevisionId,
    /// The new revision.
    pub to: RevisionId,
    /// `running`, `paused`, `halted`, `complete` or `undone`.
    pub phase: Phase,
    /// Why a gate stopped the rollout.
    pub failure: Option<String>,
    /// When the rollout started.
    pub started: String,
    /// When the rollout's phase or stage last changed.
    pub changed: String,
    /// The number of sites whose desired state differs between the two revisions.
    pub affected: u32,
    /// The index of the current stage in `stages`.
    pub stage: usize,
    /// The stages. Empty if all sites got the revision at once.
    pub stages: Vec<StageDetails>,
    /// What a running rollout is waiting for:
    ///
    /// - `sites`: sites must become available, or the nodes that the revision changes must be running.
    /// - `updates`: the rollout's members must apply the revision.
    /// - `wait`: the stage's wait time must pass.
    /// - `gate`: every member must confirm its health.
    pub activity: Option<Activity>,
    /// A description of what the rollout is waiting for, such as `the maintenance window of shop-1`. Present only while
    /// the rollout waits for sites: see `activity`. The text may quote a site's report.
    pub waiting_for: Option<String>,
    /// When the wait time of the current stage ends.
    pub wait_until: Option<String>,
    /// How long the sites of each stage must run the revision before the stage can pass.
    pub wait: String,
    /// How long a site may take to apply the revision.
    pub timeout: String,
    /// The number or percentage of updated sites that may fail.
    pub failures: String,
    /// The action when the rollout fails: `undo` or `halt`.
    pub on_failure: String,
    /// The first 100 sites that failed.
    pub failed_sites: Vec<FailedSite>,
    /// The sites that failed late, that is, after the rollout was complete. Lists the first 100. A newly reported late
    /// failure wakes blocking queries.
    pub late_failures: Vec<FailedSite>,
    /// The total number of sites that failed after the rollout was completed, including those that `late_failures`
    /// omits.
    pub late_failure_count: usize,
    /// The sites that still run the new revision although the rollout was undone. Lists the first 100. Either the site
    /// has rejected the previous revision, or the hub refuses to send that revision to the site.
    pub undo_failures: Vec<FailedSite>,
    /// The total number of sites at which the undo failed, including those that `undo_failures` omits.
    pub undo_failure_count: usize,
    /// The number of updated sites that are currently outside their maintenance windows. An undo would change these
    /// sites without waiting for their windows.
    pub updated_outside_window: usize,
    /// Whether the rollout ignores maintenance windows.
    pub emergency: bool,
    /// A summary of the sites that are waiting for their maintenance windows to open.
    pub window_wait: Option<WindowWaitView>,
}

/// One stage of a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StageDetails {
    /// The stage as it was requested, such as `10%`.
    pub name: String,
    /// The number of sites in the stage. For a stage that has not started, the expected number of sites.
    pub sites: u32,
    /// The number of sites in each condition: `Updating`, `Healthy`, `Unhealthy`, `Silent`, `Failed` and `Untested`.
    #[serde(flatten)]
    pub counts: StageCounts,
}

/// A site that failed a rollout's gate, or failed after the rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FailedSite {
    /// The name of the site.
    pub site: String,
    /// Why the site failed. The reason may quote the site's report.
    pub reason: String,
}

/// The sites that a rollout cannot change now, because their maintenance windows are closed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WindowWaitView {
    /// The number of sites that are waiting for a maintenance window.
    pub sites: u32,
    /// The number of waiting sites whose window cannot open, for example because their time zone is unknown.
    pub invalid: u32,
    /// The earliest time at which the window of a waiting site opens.
    pub next_opening: Option<String>,
}
