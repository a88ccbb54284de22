//! The reported state of a site. A hub treats it as untrusted input.
//!
//! ```text
//! nodes.rs    the status that each node sends to the site's leader
//! build.rs    the leader builds a report from those statuses and the catalog
//! details.rs  the parts of a report that version 0.7 lacks
//! revert.rs   the parts of a report about a reverted or unconfirmed bundle
//! notice.rs   the problems that only tell of a past event
//! limits.rs   the size of a report, and the text that it may contain
//! pacing.rs   when the leader sends a report
//! delta.rs    what it sends: the difference from the previous report
//! stored.rs   a report at the hub, and when the hub writes it to Raft
//! attribution.rs  which problems started with the applied revision
//! late.rs     the sites that fail after a rollout has ended
//! relabeling.rs   the sites that still have the items of their former labels
//! cause.rs    groups the problems of all sites by cause
//! listing.rs  selects sites for a fleet query
//! ```

mod attribution;
mod build;
mod cause;
mod delta;
mod details;
mod late;
mod limit_summary;
mod limits;
mod listing;
mod nodes;
mod notice;
mod pacing;
mod relabeling;
mod revert;
mod stored;
#[cfg(test)]
mod tests;
mod withheld;

use serde::{Deserialize, Serialize};

use super::desired::RevisionId;
use super::trailer;

pub use attribution::Attribution;
pub use build::{SiteFacts, build};
pub use cause::{Cause, CauseGroup, CauseKind, group_by_cause};
pub use delta::{Delta, ReportUpdate};
pub use details::{Details, RevertedRevision};
pub use late::{LateFailure, late_failures, undo_failures};
pub use limit_summary::{LimitGroup, LimitSummary, SummaryPool};
pub use limits::{InvalidReport, REPORT_BYTES_MAX};
pub use listing::{ConnectionDetails, SiteQuery, SiteState, SiteStatus};
pub use nodes::{NodeMessage, NodeState, NodeStatus, NodeStatuses};
pub use notice::{FILE_KEPT_NOTICE, FILE_RESTORED_NOTICE};
pub use pacing::{Pacer, Step};
pub use relabeling::RelabeledSites;
pub use stored::{Onset, SavedReport, StoredReport};

/// The part of a site that has a problem. New variants must be appended at the end.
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
    /// The type of the failing part.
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
    /// Identifies the failing part. The detail may change while the problem stays the same.
    pub fn identity(&self) -> (ProblemKind, &str, &str, &str) {
        (self.kind, &self.node, &self.service, &self.name)
    }
}

/// The instances of one service, by their worst check status. Instances in maintenance mode are not counted.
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
    /// The revision in the site's Raft log.
    pub applied: RevisionId,
    /// True while every live node runs the applied revision and this report includes the first results of that
    /// revision's checks and templates.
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
    /// The parts of the report that version 0.7 lacks. The postcard encoding omits them: see [`ReportUpdate::trailer`].
    #[serde(default, with = "trailer::json_only", skip_serializing_if = "trailer::is_default")]
    pub details: Details,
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
    /// A service instance has a warning.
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
        } else if self.services.iter().any(|service| service.warning > 0) {
            Health::Warning
        } else {
            Health::Passing
        }
    }
}

/// One node's progress in applying the definitions from the hub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProgress {
    /// The revision whose definitions the node has loaded.
    pub revision: RevisionId,
    /// Whether the node has tried to load each plugin, each template has been rendered or has failed, and the catalog
    /// has the first result of each check.
    pub settled: bool,
    /// The definitions that the node cannot use.
    pub problems: Vec<Problem>,
}
