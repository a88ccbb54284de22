//! Determines whether a site has tested its applied revision. A revision is *tested* if it runs on the nodes that it
//! affects. This module also determines which node failures the revision may have caused.
//!
//! A site reports no problem for nodes that are switched off, such as a shop's cash registers at night, even if the
//! revision would break them. The site's leader therefore compares the affected nodes with the running nodes, and
//! reports the result.
//!
//! ```text
//! change.rs               finds the nodes that the applied revision affects
//! failing_definitions.rs  finds a changed definition that fails on all of its running nodes
//! template_key_reads.rs   finds the keys that a template reads
//! known_nodes.rs          remembers nodes after they have left the catalog
//! node_labels.rs          summarizes the nodes for the hub
//! ```

mod change;
mod failing_definitions;
mod known_nodes;
mod node_labels;
mod template_key_reads;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub(super) use change::{BUNDLE_CHANGE_DOCUMENT_ID, BundleChange};
pub use known_nodes::ops_to_update_known_nodes;
pub use node_labels::NodeLabels;
pub use template_key_reads::template_might_read_keys;

use agent_core::labels::{Labels, matches_selector};
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::catalog::{NODE_MAINTENANCE_ID, SERF_HEALTH};
use agent_core::state::tables::{Index, Status, fold_case};
use agent_core::trailer::is_default;
use agent_monitor_rules::node_status::NodeState;

/// Size limits for two lists in a site's report, in bytes of JSON: the list of node selectors, and the list of node
/// names. Entries that do not fit are omitted.
const SELECTOR_LIST_BYTES_MAX: usize = 192;
const NAME_LIST_BYTES_MAX: usize = 160;

/// Why a site has not tested its applied revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NotTestedReason {
    /// The nodes that would have to be running for the site to test the revision, such as `role=till`. This is the node
    /// selector of an affected definition. The empty string stands for "all nodes".
    pub selector: String,
    /// True if the site has nodes that match `selector`, but they are not running. False if the site has no such nodes
    /// at all.
    pub are_nodes_absent: bool,
}

/// The number of failed nodes at a site, and how many of those failures the applied revision may have caused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FailedNodeCounts {
    /// The total number of nodes that the site reports as failed, whether or not the revision has anything to do with
    /// it.
    pub total: u32,
    /// The number of nodes that have a definition affected by the revision, and that have failed since the revision
    /// arrived.
    #[serde(skip_serializing_if = "is_default")]
    pub affected: u32,
    /// The number of failed nodes that the revision may have affected indirectly, through a changed key or policy. Only
    /// failures after the revision's arrival count. The nodes in `affected` are not included.
    #[serde(skip_serializing_if = "is_default")]
    pub possibly_affected: u32,
}

impl FailedNodeCounts {
    /// Returns the number of node failures that the applied revision may have caused.
    pub fn possibly_caused_by_revision(&self) -> u32 {
        self.affected.saturating_add(self.possibly_affected)
    }
}

/// A node that the site has, or has recently had.
struct SiteNode {
    name: String,
    meta: Labels,
    presence: NodePresence,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum NodePresence {
    /// The node is up. It runs the hub's definitions, so any problem with them shows in the site's report.
    Running,
    /// The node has left, is in maintenance mode, or is too old to run definitions.
    Absent,
    /// The node has failed. The value is the Raft index of the failure.
    Failed(Index),
}

impl SiteNode {
    fn matches(&self, selector: &Labels) -> bool {
        matches_selector(selector, &self.name, &self.meta)
    }

    fn is_running(&self) -> bool {
        self.presence == NodePresence::Running
    }

    /// Returns a key for grouping similar nodes. For example, `till-1` and `till-2` have the same key if their metadata
    /// is equal. Such nodes usually run the same definitions.
    fn grouping_key(&self) -> (String, &Labels) {
        (without_digits(&self.name), &self.meta)
    }
}

/// The data that shows whether a site has tested its applied revision: which nodes are running, and which nodes the
/// revision affects.
pub(super) struct RevisionCoverage {
    nodes: Vec<SiteNode>,
    /// What the applied revision has changed, and the Raft index at which that change was stored. `None` if version 0.7
    /// stored the revision.
    change: Option<(BundleChange, Index)>,
}

impl RevisionCoverage {
    /// Reads from `state` which nodes are running, and which nodes the applied revision affects. `applied` is the ID of
    /// that revision. `members` are the gossip members that have not left.
    pub(super) fn from_state(
        state: &State,
        applied: RevisionId,
        members: &BTreeMap<String, NodeState>,
    ) -> RevisionCoverage {
        let mut metadata = known_nodes::metadata_by_node(state);
        members.keys().for_each(|name| _ = metadata.entry(name.clone()).or_default());
        let node = |(name, meta): (String, Labels)| SiteNode {
            presence: node_presence(state, &name, members.get(&name)),
            name,
            meta,
        };
        RevisionCoverage { nodes: metadata.into_iter().map(node).collect(), change: BundleChange::load(state, applied) }
    }

    /// Returns why the site has not tested the revision, or `None` if it has. There are three possible reasons:
    ///
    /// - A changed definition is meant for certain nodes, and the site has such nodes, but none of them is running.
    ///   This also applies to an unchanged definition that depends, or may depend, on a changed item.
    /// - The revision changes a release, and a whole group of similar nodes is down, such as all cash registers. See
    ///   `is_any_node_group_down`.
    /// - The revision affects some definitions, but the site has no matching node for any of them.
    pub(super) fn untested_reason(&self) -> Option<NotTestedReason> {
        let (change, _) = self.change.as_ref()?;
        let has_nodes = |selector: &Labels| self.nodes.iter().any(|node| node.matches(selector));
        let runs = |selector: &Labels| self.has_running_node(selector);
        let mut selectors = change.affected.iter().chain(&change.possibly_affected);
        if let Some(selector) = selectors.find(|selector| has_nodes(selector) && !runs(selector)) {
            return Some(NotTestedReason { selector: format_selector(selector), are_nodes_absent: true });
        }
        // A release can work on the site's server and still fail on nodes with other hardware, such as cash registers.
        // It therefore counts as tested only if at least one node of each kind is running. If all cash registers are
        // down, the release may be what broke them.
        if change.has_release && self.is_any_node_group_down() {
            return Some(NotTestedReason { selector: "the release to install".to_owned(), are_nodes_absent: true });
        }
        let selector = change.affected.first().filter(|_| !change.affected.iter().any(runs))?;
        Some(NotTestedReason { selector: format_selector(selector), are_nodes_absent: false })
    }

    fn has_running_node(&self, selector: &Labels) -> bool {
        self.nodes.iter().any(|node| node.is_running() && node.matches(selector))
    }

    /// Returns the node selectors that match no running node. Only the selectors of affected and possibly affected
    /// definitions are considered.
    pub(super) fn unmatched_node_selectors(&self) -> Vec<Labels> {
        let Some((change, _)) = &self.change else { return Vec::new() };
        let selectors = change.affected.iter().chain(change.possibly_affected.difference(&change.affected));
        let idle = selectors.filter(|selector| !selector.is_empty() && !self.has_running_node(selector));
        collect_within_size_limit(idle, SELECTOR_LIST_BYTES_MAX)
    }

    /// Returns the names of the nodes that are absent but have not failed. Omits the nodes for which `is_visible`
    /// returns `false`.
    pub(super) fn departed_nodes(&self, is_visible: impl Fn(&str) -> bool) -> Vec<String> {
        let departed = self.nodes.iter().filter(|node| node.presence == NodePresence::Absent && is_visible(&node.name));
        collect_within_size_limit(departed.map(|node| &node.name), NAME_LIST_BYTES_MAX)
    }

    /// Returns the labels of the site's nodes, that is, their names and metadata. Stopped nodes are included. Omits the
    /// nodes for which `is_visible` returns `false`.
    pub(super) fn node_labels(&self, is_visible: impl Fn(&str) -> bool) -> NodeLabels {
        let visible = self.nodes.iter().filter(|node| is_visible(&node.name));
        NodeLabels::of(visible.map(|node| (node.name.as_str(), &node.meta)))
    }

    /// Counts the failed nodes that the applied revision may have broken. `total` is the number of all failed nodes.
    ///
    /// If the site has no record of what the revision changed, all counts in the result are zero, even the total. The
    /// hub treats that as missing information, and blames the revision for every new failure.
    pub(super) fn failed_nodes(&self, total: u32) -> FailedNodeCounts {
        let Some((change, applied_at)) = &self.change else { return FailedNodeCounts::default() };
        let mut failed = FailedNodeCounts { total, ..FailedNodeCounts::default() };
        for node in
            self.nodes.iter().filter(|node| matches!(node.presence, NodePresence::Failed(at) if at > *applied_at))
        {
            let is_selected = |selectors: &BTreeSet<Labels>| selectors.iter().any(|selector| node.matches(selector));
            if is_selected(&change.affected) {
                failed.affected += 1;
            } else if change.has_unknown_readers || is_selected(&change.possibly_affected) {
                failed.possibly_affected += 1;
            }
        }
        failed
    }

    /// Whether a whole group of similar nodes is absent or has failed, such as all of a shop's cash registers.
    ///
    /// Nodes are similar if they have the same metadata and almost the same name. Only the digits may differ, as in
    /// `till-1` and `till-2`.
    pub(super) fn is_any_node_group_down(&self) -> bool {
        let running: BTreeSet<_> =
            self.nodes.iter().filter(|node| node.is_running()).map(SiteNode::grouping_key).collect();
        self.nodes.iter().any(|node| !node.is_running() && !running.contains(&node.grouping_key()))
    }
}

fn node_presence(state: &State, name: &str, member: Option<&NodeState>) -> NodePresence {
    let folded = fold_case(name);
    if state.checks.find(&folded, NODE_MAINTENANCE_ID).is_some() {
        return NodePresence::Absent;
    }
    let liveness = state.checks.find(&folded, SERF_HEALTH);
    let failed_at = liveness.filter(|check| check.status == Status::Critical).map(|check| check.modify_index);
    match (member, failed_at) {
        (Some(NodeState::Reported(_) | NodeState::Silent(_)), _) => NodePresence::Running,
        (Some(NodeState::Failed) | None, Some(index)) => NodePresence::Failed(index),
        // Gossip reports the node as failed, but the catalog has not recorded that yet, so there is no Raft index to
        // return. Use `Index::MAX`, so that the node counts as having failed after the revision was applied.
        (Some(NodeState::Failed), None) if liveness.is_some() => NodePresence::Failed(Index::MAX),
        _ => NodePresence::Absent,
    }
}

fn without_digits(text: &str) -> String {
    text.replace(|character: char| character.is_ascii_digit(), "")
}

fn json_size(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).expect("strings can be serialized").len()
}

/// Copies `entries` in order, skipping any that would make their JSON array larger than about `bytes_max` bytes.
fn collect_within_size_limit<'a, T: Clone + Serialize + 'a>(
    entries: impl Iterator<Item = &'a T>,
    mut bytes_max: usize,
) -> Vec<T> {
    let mut collected = Vec::new();
    for entry in entries {
        if let Some(rest) = bytes_max.checked_sub(json_size(entry) + ",".len()) {
            bytes_max = rest;
            collected.push(entry.clone());
        }
    }
    collected
}

/// Formats a selector for a message.
pub fn format_selector(selector: &Labels) -> String {
    selector.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join("+")
}
