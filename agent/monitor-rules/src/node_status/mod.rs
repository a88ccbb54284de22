//! The status of each node, in the memory of the site's leader.
//!
//! A node sends its status to the leader in a request. The leader keeps that request open for as long as it is the
//! leader, and treats the status as current while the request is open. A node sends no request if it has no revision,
//! problem or finding, so datacenters that are not sites have no overhead.

pub mod problem;

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::Instant;
use agent_core::encoding::EncodeError;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Check, Status};
use serde::{Deserialize, Serialize};

use crate::doctor::findings::{ReportedFinding, limit_reported_findings};
use problem::{PROBLEMS_MAX, Problem, ProblemKind};

/// A node keeps its status request open at the leader. After that request ends, the status stays valid for this long.
const STATUS_GRACE_PERIOD: Duration = Duration::from_secs(20);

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

/// The status of a node, beyond the information in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The revision whose definitions the node has loaded. See [`NodeApplyProgress::revision`].
    pub revision: RevisionId,
    /// Whether each of the node's plugins, templates and checks has produced its first result. See
    /// [`NodeApplyProgress::settled`].
    pub settled: bool,
    /// The problems of the node's definitions, plugins and templates. At most `PROBLEMS_MAX` are listed.
    pub problems: Vec<Problem>,
    /// The number of problems that are not listed.
    pub omitted: u32,
    /// The node's findings. They follow the other fields of a [`NodeStatusMessage`].
    #[serde(skip)]
    pub findings: Vec<ReportedFinding>,
}

impl Problem {
    /// Whether the problem is a failing check of a service.
    pub fn is_check_of_service(&self) -> bool {
        self.kind == ProblemKind::Check && !self.service.is_empty()
    }
}

impl NodeStatus {
    /// Builds a node's status from its `progress` in applying the hub's definitions, and from `others`, the problems of
    /// its plugins and templates.
    pub fn new(node: &str, progress: NodeApplyProgress, others: Vec<Problem>) -> NodeStatus {
        let NodeApplyProgress { revision, settled, mut problems } = progress;
        let is_known =
            |other: &Problem| problems.iter().any(|known| (known.kind, &known.name) == (other.kind, &other.name));
        let others: Vec<Problem> = others.into_iter().filter(|other| !is_known(other)).collect();
        problems.extend(others);
        NodeStatus { revision, settled: settled || revision == 0, problems, ..NodeStatus::default() }
            .sanitized_for_node(node)
    }

    /// Whether this is the status that the leader assumes for a node that sends no status.
    pub fn has_nothing_to_report(&self) -> bool {
        self.revision == 0 && self.problems.is_empty()
    }

    /// Truncates and cleans the problems, and attributes them all to `node`, because a node may report only its own
    /// problems.
    fn sanitized_for_node(mut self, node: &str) -> NodeStatus {
        let excess = self.problems.len().saturating_sub(PROBLEMS_MAX);
        self.omitted = self.omitted.saturating_add(u32::try_from(excess).unwrap_or(u32::MAX));
        self.problems.truncate(PROBLEMS_MAX);
        self.problems.shrink_to_fit();
        limit_reported_findings(&mut self.findings);
        for problem in &mut self.problems {
            node.clone_into(&mut problem.node);
            problem.sanitize_text();
        }
        self
    }
}

/// The request in which a node sends its status to the site's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatusMessage {
    /// A random ID of the sending process.
    pub instance: u64,
    /// Orders the messages from one process. They can arrive out of order, because they may travel through different
    /// servers.
    pub sequence: u64,
    /// The status.
    pub status: NodeStatus,
    /// The service tags of the failing checks that the catalog lacks, by check ID. A notifier's filter may need them.
    /// They follow the other fields.
    #[serde(skip)]
    pub service_tags: BTreeMap<String, Vec<String>>,
}

impl NodeStatusMessage {
    /// Encodes the message. Omits the service tags and findings unless it then has at most `bytes_max` bytes.
    ///
    /// # Errors
    /// Postcard cannot encode it.
    pub fn encode(&self, bytes_max: usize) -> Result<Vec<u8>, EncodeError> {
        let whole = postcard::to_vec(&(self, &self.service_tags, &self.status.findings))?;
        if whole.len() <= bytes_max { Ok(whole) } else { postcard::to_vec(self) }
    }

    /// Decodes a message, with or without the service tags and findings.
    pub fn decode(bytes: &[u8]) -> Option<NodeStatusMessage> {
        let (mut message, rest): (NodeStatusMessage, _) = postcard::take_from_bytes(bytes).ok()?;
        if let Ok((service_tags, rest)) = postcard::take_from_bytes(rest) {
            (message.service_tags, message.status.findings) =
                (service_tags, postcard::from_bytes(rest).unwrap_or_default());
        }
        Some(message)
    }
}

/// A member of the site, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Gossip has marked the node as failed.
    Failed,
    /// The leader has had no status from the node for this long.
    Silent(Duration),
    /// The node's current status.
    Reported(NodeStatus),
}

#[derive(Debug)]
struct StatusEntry {
    message: Option<NodeStatusMessage>,
    /// The number of status requests from this node that are still open.
    requests: u32,
    /// When this node's last status request ended, or when the node was first seen.
    since: Instant,
}

impl StatusEntry {
    fn current_status(&self, now: Instant) -> Option<&NodeStatus> {
        let is_current = self.requests > 0 || now < self.since + STATUS_GRACE_PERIOD;
        self.message.as_ref().filter(|_| is_current).map(|message| &message.status)
    }
}

/// A finding, and the nodes that have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedFinding {
    /// The finding of the first node at which it is worst.
    pub finding: ReportedFinding,
    /// That node.
    pub node: String,
    /// The number of other nodes.
    pub other_nodes: usize,
}

/// Groups the findings of nodes by their IDs. Critical findings come first.
pub fn group_findings<'a>(statuses: impl Iterator<Item = (&'a str, &'a NodeStatus)>) -> Vec<SharedFinding> {
    let mut groups = BTreeMap::<&str, SharedFinding>::new();
    for (node, finding) in statuses.flat_map(|(node, status)| status.findings.iter().map(move |it| (node, it))) {
        let shared = |other_nodes| SharedFinding { finding: finding.clone(), node: node.to_owned(), other_nodes };
        match groups.get_mut(finding.id.as_str()) {
            None => _ = groups.insert(&finding.id, shared(0)),
            Some(it) if finding.problem.severity > it.finding.problem.severity => *it = shared(it.other_nodes + 1),
            Some(it) => it.other_nodes += 1,
        }
    }
    let mut findings = Vec::from_iter(groups.into_values());
    findings.compact_sort_by_key(|it| std::cmp::Reverse(it.finding.problem.severity));
    findings
}

/// The node statuses that the site's leader has received in one Raft term.
#[derive(Debug, Default)]
pub struct NodeStatuses(BTreeMap<String, StatusEntry>);

impl NodeStatuses {
    fn entry(&mut self, node: &str, now: Instant) -> &mut StatusEntry {
        self.0.entry(node.to_owned()).or_insert(StatusEntry { message: None, requests: 0, since: now })
    }

    /// Records that `node` has opened a status request, and stores the request's `message`. A message that arrives out
    /// of order does not replace a newer message.
    pub fn record_status_request_start(&mut self, node: &str, message: NodeStatusMessage, now: Instant) {
        let entry = self.entry(node, now);
        entry.requests += 1;
        let is_newer =
            |known: &NodeStatusMessage| known.instance != message.instance || known.sequence <= message.sequence;
        if entry.message.as_ref().is_none_or(is_newer) {
            entry.message = Some(NodeStatusMessage { status: message.status.sanitized_for_node(node), ..message });
        }
    }

    /// Records that a status request from `node` has ended.
    pub fn record_status_request_end(&mut self, node: &str, now: Instant) {
        if let Some(entry) = self.0.get_mut(node) {
            (entry.requests, entry.since) = (entry.requests.saturating_sub(1), now);
        }
    }

    /// Returns the current status of `node`, or how long the node has been silent. Call this only for a live node.
    pub fn node_state(&mut self, node: &str, now: Instant) -> NodeState {
        let entry = self.entry(node, now);
        match entry.current_status(now) {
            Some(status) => NodeState::Reported(status.clone()),
            None => NodeState::Silent(now.saturating_since(entry.since)),
        }
    }

    /// The current findings of all nodes.
    pub fn findings(&self, now: Instant) -> Vec<SharedFinding> {
        group_findings(self.0.iter().filter_map(|(node, entry)| Some((node.as_str(), entry.current_status(now)?))))
    }

    /// The checks of the services that nodes keep out of the catalog, because ACLs deny their update. They count as
    /// critical. No other problem in a status is a check of a service.
    pub fn withdrawn_checks(&self) -> Vec<Check> {
        let checks = self.0.values().flat_map(|entry| &entry.message).flat_map(|message| {
            let of_services = message.status.problems.iter().filter(|problem| problem.is_check_of_service());
            of_services.cloned().map(|Problem { node, service, name, detail, .. }| Check {
                node,
                service_tags: message.service_tags.get(&name).cloned().unwrap_or_default().into(),
                id: name,
                service_id: service.clone(),
                service_name: service,
                status: Status::Critical,
                output: detail,
                ..Check::default()
            })
        });
        checks.collect()
    }

    /// Forgets the nodes for which `is_alive` returns `false`, because they have failed or left. A node that still has
    /// a status request open is not forgotten.
    pub fn retain(&mut self, is_alive: impl Fn(&str) -> bool) {
        self.0.retain(|node, entry| entry.requests > 0 || is_alive(node));
    }

    /// Whether a timeout is still running for any node.
    ///
    /// When a node's last status request closes, timeouts start: first its status expires, and later the node is
    /// reported as missing. `horizon` is the length of the longest of these timeouts.
    pub fn has_pending_status_timeouts(&self, now: Instant, horizon: Duration) -> bool {
        self.0.values().any(|entry| entry.requests == 0 && now < entry.since + horizon)
    }
}
