//! The report fields that the postcard encoding omits. They are sent as JSON after the postcard message, in a
//! [trailer](agent_core::trailer).

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::labels::Labels;
use agent_core::state::bundle::RevisionId;
use agent_core::trailer::is_default;
use agent_monitor_rules::node_status::problem::Problem;
use serde::{Deserialize, Serialize};

use super::ReportedLimits;
use crate::evidence::{FailedNodeCounts, NodeLabels, NotTestedReason};

/// The maximum size of encoded [`SiteReportDetails`]. They are sent in the same message as the rest of the report,
/// which takes up to 4 KiB. The whole message must stay within 8 KiB, the most that a hub accepts.
pub(super) const DETAILS_BYTES_MAX: usize = 3376;

/// The report fields that the postcard encoding omits. In a stored report of version 0.7, all of them have their
/// default values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SiteReportDetails {
    /// Whether the site returns to its previous revision by itself if a new revision cuts its uplink. Every site sends
    /// `true`, which a hub of version 0.11 needs.
    #[serde(skip_serializing_if = "is_default")]
    pub can_revert: bool,
    /// A short digest of the applied bundle's items. The revision does not identify these items, because they also
    /// depend on the site's labels.
    ///
    /// The hub compares the digest with the previous report's, to detect a change. It also compares it with the digest
    /// of the items that the site should have.
    #[serde(skip_serializing_if = "is_default")]
    pub bundle: String,
    /// Set if the site has reverted the revision that it is supposed to run. The site then also lists the revision in
    /// `Report::rejected`.
    #[serde(skip_serializing_if = "is_default")]
    pub reverted: Option<RevertedRevision>,
    /// The site's latest revert, unless that is already reported in `reverted`.
    ///
    /// This field is for a revert that no longer keeps the site from its assigned revision. For example, the hub may
    /// since have undone the faulty revision.
    #[serde(skip_serializing_if = "is_default")]
    pub earlier_revert: Option<RevertedRevision>,
    /// A summary of the site's restrictions on what a revision may contain. The site sends this field only when it
    /// changes.
    #[serde(skip_serializing_if = "is_default")]
    pub limits: Option<Arc<ReportedLimits>>,
    /// Set if the applied revision has not run on the nodes that it affects, for example because they are switched off.
    /// The value gives the reason.
    #[serde(skip_serializing_if = "is_default")]
    pub untested: Option<NotTestedReason>,
    /// Set if one of the revision's changed definitions works nowhere at the site: it fails on all running nodes that
    /// have it. The value is a description, such as `printer is failing` for a service named `printer`. A definition
    /// also counts as changed if it uses a changed key or plugin.
    ///
    /// This field and `untested` are never both set, so `DETAILS_BYTES_MAX` needs to allow for only one of them.
    #[serde(skip_serializing_if = "is_default")]
    pub failing_change: Option<String>,
    /// The number of failed nodes, and how many of those failures the applied revision may have caused.
    #[serde(skip_serializing_if = "is_default")]
    pub failed_nodes: FailedNodeCounts,
    /// Whether a whole group of similar nodes is down, such as all of a shop's cash registers. The site is then
    /// unsuitable for trying out a new revision that affects those nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub has_absent_nodes: bool,
    /// The node selectors that match no running node. Lists only the selectors of definitions that the applied revision
    /// may affect.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_selectors: Vec<Labels>,
    /// The nodes that have left or are in maintenance mode. The report omits their problems.
    #[serde(skip_serializing_if = "is_default")]
    pub departed_nodes: Vec<String>,
    /// The names and metadata of the site's nodes. A `ReportUpdate` omits them unless they have changed.
    #[serde(skip_serializing_if = "is_default")]
    pub node_labels: Option<Arc<NodeLabels>>,
    /// The keepalive interval of the site's connection, in seconds. An update omits the interval unless it has changed.
    #[serde(rename = "KeepAlive", skip_serializing_if = "is_default")]
    pub keep_alive_s: Option<u16>,
    /// The checks in the warning state, as far as they fit. Rollouts ignore them.
    #[serde(skip_serializing_if = "is_default")]
    pub warnings: Vec<Problem>,
    /// The number of warnings, including those that are not listed.
    #[serde(skip_serializing_if = "is_default")]
    pub warning_count: u32,
    /// The findings of the site's agents, as far as they fit. Each has the name of its `doctor` check. They affect
    /// neither the site's health nor a rollout.
    #[serde(skip_serializing_if = "is_default")]
    pub findings: Vec<Problem>,
    /// The number of findings, including those that are not listed.
    #[serde(skip_serializing_if = "is_default")]
    pub finding_count: u32,
}

impl SiteReportDetails {
    /// Whether the digest that the site reported matches `items`. Always true without a digest, which a site has only
    /// once it has applied a bundle of this hub.
    pub fn matches_bundle_digest(&self, items: Digest) -> bool {
        items.hex().starts_with(&self.bundle)
    }

    /// Returns a copy to send to the hub, without the unchanged fields. Three fields are compared with `previous`:
    /// `limits`, `node_labels` and `keep_alive_s`. They rarely change, and the first two are large.
    pub fn omit_unchanged_fields(&self, previous: &SiteReportDetails) -> SiteReportDetails {
        SiteReportDetails {
            limits: self.limits.clone().filter(|_| self.limits != previous.limits),
            node_labels: self.node_labels.clone().filter(|_| self.node_labels != previous.node_labels),
            keep_alive_s: self.keep_alive_s.filter(|_| self.keep_alive_s != previous.keep_alive_s),
            ..self.clone()
        }
    }

    /// Fills in the fields that [`SiteReportDetails::omit_unchanged_fields`] has omitted, with their values from
    /// `previous`.
    pub fn fill_in_omitted_fields(self, previous: &SiteReportDetails) -> SiteReportDetails {
        SiteReportDetails {
            limits: self.limits.or_else(|| previous.limits.clone()),
            node_labels: self.node_labels.or_else(|| previous.node_labels.clone()),
            keep_alive_s: self.keep_alive_s.or(previous.keep_alive_s),
            ..self
        }
    }
}

/// A revision that a site applied and then reverted by itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RevertedRevision {
    /// The revision.
    pub revision: RevisionId,
    /// Why the site reverted the revision.
    pub reason: String,
}
