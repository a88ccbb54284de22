//! The parts of a report that version 0.7 lacks. They travel in a [trailer](crate::fleet::trailer).

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::LimitSummary;
use crate::digest::Digest;
use crate::fleet::Labels;
use crate::fleet::desired::RevisionId;
use crate::fleet::evidence::{FailedNodes, NodeLabels, Untested};
use crate::fleet::trailer::is_default;

/// The maximum size of encoded [`Details`]. A report update with its trailer must fit into the 8 KiB that a hub of
/// version 0.7 accepts.
pub(super) const DETAILS_BYTES_MAX: usize = 3344;

/// The parts of a report that version 0.7 lacks. The default describes a site of that version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Details {
    /// Whether the site returns to its previous revision by itself if a new revision cuts its uplink.
    #[serde(skip_serializing_if = "is_default")]
    pub can_revert: bool,
    /// A short digest of the applied items, which a new label can change without a new revision. The hub compares it
    /// with the digest in the previous report, and with the items that it would send.
    #[serde(skip_serializing_if = "is_default")]
    pub bundle: String,
    /// The site's current target revision, if the site has reverted that revision. The report's `rejected` field then
    /// names the revision too, for a hub of version 0.7.
    #[serde(skip_serializing_if = "is_default")]
    pub reverted: Option<RevertedRevision>,
    /// A revert that no longer keeps the site from its target, for example because the hub has undone the revision.
    #[serde(skip_serializing_if = "is_default")]
    pub earlier_revert: Option<RevertedRevision>,
    /// The limits that the site applies to a revision. An update omits them unless they have changed.
    #[serde(skip_serializing_if = "is_default")]
    pub limits: Option<Arc<LimitSummary>>,
    /// Why no running node has tested the applied revision.
    #[serde(skip_serializing_if = "is_default")]
    pub untested: Option<Untested>,
    /// Describes a failure, such as `pos is failing`, if a definition that the applied revision affects works on none of
    /// its running nodes. Never set together with `untested`, so the two share their room in the size limit.
    #[serde(skip_serializing_if = "is_default")]
    pub failing_change: Option<String>,
    /// The failed nodes, by their relation to the applied revision.
    #[serde(skip_serializing_if = "is_default")]
    pub failed_nodes: FailedNodes,
    /// Whether a node is not running, and no similar node is running either. Such a site may be unable to test the next
    /// revision.
    #[serde(skip_serializing_if = "is_default")]
    pub has_absent_nodes: bool,
    /// The node selectors that the applied revision affects, and that match no running node.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_selectors: Vec<Labels>,
    /// The nodes that have left or are in maintenance mode. The report omits their problems.
    #[serde(skip_serializing_if = "is_default")]
    pub departed_nodes: Vec<String>,
    /// The names and metadata of the site's nodes. An update omits them unless they have changed.
    #[serde(skip_serializing_if = "is_default")]
    pub node_labels: Option<Arc<NodeLabels>>,
    /// The seconds between the keepalives of the site's connection. An update omits them unless they have changed.
    #[serde(rename = "KeepAlive", skip_serializing_if = "is_default")]
    pub keep_alive_s: Option<u16>,
}

impl Details {
    /// Whether the site may have applied these items. Always true for a site of version 0.7, which reports no digest.
    pub fn matches_items(&self, items: Digest) -> bool {
        items.hex().starts_with(&self.bundle)
    }

    /// Returns the details to send after `previous`. The summaries of limits and nodes are large and rarely change, so
    /// they are sent only once.
    pub(super) fn without_known_summaries(&self, previous: &Details) -> Details {
        Details {
            limits: self.limits.clone().filter(|_| self.limits != previous.limits),
            node_labels: self.node_labels.clone().filter(|_| self.node_labels != previous.node_labels),
            keep_alive_s: self.keep_alive_s.filter(|_| self.keep_alive_s != previous.keep_alive_s),
            ..self.clone()
        }
    }

    /// Reverses [`Details::without_known_summaries`].
    pub(super) fn with_known_summaries(self, previous: &Details) -> Details {
        Details {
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
