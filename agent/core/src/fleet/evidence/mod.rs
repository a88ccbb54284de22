//! Determines whether a site has tested its applied revision, and which of its node failures that revision may have
//! caused.
//!
//! A site reports no problem for nodes that are switched off, such as a shop's tills at night, even if the revision
//! would break them. The site's leader therefore compares the nodes that the revision changed with the nodes that are
//! running, and reports the result.
//!
//! ```text
//! change.rs       the node selectors that the applied revision affects
//! failing.rs      the changed definitions that work on no node
//! key_reads.rs    the keys that a template reads
//! known_nodes.rs  remembers nodes after they have left the catalog
//! node_labels.rs  summarizes the nodes for the hub
//! ```

mod change;
mod failing;
mod key_reads;
mod known_nodes;
mod node_labels;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub(super) use change::{CHANGE_DOCUMENT_ID, Change};
pub use key_reads::may_read_keys;
pub use known_nodes::update_known_nodes_ops;
pub use node_labels::NodeLabels;

use super::desired::RevisionId;
use super::report::NodeState;
use super::trailer::is_default;
use super::{Labels, selects};
use crate::state::State;
use crate::state::catalog::{NODE_MAINTENANCE_ID, SERF_HEALTH};
use crate::state::tables::{Index, Status, fold_case};

/// The maximum encoded sizes of the lists in a report's details. Entries that do not fit are omitted.
const IDLE_SELECTORS_BYTES_MAX: usize = 192;
const DEPARTED_NODES_BYTES_MAX: usize = 160;

/// Why a site has not tested its applied revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Untested {
    /// A selector that the revision affects and that matches no running node, such as `role=till`. An empty selector
    /// selects all nodes.
    pub selector: String,
    /// Whether the site has matching nodes that are absent. Otherwise, the site knows no matching node.
    pub are_nodes_absent: bool,
}

/// The failed nodes of a site, by their relation to the applied revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FailedNodes {
    /// All failed nodes that the report counts as problems.
    pub total: u32,
    /// The nodes that failed after the revision arrived, and that run a definition which the revision affects.
    #[serde(skip_serializing_if = "is_default")]
    pub affected: u32,
    /// The other nodes that failed after the revision arrived, and that may depend on a key or policy that the revision
    /// changed.
    #[serde(skip_serializing_if = "is_default")]
    pub possibly_affected: u32,
}

impl FailedNodes {
    /// The number of failures that the revision may have caused.
    pub fn suspicious(&self) -> u32 {
        self.affected.saturating_add(self.possibly_affected)
    }
}

/// A node that the site has, or has recently had.
struct SiteNode {
    name: String,
    meta: Labels,
    presence: Presence,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// The node runs the hub's definitions, and its problems are reported.
    Running,
    /// The node has left, is in maintenance mode, or is too old to run definitions.
    Absent,
    /// The node has failed, at this Raft index.
    Failed(Index),
}

impl SiteNode {
    fn matches(&self, selector: &Labels) -> bool {
        selects(selector, &self.name, &self.meta)
    }

    fn is_running(&self) -> bool {
        self.presence == Presence::Running
    }

    /// Returns a key for grouping similar nodes. For example, `till-1` and `till-2` have the same key if their metadata
    /// is equal. Such nodes usually run the same definitions.
    fn group(&self) -> (String, &Labels) {
        (without_digits(&self.name), &self.meta)
    }
}

/// The nodes of a site, and the change that its applied revision made.
pub(super) struct Evidence {
    nodes: Vec<SiteNode>,
    /// The change and its Raft index. `None` if a server of version 0.7 applied the revision.
    change: Option<(Change, Index)>,
}

impl Evidence {
    /// Reads the evidence for the revision `applied`. `members` are the gossip members that have not left.
    pub(super) fn collect(state: &State, applied: RevisionId, members: &BTreeMap<String, NodeState>) -> Evidence {
        let mut metadata = known_nodes::metadata_by_node(state);
        members.keys().for_each(|name| _ = metadata.entry(name.clone()).or_default());
        let node = |(name, meta): (String, Labels)| SiteNode {
            presence: presence_of(state, &name, members.get(&name)),
            name,
            meta,
        };
        Evidence { nodes: metadata.into_iter().map(node).collect(), change: Change::load(state, applied) }
    }

    /// Returns why the site has not tested the revision, or `None` if it has. A revision counts as tested if three
    /// conditions all hold. First, each affected or possibly affected selector must match a running node, unless the
    /// selector matches no node of the site at all. Second, if the revision changes a release, each group of similar
    /// nodes must have a running node. Third, if the revision affects any definitions, at least one of them must be
    /// running.
    pub(super) fn untested(&self) -> Option<Untested> {
        let (change, _) = self.change.as_ref()?;
        let has_nodes = |selector: &Labels| self.nodes.iter().any(|node| node.matches(selector));
        let runs = |selector: &Labels| self.runs(selector);
        let mut selectors = change.affected.iter().chain(&change.possibly_affected);
        if let Some(selector) = selectors.find(|selector| has_nodes(selector) && !runs(selector)) {
            return Some(Untested { selector: format_selector(selector), are_nodes_absent: true });
        }
        // A release counts as tested only if a node of each kind is running. A running server does not show that the
        // release works on nodes with other hardware, and those nodes may be absent because the release stopped them.
        if change.has_release && self.has_absent_nodes() {
            return Some(Untested { selector: "the release to install".to_owned(), are_nodes_absent: true });
        }
        let selector = change.affected.first().filter(|_| !change.affected.iter().any(runs))?;
        Some(Untested { selector: format_selector(selector), are_nodes_absent: false })
    }

    fn runs(&self, selector: &Labels) -> bool {
        self.nodes.iter().any(|node| node.is_running() && node.matches(selector))
    }

    /// Returns the selectors that the revision affects, and that match no running node.
    pub(super) fn idle_selectors(&self) -> Vec<Labels> {
        let Some((change, _)) = &self.change else { return Vec::new() };
        let selectors = change.affected.iter().chain(change.possibly_affected.difference(&change.affected));
        let idle = selectors.filter(|selector| !selector.is_empty() && !self.runs(selector));
        collect_up_to_json_bytes(idle, IDLE_SELECTORS_BYTES_MAX)
    }

    /// Returns the names of the nodes that are absent but have not failed. Omits the nodes for which `is_visible`
    /// returns `false`.
    pub(super) fn departed_nodes(&self, is_visible: impl Fn(&str) -> bool) -> Vec<String> {
        let departed = self.nodes.iter().filter(|node| node.presence == Presence::Absent && is_visible(&node.name));
        collect_up_to_json_bytes(departed.map(|node| &node.name), DEPARTED_NODES_BYTES_MAX)
    }

    /// Summarizes the nodes for which `is_visible` returns `true`, whether or not they are running.
    pub(super) fn node_labels(&self, is_visible: impl Fn(&str) -> bool) -> NodeLabels {
        let visible = self.nodes.iter().filter(|node| is_visible(&node.name));
        NodeLabels::of(visible.map(|node| (node.name.as_str(), &node.meta)))
    }

    /// Classifies the site's failed nodes, whose number is `total`. If the change is unknown, returns the default
    /// value, and the hub then blames the revision for every new failure.
    pub(super) fn failed_nodes(&self, total: u32) -> FailedNodes {
        let Some((change, applied_at)) = &self.change else { return FailedNodes::default() };
        let mut failed = FailedNodes { total, ..FailedNodes::default() };
        for node in self.nodes.iter().filter(|node| matches!(node.presence, Presence::Failed(at) if at > *applied_at)) {
            let is_selected = |selectors: &BTreeSet<Labels>| selectors.iter().any(|selector| node.matches(selector));
            if is_selected(&change.affected) {
                failed.affected += 1;
            } else if change.has_unknown_readers || is_selected(&change.possibly_affected) {
                failed.possibly_affected += 1;
            }
        }
        failed
    }

    /// Whether the site has a group of similar nodes in which no node is running.
    pub(super) fn has_absent_nodes(&self) -> bool {
        let running: BTreeSet<_> = self.nodes.iter().filter(|node| node.is_running()).map(SiteNode::group).collect();
        self.nodes.iter().any(|node| !node.is_running() && !running.contains(&node.group()))
    }
}

fn presence_of(state: &State, name: &str, member: Option<&NodeState>) -> Presence {
    let folded = fold_case(name);
    if state.checks.find(&folded, NODE_MAINTENANCE_ID).is_some() {
        return Presence::Absent;
    }
    let liveness = state.checks.find(&folded, SERF_HEALTH);
    let failed_at = liveness.filter(|check| check.status == Status::Critical).map(|check| check.modify_index);
    match (member, failed_at) {
        (Some(NodeState::Reported(_) | NodeState::Silent(_)), _) => Presence::Running,
        (Some(NodeState::Failed) | None, Some(index)) => Presence::Failed(index),
        // Gossip reports the node as failed, and the catalog is about to record the failure.
        (Some(NodeState::Failed), None) if liveness.is_some() => Presence::Failed(Index::MAX),
        _ => Presence::Absent,
    }
}

fn without_digits(text: &str) -> String {
    text.replace(|character: char| character.is_ascii_digit(), "")
}

fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).expect("strings can be serialized").len()
}

/// Collects the entries that fit into a JSON array of about `bytes_max` bytes.
fn collect_up_to_json_bytes<'a, T: Clone + Serialize + 'a>(
    entries: impl Iterator<Item = &'a T>,
    mut bytes_max: usize,
) -> Vec<T> {
    let mut collected = Vec::new();
    for entry in entries {
        if let Some(rest) = bytes_max.checked_sub(json_bytes(entry) + ",".len()) {
            bytes_max = rest;
            collected.push(entry.clone());
        }
    }
    collected
}

pub(super) fn format_selector(selector: &Labels) -> String {
    selector.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join("+")
}
