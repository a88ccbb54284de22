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
    /// A short digest of the applied items. A change of the site's labels can change these items even if the revision
    /// stays the same. The hub compares this digest with the digest in the previous report, and with the digest of the
    /// items that the hub would send.
    #[serde(skip_serializing_if = "is_default")]
    pub bundle: String,
    /// The site's current target revision, if the site has reverted that revision. The report then also names the
    /// revision in `rejected`, because a hub of version 0.7 does not know the `reverted` field.
    #[serde(skip_serializing_if = "is_default")]
    pub reverted: Option<RevertedRevision>,
    /// An earlier revert, which no longer prevents the site from running its target revision. For example, the hub may
    /// have undone the reverted revision.
    #[serde(skip_serializing_if = "is_default")]
    pub earlier_revert: Option<RevertedRevision>,
    /// The limits that the site applies to a revision. An update omits them unless they have changed.
    #[serde(skip_serializing_if = "is_default")]
    pub limits: Option<Arc<LimitSummary>>,
    /// Why no running node has tested the applied revision.
    #[serde(skip_serializing_if = "is_default")]
    pub untested: Option<Untested>,
    /// Describes a failure, such as `pos is failing`. Set if the applied revision affects a definition, and that
    /// definition fails on every running node that it selects. This field and `untested` are never both set, so the
    /// size limit needs to allow for only one of them.
    #[serde(skip_serializing_if = "is_default")]
    pub failing_change: Option<String>,
    /// The failed nodes, by their relation to the applied revision.
    #[serde(skip_serializing_if = "is_default")]
    pub failed_nodes: FailedNodes,
    /// Whether the site has a group of similar nodes in which no node is running. Such a site may be unable to test the
    /// next revision.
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
    /// The keepalive interval of the site's connection, in seconds. An update omits the interval unless it has changed.
    #[serde(rename = "KeepAlive", skip_serializing_if = "is_default")]
    pub keep_alive_s: Option<u16>,
}

impl Details {
    /// Whether the digest that the site reported matches `items`. Always true for a site of version 0.7, which reports
    /// no digest.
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
