//! Decides which problems of a site started with its applied revision.
//!
//! A new problem is attributed to the revision if it appears within 10 minutes after the revision starts to run
//! somewhere at the site. Three events count as such a start: the site applies the revision, the live nodes converge,
//! or a node returns after being absent since the revision was applied. A node failure is never attributed, because a
//! report cannot distinguish a crashed node from one that was switched off.

use std::collections::BTreeSet;

use agent_core::digest::Digest;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::UnixMs;
use agent_core::trailer::is_default;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use serde::{Deserialize, Serialize};

use super::{ProblemCause, Report, StoredReport};

/// The time after a revision has started during which a new failure is attributed to that revision.
pub(super) const PROBLEM_ATTRIBUTION_WINDOW_MS: u64 = 10 * 60 * 1000;

/// The maximum number of `ProblemOfAbsentNode` entries per site. These are problems that are no longer reported because
/// their nodes have failed or left.
const PROBLEMS_OF_ABSENT_NODES_MAX: usize = 8;

/// When a node fails or leaves, its problems disappear from the site's report. The hub remembers them for at least this
/// long. It keeps them beyond that time as long as the report lists the node as failed or departed.
const ABSENT_NODE_PROBLEM_RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// How long a problem must have existed to count as *long-lasting*.
///
/// Checks often fail while a node shuts down, and the site can take 5 minutes to report that the node has left. Such a
/// failure is only a side effect of the shutdown. This threshold tells it apart from a problem that the node really
/// had.
const LONG_LASTING_PROBLEM_AGE_MS: u64 = 10 * 60 * 1000;

/// Tracks which of a site's problems started with its applied revision. The hub updates it with each report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProblemAttribution {
    /// The end of the period in which new problems are attributed to the applied revision. The period begins anew each
    /// time the revision starts to run somewhere at the site.
    #[serde(skip_serializing_if = "is_default")]
    window_end_ms: UnixMs,
    /// Whether the site has applied the revision, but has not yet reported that all its live nodes run it
    /// (`Report::converged`).
    #[serde(skip_serializing_if = "is_default")]
    is_starting: bool,
    /// The nodes that have not run the revision yet, because they were down when the rest of the site finished applying
    /// it. A node is removed once the report no longer lists it as failed.
    #[serde(skip_serializing_if = "is_default")]
    awaited_nodes: BTreeSet<String>,
    /// Whether some affected nodes have not run the revision yet, for example because they have failed or left. The
    /// site reports this in `details.untested`.
    ///
    /// A site also sets `details.untested` if nodes are switched off later, after they have run the revision. To ignore
    /// that case, this flag can become true only while `is_starting` is true.
    #[serde(skip_serializing_if = "is_default")]
    is_untested: bool,
    /// The attributed problems: the fingerprint of each, and when it started.
    #[serde(skip_serializing_if = "is_default")]
    attributed: Vec<(u32, UnixMs)>,
    #[serde(skip_serializing_if = "is_default")]
    suspended: Vec<ProblemOfAbsentNode>,
}

/// The last known problem of a node that has failed or left.
///
/// The site stops reporting such a problem, but the hub remembers it in `ProblemAttribution::suspended`. If the node
/// returns with the same problem, the hub knows that the problem is old, and does not blame the applied revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ProblemOfAbsentNode {
    problem: Problem,
    since_ms: UnixMs,
    /// The revision that the site was running just before the node went away with this problem.
    ///
    /// This is set only for a problem that had lasted for at least `LONG_LASTING_PROBLEM_AGE_MS` by then. It is cleared
    /// when the node returns.
    #[serde(default, skip_serializing_if = "is_default")]
    established_under: Option<RevisionId>,
}

fn fingerprint(problem: &Problem) -> u32 {
    let identity = postcard::to_vec(&problem.identity()).expect("strings and numbers can be serialized");
    let [a, b, c, d, ..] = *Digest::of(&identity).as_bytes();
    u32::from_be_bytes([a, b, c, d])
}

impl Report {
    fn failed_nodes(&self) -> impl Iterator<Item = &String> {
        self.problems.iter().filter(|problem| problem.kind == ProblemKind::Node).map(|problem| &problem.node)
    }

    fn has_failed_node(&self, name: &str) -> bool {
        self.failed_nodes().any(|node| node == name)
    }

    fn has_absent_node(&self, name: &str) -> bool {
        self.has_failed_node(name) || self.details.departed_nodes.iter().any(|node| node == name)
    }

    fn has_problem(&self, problem: &Problem) -> bool {
        self.failures().any(|listed| listed.identity() == problem.identity())
    }

    fn instance_count(&self) -> u64 {
        self.services.iter().flat_map(|it| [it.passing, it.warning, it.critical]).map(u64::from).sum()
    }
}

impl ProblemAttribution {
    /// Returns the updated attribution of problems after the site's `report` has replaced `previous`.
    pub(super) fn updated_with_report(
        &self,
        previous: &StoredReport,
        report: &Report,
        now_ms: UnixMs,
    ) -> ProblemAttribution {
        let mut next = self.clone();
        let before = &*previous.report;
        if before.applied != report.applied {
            // A revision that leaves the site's items as they were cannot break the site.
            let has_same_items = !report.details.bundle.is_empty() && report.details.bundle == before.details.bundle;
            next = ProblemAttribution { suspended: next.suspended, ..ProblemAttribution::default() };
            if report.applied > 0 && !has_same_items {
                (next.is_starting, next.window_end_ms) = (true, now_ms + PROBLEM_ATTRIBUTION_WINDOW_MS);
            }
        }
        if next.update_awaited_nodes(before, report) {
            next.window_end_ms = now_ms + PROBLEM_ATTRIBUTION_WINDOW_MS;
        }
        if now_ms < next.window_end_ms {
            next.attribute_new_problems(before, report, now_ms);
        }
        next.update_absent_node_problems(previous, report, now_ms);
        let suspended = next.suspended.iter().map(|suspended| &suspended.problem);
        let known: BTreeSet<u32> = report.failures().chain(suspended).map(fingerprint).collect();
        next.attributed.retain(|(id, _)| known.contains(id));
        next
    }

    /// Tracks which nodes have yet to run the applied revision. Returns whether any node has just started to run it.
    fn update_awaited_nodes(&mut self, before: &Report, report: &Report) -> bool {
        let has_started_test = self.is_untested && report.details.untested != before.details.untested;
        self.is_untested = (self.is_starting || self.is_untested) && report.details.untested.is_some();
        if self.is_starting {
            self.awaited_nodes = report.failed_nodes().cloned().collect();
            self.is_starting = !report.converged;
            return report.converged;
        }
        let awaited = self.awaited_nodes.len();
        self.awaited_nodes.retain(|node| report.has_failed_node(node));
        has_started_test || self.awaited_nodes.len() < awaited
    }

    fn attribute_new_problems(&mut self, before: &Report, report: &Report, now_ms: UnixMs) {
        let was_truncated = before.problem_count as usize > before.problems.len();
        if was_truncated && report.problem_count <= before.problem_count {
            return;
        }
        let is_suspended =
            |problem: &Problem| self.suspended.iter().any(|it| it.problem.identity() == problem.identity());
        let is_new = |it: &&Problem| it.kind != ProblemKind::Node && !before.has_problem(it) && !is_suspended(it);
        self.attributed.extend(report.failures().filter(is_new).map(|problem| (fingerprint(problem), now_ms)));
    }

    fn update_absent_node_problems(&mut self, previous: &StoredReport, report: &Report, now_ms: UnixMs) {
        self.suspended.retain_mut(|ProblemOfAbsentNode { problem, since_ms, established_under }| {
            established_under.take_if(|_| report.converged && !report.has_absent_node(&problem.node));
            let is_recent = now_ms.saturating_sub(*since_ms) < ABSENT_NODE_PROBLEM_RETENTION_MS;
            !report.has_problem(problem) && (is_recent || report.has_absent_node(&problem.node))
        });
        let before = &previous.report;
        // If the number of service instances has dropped, assume that a node has left. The report omits a node that
        // `wan.hub_policy` hides, so the only sign may be that the node's services leave the catalog.
        let has_lost_instances = report.instance_count() < before.instance_count();
        let ended = before.failures().filter(|it| it.kind != ProblemKind::Node && !report.has_problem(it));
        let suspended = ended.filter(|problem| has_lost_instances || report.has_absent_node(&problem.node));
        for problem in suspended {
            let cause = ProblemCause::of(problem);
            let onset = previous.onsets.iter().find(|onset| onset.cause == cause);
            let has_lasted =
                onset.is_some_and(|onset| now_ms.saturating_sub(onset.since_ms) >= LONG_LASTING_PROBLEM_AGE_MS);
            let established_under = (has_lasted && report.has_absent_node(&problem.node)).then_some(before.applied);
            self.suspended.push(ProblemOfAbsentNode { problem: problem.clone(), since_ms: now_ms, established_under });
        }
        self.suspended.drain(..self.suspended.len().saturating_sub(PROBLEMS_OF_ABSENT_NODES_MAX));
    }

    /// The last known problems of the nodes that `report` lists as failed. The report itself no longer includes them.
    pub fn problems_of_failed_nodes<'a>(&'a self, report: &'a Report) -> impl Iterator<Item = &'a Problem> {
        let problems = self.suspended.iter().map(|suspended| &suspended.problem);
        problems.filter(|problem| report.has_failed_node(&problem.node))
    }

    /// The long-lasting problems that nodes had before they failed or left.
    ///
    /// `stable` is the revision that the rollout replaces. A problem is omitted if it was last seen under a revision
    /// newer than `stable`. Such a revision has been undone, and may itself have caused the problem.
    pub fn problems_of_absent_nodes(&self, stable: RevisionId) -> impl Iterator<Item = &Problem> {
        let established =
            self.suspended.iter().filter(move |it| it.established_under.is_some_and(|under| under <= stable));
        established.map(|suspended| &suspended.problem)
    }

    /// Returns when a problem started, if it is attributed to the applied revision.
    pub fn start_of_attributed_problem_ms(&self, problem: &Problem) -> Option<UnixMs> {
        let id = (!self.attributed.is_empty()).then(|| fingerprint(problem))?;
        self.attributed.iter().find(|(known, _)| *known == id).map(|(_, since_ms)| *since_ms)
    }
}
