//! The status of each node, in the memory of the site's leader.
//!
//! A node sends its status in a request that the leader holds open until the leader's term ends. An open request shows
//! that the status is current. A node with the default status sends nothing, so datacenters that are not sites have no
//! overhead.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::limits::PROBLEMS_MAX;
use super::{NodeProgress, Problem};
use crate::Instant;
use crate::fleet::desired::RevisionId;

/// How long a status stays current after its request has ended.
const STATUS_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The status of a node, beyond the information in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The revision whose definitions the node has loaded. See [`NodeProgress::revision`].
    pub revision: RevisionId,
    /// Whether the node has the first results of its plugins, templates and checks. See [`NodeProgress::settled`].
    pub settled: bool,
    /// The problems of the node's definitions, plugins and templates, truncated to the limit.
    pub problems: Vec<Problem>,
    /// The number of problems that are not listed.
    pub omitted: u32,
}

impl NodeStatus {
    /// Combines a node's progress with the problems of its plugins and templates.
    pub fn new(node: &str, progress: NodeProgress, others: Vec<Problem>) -> NodeStatus {
        let NodeProgress { revision, settled, mut problems } = progress;
        let is_known =
            |other: &Problem| problems.iter().any(|known| (known.kind, &known.name) == (other.kind, &other.name));
        let others: Vec<Problem> = others.into_iter().filter(|other| !is_known(other)).collect();
        problems.extend(others);
        NodeStatus { revision, settled: settled || revision == 0, problems, omitted: 0 }.sanitized_for_node(node)
    }

    /// Whether this is the status that the leader assumes for a node that sends no status.
    pub fn is_default(&self) -> bool {
        self.revision == 0 && self.problems.is_empty()
    }

    /// Whether the two statuses differ in more than the details of their problems.
    pub fn differs_from(&self, other: &NodeStatus) -> bool {
        (self.revision, self.settled, self.omitted) != (other.revision, other.settled, other.omitted)
            || self.problems.len() != other.problems.len()
            || self.problems.iter().zip(&other.problems).any(|(ours, theirs)| !ours.is_same_as(theirs))
    }

    /// Truncates and cleans the problems, and attributes them all to `node`, because a node may report only its own
    /// problems.
    fn sanitized_for_node(mut self, node: &str) -> NodeStatus {
        let excess = self.problems.len().saturating_sub(PROBLEMS_MAX);
        self.omitted = self.omitted.saturating_add(u32::try_from(excess).unwrap_or(u32::MAX));
        self.problems.truncate(PROBLEMS_MAX);
        self.problems.shrink_to_fit();
        for problem in &mut self.problems {
            node.clone_into(&mut problem.node);
            problem.clean();
        }
        self
    }
}

/// A node's request to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMessage {
    /// A random ID of the sending process.
    pub instance: u64,
    /// The sequence number that orders the messages of a process, which may arrive through different servers.
    pub sequence: u64,
    /// The status.
    pub status: NodeStatus,
}

/// A member of the site, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Gossip has marked the node as failed.
    Failed,
    /// The agent is older than version 0.7, so it neither runs definitions nor sends a status.
    TooOld,
    /// The leader has had no status from the node for this long.
    Silent(Duration),
    /// The node's current status.
    Reported(NodeStatus),
}

#[derive(Debug)]
struct Entry {
    message: Option<NodeMessage>,
    /// The number of open requests.
    requests: u32,
    /// When the last request ended, or when the node was first seen.
    since: Instant,
}

/// The statuses that a leader has received in one term.
#[derive(Debug, Default)]
pub struct NodeStatuses(BTreeMap<String, Entry>);

impl NodeStatuses {
    fn entry(&mut self, node: &str, now: Instant) -> &mut Entry {
        self.0.entry(node.to_owned()).or_insert(Entry { message: None, requests: 0, since: now })
    }

    /// Records the start of a node's request. A message that arrives out of order does not replace a newer message.
    pub fn request_started(&mut self, node: &str, message: NodeMessage, now: Instant) {
        let entry = self.entry(node, now);
        entry.requests += 1;
        let is_newer = |known: &NodeMessage| known.instance != message.instance || known.sequence <= message.sequence;
        if entry.message.as_ref().is_none_or(is_newer) {
            entry.message = Some(NodeMessage { status: message.status.sanitized_for_node(node), ..message });
        }
    }

    /// Records the end of a node's request.
    pub fn request_ended(&mut self, node: &str, now: Instant) {
        if let Some(entry) = self.0.get_mut(node) {
            (entry.requests, entry.since) = (entry.requests.saturating_sub(1), now);
        }
    }

    /// The state of a live node that can report.
    pub fn state(&mut self, node: &str, now: Instant) -> NodeState {
        let entry = self.entry(node, now);
        match &entry.message {
            Some(message) if entry.requests > 0 || now < entry.since + STATUS_GRACE_PERIOD => {
                NodeState::Reported(message.status.clone())
            }
            _ => NodeState::Silent(now.saturating_since(entry.since)),
        }
    }

    /// Evicts the nodes that have failed or left, except nodes with an open request.
    pub fn retain(&mut self, is_alive: impl Fn(&str) -> bool) {
        self.0.retain(|node, entry| entry.requests > 0 || is_alive(node));
    }

    /// Whether the state of any node may still change as time passes. That is the case if a node has no open request
    /// and its last request ended less than `horizon` ago.
    pub fn has_timers(&self, now: Instant, horizon: Duration) -> bool {
        self.0.values().any(|entry| entry.requests == 0 && now < entry.since + horizon)
    }
}
