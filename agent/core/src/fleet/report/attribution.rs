//! Decides which problems of a site started with its applied revision.
//!
//! A new problem is attributed to the revision if it appears within 10 minutes after the revision starts to run
//! somewhere at the site. Three events count as such a start: the site applies the revision, the live nodes converge,
//! or a node returns after being absent since the revision was applied. A node failure is never attributed, because a
//! report cannot distinguish a crashed node from one that was switched off.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Cause, Problem, ProblemKind, Report, StoredReport};
use crate::digest::Digest;
use crate::fleet::desired::RevisionId;
use crate::fleet::trailer::is_default;
use crate::state::tables::UnixMs;

/// The time after a revision has started during which a new failure is attributed to that revision.
pub(super) const ATTRIBUTION_WINDOW_MS: u64 = 10 * 60 * 1000;

/// The maximum number of suspended problems per site. A problem is suspended when it disappears from the report
/// together with its node.
const SUSPENDED_MAX: usize = 8;

/// How long a problem stays suspended after its node has left the site.
const SUSPENSION_MS_MAX: u64 = 7 * 24 * 60 * 60 * 1000;

/// How long a problem must have lasted to count as established. A more recent problem may be the result of a shutdown:
/// a check often fails while its node shuts down, and the node's departure can take 5 minutes to be reported.
const ESTABLISHED_PROBLEM_AGE_MS: u64 = 10 * 60 * 1000;

/// What the hub has concluded from the successive reports of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attribution {
    /// The end of the time in which new problems are attributed to the revision.
    #[serde(skip_serializing_if = "is_default")]
    window_end_ms: UnixMs,
    /// Whether the site has applied the revision, but has yet to converge on it.
    #[serde(skip_serializing_if = "is_default")]
    is_starting: bool,
    /// The nodes that have been listed as failed ever since the site applied the revision.
    #[serde(skip_serializing_if = "is_default")]
    awaited_nodes: BTreeSet<String>,
    /// Until the site converges on the revision: whether the latest report lists the revision as untested. Afterward:
    /// whether every report since convergence has done so. A revision is untested if, for example, some affected nodes
    /// are absent. Nodes that have left count as absent.
    #[serde(skip_serializing_if = "is_default")]
    is_untested: bool,
    /// The attributed problems: the fingerprint of each, and when it started.
    #[serde(skip_serializing_if = "is_default")]
    attributed: Vec<(u32, UnixMs)>,
    #[serde(skip_serializing_if = "is_default")]
    suspended: Vec<SuspendedProblem>,
}

/// A problem that disappeared from the report because its node became absent. If the problem reappears when the node
/// returns, it does not count as new.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SuspendedProblem {
    problem: Problem,
    since_ms: UnixMs,
    /// The applied revision in the last report that listed the problem. Set only if the problem had lasted for
    /// `ESTABLISHED_PROBLEM_AGE_MS`, and cleared once the problem's node has returned.
    #[serde(default, skip_serializing_if = "is_default")]
    established_under: Option<RevisionId>,
}

fn fingerprint(problem: &Problem) -> u32 {
    let identity = postcard::to_allocvec(&problem.identity()).expect("strings and numbers can be serialized");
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

    fn lists(&self, problem: &Problem) -> bool {
        self.faults().any(|listed| listed.identity() == problem.identity())
    }

    fn instance_count(&self) -> u64 {
        self.services.iter().flat_map(|it| [it.passing, it.warning, it.critical]).map(u64::from).sum()
    }
}

impl Attribution {
    /// Returns the conclusions after `report` has replaced `previous`.
    pub(super) fn next(&self, previous: &StoredReport, report: &Report, now_ms: UnixMs) -> Attribution {
        let (mut next, before) = (self.clone(), &*previous.report);
        if before.applied != report.applied {
            // A revision that leaves the site's items as they were cannot break the site.
            let has_same_items = !report.details.bundle.is_empty() && report.details.bundle == before.details.bundle;
            next = Attribution { suspended: next.suspended, ..Attribution::default() };
            if report.applied > 0 && !has_same_items {
                (next.is_starting, next.window_end_ms) = (true, now_ms + ATTRIBUTION_WINDOW_MS);
            }
        }
        if next.track_nodes_starting_revision(before, report) {
            next.window_end_ms = now_ms + ATTRIBUTION_WINDOW_MS;
        }
        if now_ms < next.window_end_ms {
            next.attribute_new_problems(before, report, now_ms);
        }
        next.update_suspended(previous, report, now_ms);
        let suspended = next.suspended.iter().map(|suspended| &suspended.problem);
        let known: BTreeSet<u32> = report.faults().chain(suspended).map(fingerprint).collect();
        next.attributed.retain(|(id, _)| known.contains(id));
        next
    }

    /// Updates the record of which nodes have yet to run the revision. Returns whether any node has just started to run
    /// the revision.
    fn track_nodes_starting_revision(&mut self, before: &Report, report: &Report) -> bool {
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
        let is_new = |it: &&Problem| it.kind != ProblemKind::Node && !before.lists(it) && !is_suspended(it);
        self.attributed.extend(report.faults().filter(is_new).map(|problem| (fingerprint(problem), now_ms)));
    }

    fn update_suspended(&mut self, previous: &StoredReport, report: &Report, now_ms: UnixMs) {
        self.suspended.retain_mut(|SuspendedProblem { problem, since_ms, established_under }| {
            established_under.take_if(|_| report.converged && !report.has_absent_node(&problem.node));
            let is_recent = now_ms.saturating_sub(*since_ms) < SUSPENSION_MS_MAX;
            !report.lists(problem) && (is_recent || report.has_absent_node(&problem.node))
        });
        let before = &previous.report;
        // Also treat a drop in the number of service instances as a node's departure. A site of version 0.7 does not
        // report a node that shuts down gracefully, but the node's services leave the catalog.
        let has_lost_instances = report.instance_count() < before.instance_count();
        let ended = before.faults().filter(|it| it.kind != ProblemKind::Node && !report.lists(it));
        let suspended = ended.filter(|problem| has_lost_instances || report.has_absent_node(&problem.node));
        for problem in suspended {
            let cause = Cause::of(problem);
            let onset = previous.onsets.iter().find(|onset| onset.cause == cause);
            let has_lasted =
                onset.is_some_and(|onset| now_ms.saturating_sub(onset.since_ms) >= ESTABLISHED_PROBLEM_AGE_MS);
            let established_under = (has_lasted && report.has_absent_node(&problem.node)).then_some(before.applied);
            self.suspended.push(SuspendedProblem { problem: problem.clone(), since_ms: now_ms, established_under });
        }
        self.suspended.drain(..self.suspended.len().saturating_sub(SUSPENDED_MAX));
    }

    /// The problems that `report` omits only because their nodes have failed.
    pub fn problems_of_failed_nodes<'a>(&'a self, report: &'a Report) -> impl Iterator<Item = &'a Problem> {
        let problems = self.suspended.iter().map(|suspended| &suspended.problem);
        problems.filter(|problem| report.has_failed_node(&problem.node))
    }

    /// The long-lasting problems that absent nodes had while the site ran the revision `stable` or an earlier revision.
    /// Problems from a later revision are omitted, because that revision has been undone and may have caused them.
    pub fn problems_of_absent_nodes(&self, stable: RevisionId) -> impl Iterator<Item = &Problem> {
        let established =
            self.suspended.iter().filter(move |it| it.established_under.is_some_and(|under| under <= stable));
        established.map(|suspended| &suspended.problem)
    }

    /// Returns when a problem started, if it is attributed to the applied revision.
    pub fn attributed_since_ms(&self, problem: &Problem) -> Option<UnixMs> {
        let id = (!self.attributed.is_empty()).then(|| fingerprint(problem))?;
        self.attributed.iter().find(|(known, _)| *known == id).map(|(_, since_ms)| *since_ms)
    }
}
