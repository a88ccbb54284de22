//! The site and rollout types with the fields that they had in version 0.7.
//!
//! These types never change, because a new public field would break programs that construct them or match all of their
//! fields. They can still encode requests and decode responses. The documentation of each type links to its counterpart
//! with all current fields.

#![expect(missing_docs, reason = "the current types document the fields")]

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::rollout::{Activity, FailedSite, Phase, PolicyText, RevisionId};
use crate::site::{DeviceView, Health, Labels, Problem, RejectedRevision, ServiceHealth, SiteStatus};

/// The fields of [`StartRollout`](crate::rollout::StartRollout) that version 0.7 had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct RolloutRequest {
    pub revision: RevisionId,
    pub base: RevisionId,
    #[serde(default)]
    pub stages: Vec<String>,
    #[serde(default)]
    pub wait: String,
    #[serde(default)]
    pub timeout: String,
    #[serde(default)]
    pub failures: String,
    #[serde(default)]
    pub on_failure: String,
}

impl<'a> From<&'a RolloutRequest> for PolicyText<'a> {
    fn from(request: &'a RolloutRequest) -> PolicyText<'a> {
        let RolloutRequest { stages, wait, timeout, failures, on_failure, .. } = request;
        PolicyText { stages, wait, timeout, failures, on_failure }
    }
}

/// The fields of [`DeliveryStatus`](crate::rollout::DeliveryStatus) that version 0.7 had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RolloutStatus {
    pub stable: RevisionId,
    pub rollout: Option<RolloutView>,
}

/// The fields of [`RolloutDetails`](crate::rollout::RolloutDetails) that version 0.7 had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RolloutView {
    #[serde(rename = "ID")]
    pub id: u64,
    pub from: RevisionId,
    pub to: RevisionId,
    pub phase: Phase,
    pub failure: Option<String>,
    pub started: String,
    pub changed: String,
    pub affected: u32,
    pub stage: usize,
    pub stages: Vec<StageView>,
    pub activity: Option<Activity>,
    pub wait_until: Option<String>,
    pub wait: String,
    pub timeout: String,
    pub failures: String,
    pub on_failure: String,
    pub failed_sites: Vec<FailedSite>,
}

/// The fields of [`StageDetails`](crate::rollout::StageDetails) that version 0.7 had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StageView {
    pub name: String,
    pub sites: u32,
    #[serde(flatten)]
    pub counts: Counts,
}

/// The fields of [`StageCounts`](crate::rollout::StageCounts) that version 0.7 had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Counts {
    pub updating: u32,
    pub healthy: u32,
    pub unhealthy: u32,
    pub silent: u32,
    pub failed: u32,
}

impl Counts {
    /// The sum of all counts. The sum omits untested sites, because version 0.7 had no count for them.
    pub fn total(&self) -> u32 {
        self.updating + self.healthy + self.unhealthy + self.silent + self.failed
    }
}

/// The fields of [`SiteDetails`](crate::site::SiteDetails) that version 0.7 had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SiteView {
    pub name: String,
    pub status: SiteStatus,
    pub since: Option<String>,
    pub labels: Labels,
    pub device: Option<DeviceView>,
    pub pending: Vec<DeviceView>,
    pub hub_server: Option<String>,
    pub transport: Option<String>,
    pub clock_skew_ms: Option<i64>,
    pub duplicate: Option<SocketAddr>,
    pub health: Health,
    pub desired_revision: Option<RevisionId>,
    pub behind: bool,
    pub report: Option<ReportView>,
}

/// The fields of [`ReportDetails`](crate::site::ReportDetails) that version 0.7 had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReportView {
    pub received: String,
    pub age_seconds: u64,
    pub applied_revision: RevisionId,
    pub converged: bool,
    pub rejected: Option<RejectedRevision>,
    pub checks_critical: u32,
    pub service_count: u32,
    pub services: Vec<ServiceHealth>,
    pub problem_count: u32,
    pub problems: Vec<Problem>,
}

#[cfg(test)]
mod tests;
