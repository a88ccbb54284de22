//! The reported state of a site. A hub treats it as untrusted input.
//!
//! ```text
//! nodes.rs                   the status that each node sends to the site's leader
//! build.rs                   the leader builds a report from those statuses and the catalog
//! details.rs                 the report fields that are sent as JSON
//! limit_summary.rs           the report field about the site's restrictions on what a revision may contain
//! revert.rs                  the report fields about a reverted or unconfirmed bundle
//! informational_problems.rs  informational entries in the problem list, such as a restored file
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
mod informational_problems;
mod limit_summary;
mod limits;
mod listing;
mod nodes;
mod post_rollout_failure;
mod revert;
mod stored;
mod withheld_revision;

use serde::{Deserialize, Serialize};

use super::desired::RevisionId;
use super::trailer;

pub use attribution::ProblemAttribution;
pub use build::{SiteFacts, build};
pub use cause::{CauseKind, ProblemCause, SitesWithSameCause, group_by_cause};
pub use details::{RevertedRevision, SiteReportDetails};
pub use informational_problems::{FILE_LEFT_IN_PLACE_NOTICE, FILE_RESTORED_NOTICE};
pub use limit_summary::{ReportedLimits, ReportedLimitsCache, SitesWithSameLimits};
pub use limits::{InvalidReport, PROBLEMS_MAX, REPORT_BYTES_MAX, SERVICES_MAX};
pub use listing::{ConnectionDetails, SiteOverview, SiteQuery, SiteStatus};
pub use nodes::{NodeState, NodeStatus, NodeStatusMessage, NodeStatuses, SharedFinding};
pub use post_rollout_failure::{
    PostRolloutFailure, failed_rollbacks, failures_after_rollout, may_have_failed_after_rollout,
};
pub use stored::{FailureOnset, SavedReport, StoredReport};

/// The type of component that a `Problem` is about. New variants must be appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProblemKind {
    /// A node has failed.
    Node,
    /// A health check is critical.
    Check,
    /// A template cannot be rendered, or its command fails.
    Template,
    /// A plugin cannot be loaded, or a node rejected the plugin's selected version.
    Plugin,
    /// A node cannot use a definition from the hub.
    Definition,
}

/// Something that is failing at a site.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Problem {
    /// The type of the failing component.
    pub kind: ProblemKind,
    /// The node.
    pub node: String,
    /// The name of the service, for a service check.
    pub service: String,
    /// The check ID, template destination, plugin name or definition name.
    pub name: String,
    /// The check output or error message, truncated.
    pub detail: String,
}

impl Problem {
    /// The fields that identify the problem. `detail` is excluded, because it may change while the problem stays the
    /// same.
    pub fn identity(&self) -> (ProblemKind, &str, &str, &str) {
        (self.kind, &self.node, &self.service, &self.name)
    }
}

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

/// A revision that a site did not apply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RejectedRevision {
    /// The revision.
    pub revision: RevisionId,
    /// Why the site rejected the revision.
    pub error: String,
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
        let (node, name) = (leader.to_owned(), "lictor:values".to_owned());
        self.details.warnings.insert(
            0,
            Problem { kind: ProblemKind::Check, node, service: String::new(), name, detail: detail.to_owned() },
        );
        self.details.warning_count = self.details.warning_count.saturating_add(1);
    }
}

/// One node's progress in applying the definitions from the hub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeApplyProgress {
    /// The revision whose definitions the node has loaded.
    pub revision: RevisionId,
    /// Whether the node has finished applying the revision. This is true once the node has tried to load each plugin
    /// and to render each template, and the first result of each check is in the catalog.
    pub settled: bool,
    /// The definitions that the node cannot use.
    pub problems: Vec<Problem>,
}
