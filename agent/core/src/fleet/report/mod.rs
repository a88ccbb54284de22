//! The reported state of a site. A hub treats it as untrusted input.

use serde::{Deserialize, Serialize};

use super::desired::RevisionId;

/// The part of a site that has a problem. Variants are only appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProblemKind {
    /// A node has failed.
    Node,
    /// A health check is critical.
    Check,
    /// A template cannot be rendered, or its command fails.
    Template,
    /// A plugin cannot be loaded, or a node rejected its selected version.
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
    /// The beginning of the check output or error message.
    pub detail: String,
}

/// The instances of one service, by their worst check status.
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
    /// Why the site rejected it.
    pub error: String,
}

/// What a site's leader reports to its hubs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Report {
    /// The revision in the site's Raft log.
    pub applied: RevisionId,
    /// Whether every live node runs the applied revision, and this report includes the first results of its checks and
    /// templates.
    pub converged: bool,
    /// The current target of the site, if the site has rejected it.
    pub rejected: Option<RejectedRevision>,
    /// The services, those with failing instances first.
    pub services: Vec<ServiceHealth>,
    /// The first problems.
    pub problems: Vec<Problem>,
    /// The number of problems, including those that are not listed.
    pub problem_count: u32,
}

/// What one node has done with the definitions from the hub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProgress {
    /// The revision whose definitions the node has loaded.
    pub revision: RevisionId,
    /// Whether each of its plugins has been tried, each template has been rendered or has failed, and the catalog has
    /// the first result of each check.
    pub settled: bool,
    /// The definitions that the node cannot use.
    pub problems: Vec<Problem>,
}
