//! The reported state of a site. A hub treats it as untrusted input.
//!
//! ```text
//! build.rs                   the leader builds a report from the nodes' statuses and the catalog
//! details.rs                 the report fields that are sent as JSON
//! limit_summary.rs           the report field about the site's restrictions on what a revision may contain
//! revert.rs                  the report fields about a reverted or unconfirmed bundle
//! limits.rs                  the size of a report, and the text that it may contain
//! stored.rs                  a report at the hub, and when the hub writes it to Raft
//! withheld_revision.rs       marks a revision as rejected if its placeholders cannot be expanded for a site
//! attribution.rs             decides which problems started with the applied revision
//! post_rollout_failure.rs    finds the sites that report a failure after a rollout has ended
//! cause.rs                   groups the problems of all sites by cause
//! listing.rs                 selects sites for a fleet query
//! ```

mod attribution;
mod build;
mod cause;
mod details;
mod limit_summary;
mod limits;
mod listing;
mod post_rollout_failure;
mod revert;
mod stored;
mod withheld_revision;

use agent_core::state::bundle::RevisionId;
use agent_core::trailer;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind, RejectedRevision};
use serde::{Deserialize, Serialize};

pub use attribution::ProblemAttribution;
pub use build::{SiteFacts, build};
pub use cause::{CauseKind, ProblemCause, SitesWithSameCause, group_by_cause};
pub use details::{RevertedRevision, SiteReportDetails};
pub use limit_summary::{ReportedLimits, ReportedLimitsCache, SitesWithSameLimits};
pub use limits::{InvalidReport, REPORT_BYTES_MAX, SERVICES_MAX};
pub use listing::{ConnectionDetails, SiteOverview, SiteQuery, SiteStatus};
pub use post_rollout_failure::{
    PostRolloutFailure, failed_rollbacks, failures_after_rollout, may_have_failed_after_rollout,
};
pub use stored::{FailureOnset, ReportRecords, SavedReport, StoredReport};

/// The number of passing, warning and critical instances of one service. An instance has the status of its worst check.
/// Instances in maintenance mode are not counted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceHealth {
    /// The service name.
    pub name: String,
    /// The passing instances.
    pub passing: u32,
    /// The instances with a warning.
    pub warning: u32,
    /// The critical instances.
    pub critical: u32,
}

/// The status report that a site's leader sends to the site's hubs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Report {
    /// The revision that the site has applied, by committing it to its Raft log. Nodes may not be running it yet.
    pub applied: RevisionId,
    /// Whether the applied revision has taken full effect. Every live node must run the revision, and this report must
    /// include the first results of the revision's checks and templates.
    pub converged: bool,
    /// The site's current target revision, if the site has rejected that revision.
    pub rejected: Option<RejectedRevision>,
    /// The services. Services with failing instances come first.
    pub services: Vec<ServiceHealth>,
    /// The problems, truncated to the report's size limit.
    pub problems: Vec<Problem>,
    /// The number of problems, including those that are not listed.
    pub problem_count: u32,
    /// The number of services, including those that are not listed.
    pub service_count: u32,
    /// The number of critical checks, excluding checks in maintenance mode.
    pub checks_critical: u32,
    /// Further fields. The postcard encoding omits them, and they are sent separately as JSON: see
    /// `ReportUpdate::json_trailer`.
    #[serde(default, with = "trailer::json_only", skip_serializing_if = "trailer::is_default")]
    pub details: SiteReportDetails,
}

/// The health of a site, according to its last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// The site has sent no report.
    #[default]
    Unknown,
    /// Nothing is failing.
    Passing,
    /// A check has a warning.
    Warning,
    /// The site has a problem, or has rejected its revision.
    Failing,
}

impl Health {
    /// The name in JSON and in filters.
    pub fn name(self) -> &'static str {
        match self {
            Health::Unknown => "unknown",
            Health::Passing => "passing",
            Health::Warning => "warning",
            Health::Failing => "failing",
        }
    }
}

impl Report {
    /// The listed problems that are actual failures, as opposed to informational notices.
    pub fn failures(&self) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(|problem| !problem.is_notice())
    }

    /// The number of actual failures: `problem_count` minus the informational notices in `problems`.
    pub fn failure_count(&self) -> u32 {
        self.problem_count.saturating_sub(self.problems.iter().filter(|problem| problem.is_notice()).count() as u32)
    }

    /// Summarizes the report.
    pub fn health(&self) -> Health {
        if self.problem_count > 0 || self.rejected.is_some() {
            Health::Failing
        } else if self.details.warning_count > 0 || self.services.iter().any(|service| service.warning > 0) {
            Health::Warning
        } else {
            Health::Passing
        }
    }

    /// Adds the warning that the traffic budget keeps the site from sending all of its values.
    pub fn add_budget_warning(&mut self, leader: &str) {
        let detail = "the site drops measured values to stay within its traffic budget: raise megabytes_per_month or the interval";
        let node = leader.to_owned();
        let name = "lictor:values".to_owned();
        self.details.warnings.insert(
            0,
            Problem { kind: ProblemKind::Check, node, service: String::new(), name, detail: detail.to_owned() },
        );
        self.details.warning_count = self.details.warning_count.saturating_add(1);
    }
}
