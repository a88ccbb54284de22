//! Compares the report of a rollout's member with the site's health before the rollout.

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::fleet::desired::RevisionId;
use crate::fleet::evidence::Untested;
use crate::fleet::release;
use crate::fleet::report::{Attribution, Problem, ProblemKind, Report};
use crate::fleet::trailer::is_default;

/// The maximum number of problems that a baseline identifies individually. A site with more problems is compared only
/// by its problem count.
const BASELINE_PROBLEMS_MAX: usize = 16;

/// The maximum length of a failure reason, which is stored with the member.
const REASON_BYTES_MAX: usize = 300;

/// The problems that a site had when it became a member of the rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Baseline {
    count: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    known: Vec<u32>,
    /// How many of the problems were failed nodes.
    #[serde(skip_serializing_if = "is_default")]
    failed_nodes: u32,
    /// The fingerprint of the error with which the site had rejected the stable revision.
    #[serde(skip_serializing_if = "is_default")]
    rejection: Option<u32>,
    /// Whether the site had not converged, or had neither applied the stable revision nor reported a rejection.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) was_stuck: bool,
}

/// A summary of all members of a rollout. The summary decides a member's condition if the member's own report is not
/// conclusive.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Peers {
    /// Whether any member is healthy, or has passed an earlier gate.
    pub have_tested: bool,
    /// Whether any member can test the revision later, such as when its nodes return.
    pub may_test_later: bool,
    /// Whether any member is still updating.
    pub are_updating: bool,
    /// Whether so many members have failed nodes that a coincidence is unlikely.
    pub are_losing_nodes: bool,
    /// Whether the rollout delivers a release.
    pub has_new_release: bool,
}

impl Peers {
    /// Whether other members have tested the revision or can test it later. If so, the rollout can skip a member that
    /// can run neither the stable revision nor the new revision.
    pub(super) fn can_others_test_revision(self) -> bool {
        self.have_tested || self.may_test_later
    }
}

/// The condition of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// The site does not run the revision on all nodes yet.
    Updating,
    /// The site runs the revision and has no new problem.
    Healthy,
    /// The site runs the revision and has a new problem, which the string describes.
    Unhealthy(String),
    /// The site has not tested the revision, but can do so later. The string gives the reason.
    Untested(String),
    /// The site cannot test the revision, and the revision is not at fault. The string gives the reason.
    Untestable(String),
    /// The site is offline or does not respond.
    Silent,
    /// The site will not apply the revision, or has reverted it.
    Rejected(String),
}

impl Condition {
    /// Returns why the site has not tested the revision, if the condition is `Untested` or `Untestable`.
    pub(super) fn missing_evidence(&self) -> Option<&str> {
        match self {
            Condition::Untested(reason) | Condition::Untestable(reason) => Some(reason),
            _ => None,
        }
    }
}

impl Baseline {
    /// Returns the baseline of a site that should run the revision `stable`. The baseline includes earlier problems of
    /// absent nodes, because those problems may return with the nodes. Such problems are added only up to a total of
    /// `BASELINE_PROBLEMS_MAX`.
    pub(super) fn of(report: &Report, attribution: &Attribution, stable: RevisionId) -> Baseline {
        let room = BASELINE_PROBLEMS_MAX.saturating_sub(report.fault_count() as usize);
        let absent: Vec<&Problem> = attribution.problems_of_absent_nodes(stable).take(room).collect();
        Baseline {
            count: report.fault_count() + absent.len() as u32,
            known: report.faults().chain(absent).take(BASELINE_PROBLEMS_MAX).map(fingerprint).collect(),
            failed_nodes: report.details.failed_nodes.total,
            rejection: report.rejected.as_ref().map(|rejected| short_hash(&rejected.error)),
            was_stuck: !report.converged || report.applied != stable && report.rejected.is_none(),
        }
    }

    /// The condition of a member that should run `revision`. An offline site has no report.
    pub(super) fn condition(&self, revision: RevisionId, report: Option<&Report>, peers: Peers) -> Condition {
        let Some(report) = report else { return Condition::Silent };
        if let Some(reverted) = report.details.reverted.as_ref().filter(|reverted| reverted.revision == revision) {
            return Condition::Rejected(truncate_reason(format!("reverted the revision: {}", reverted.reason)));
        }
        if let Some(rejected) = report.rejected.as_ref().filter(|rejected| rejected.revision == revision) {
            return self.condition_after_rejection(&rejected.error, peers);
        }
        // If the site reports a new problem with a release, fail the site without waiting for it to converge.
        // Otherwise, each of its other servers would try the release in turn.
        if let Some(problem) = self.new_release_problem(report).filter(|_| report.applied == revision) {
            return Condition::Rejected(truncate_reason(format!("on node {}, {}", problem.node, problem.detail)));
        }
        if report.applied != revision || !report.converged {
            return Condition::Updating;
        }
        if let Some(reason) =
            self.new_problem(report).or_else(|| self.describe_node_failures_caused_by_revision(report, peers))
        {
            return Condition::Unhealthy(truncate_reason(reason));
        }
        if peers.has_new_release && !report.details.can_revert {
            return Condition::Untestable("it runs lictor 0.7, which ignores releases".to_owned());
        }
        if let Some(failure) = &report.details.failing_change {
            return Condition::Untested(format!(
                "{failure}, as before the update; repair that, or run `lictor rollout undo` and apply the revision with \
                other stages or without -stages"
            ));
        }
        report.details.untested.as_ref().map_or(Condition::Healthy, untested_condition)
    }

    /// Returns the condition of a site that has rejected the revision. If the site had rejected the stable revision
    /// with the same error, the site fails only if no other site can test the revision.
    fn condition_after_rejection(&self, error: &str, peers: Peers) -> Condition {
        let is_repeated = self.rejection == Some(short_hash(error));
        if is_repeated && peers.can_others_test_revision() {
            Condition::Untestable(truncate_reason(format!("it also rejected the stable revision: {error}")))
        } else if is_repeated && peers.are_updating {
            Condition::Updating
        } else {
            Condition::Rejected(truncate_reason(format!("rejected the revision: {error}")))
        }
    }

    /// Describes a problem that the site did not have before. Ignores failed nodes if the report classifies them in
    /// `failed_nodes`, because [`Baseline::describe_node_failures_caused_by_revision`] then handles them.
    fn new_problem(&self, report: &Report) -> Option<String> {
        let classified = report.details.failed_nodes.total;
        let is_complete = self.known.len() >= self.count as usize;
        let mut problems =
            self.new_problems(report).filter(|problem| classified == 0 || problem.kind != ProblemKind::Node);
        if let Some(problem) = problems.next().filter(|_| is_complete) {
            return Some(describe_problem(problem));
        }
        let before = self.count.saturating_sub(if classified == 0 { 0 } else { self.failed_nodes });
        let after = report.fault_count().saturating_sub(classified);
        (after > before).then(|| format!("the number of problems rose from {before} to {after}"))
    }

    fn new_release_problem<'a>(&self, report: &'a Report) -> Option<&'a Problem> {
        let is_complete = self.known.len() >= self.count as usize;
        self.new_problems(report).find(|problem| {
            is_complete && problem.kind == ProblemKind::Definition && problem.name.starts_with(release::PROBLEM_PREFIX)
        })
    }

    fn new_problems<'a>(&self, report: &'a Report) -> impl Iterator<Item = &'a Problem> {
        report.faults().filter(|problem| !self.known.contains(&fingerprint(problem)))
    }

    /// Describes the failed nodes if the revision is the likely cause of the failures. If only one node has failed, the
    /// more likely cause is that the node was unplugged. The revision is then blamed only if nodes also fail at other
    /// sites, or if no node at any site has survived the change.
    fn describe_node_failures_caused_by_revision(&self, report: &Report, peers: Peers) -> Option<String> {
        let failed = report.details.failed_nodes;
        let circumstance = match failed.suspicious() {
            0 => return None,
            1 if peers.are_losing_nodes => "nodes have also failed at other updated sites".to_owned(),
            1 if failed.affected == 1 && report.details.untested.is_some() && !peers.have_tested => {
                "no other node runs the change".to_owned()
            }
            1 => return None,
            count => format!("{count} nodes have failed since the update"),
        };
        let named = self.new_problems(report).find(|problem| problem.kind == ProblemKind::Node);
        let node = named.map_or_else(|| "a node".to_owned(), |problem| format!("node {}", problem.node));
        Some(format!("{node} has failed, and {circumstance}"))
    }
}

fn untested_condition(Untested { selector, are_nodes_absent }: &Untested) -> Condition {
    match (are_nodes_absent, selector.as_str()) {
        (_, "") => Condition::Untested("all its nodes are absent or in maintenance mode".to_owned()),
        (true, _) => Condition::Untested(format!("its nodes with {selector} are absent")),
        (false, _) => Condition::Untestable(format!("it has no node with {selector}")),
    }
}

/// Returns a hash that identifies a problem across reports, even if the problem's detail changes.
fn fingerprint(problem: &Problem) -> u32 {
    short_hash(&format!("{}\0{}\0{}\0{}", problem.kind as u8, problem.node, problem.service, problem.name))
}

fn short_hash(text: &str) -> u32 {
    let [a, b, c, d, ..] = *Digest::of(text.as_bytes()).as_bytes();
    u32::from_be_bytes([a, b, c, d])
}

fn describe_problem(Problem { kind, node, name, detail, .. }: &Problem) -> String {
    let subject = match kind {
        ProblemKind::Node => format!("node {node} has failed"),
        ProblemKind::Check => format!("check {name} is critical on node {node}"),
        ProblemKind::Template => format!("template {name} fails on node {node}"),
        ProblemKind::Plugin => format!("plugin {name} fails on node {node}"),
        ProblemKind::Definition => format!("node {node} cannot use the definition {name}"),
    };
    if detail.is_empty() { subject } else { format!("{subject}: {detail}") }
}

fn truncate_reason(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    reason
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::fleet::report::{FILE_KEPT_NOTICE, FILE_RESTORED_NOTICE, RejectedRevision};

    #[test]
    fn a_site_with_many_problems_is_compared_with_its_baseline_only_by_problem_count() {
        let baseline = Baseline::of(&report_with_critical_checks(0..20), &Attribution::default(), 2);
        let rose = Condition::Unhealthy("the number of problems rose from 20 to 21".into());
        for (checks, expected) in [(0..19, Condition::Healthy), (5..25, Condition::Healthy), (0..21, rose)] {
            assert_eq!(
                baseline.condition(2, Some(&report_with_critical_checks(checks.clone())), Peers::default()),
                expected,
                "{checks:?}"
            );
        }
    }

    #[test]
    fn a_site_stays_healthy_if_it_rejected_a_revision_other_than_the_target() {
        let rejected = Some(RejectedRevision { revision: 1, error: "no command".into() });
        assert_eq!(
            Baseline::default().condition(
                2,
                Some(&Report { rejected, ..report_with_critical_checks(0..0) }),
                Peers::default()
            ),
            Condition::Healthy
        );
    }

    #[test]
    fn a_site_stays_healthy_after_a_template_notice_but_not_after_a_later_template_error() {
        let with_detail = |detail: &str| {
            let mut report = report_with_critical_checks(0..1);
            (report.problems[0].kind, report.problems[0].detail) = (ProblemKind::Template, detail.to_owned());
            report
        };
        for notice in [FILE_RESTORED_NOTICE, FILE_KEPT_NOTICE].map(with_detail) {
            assert_eq!(Baseline::default().condition(2, Some(&notice), Peers::default()), Condition::Healthy);
            let baseline = Baseline::of(&notice, &Attribution::default(), 2);
            let condition = baseline.condition(2, Some(&with_detail("the command failed")), Peers::default());
            assert!(matches!(condition, Condition::Unhealthy(_)), "{condition:?}");
        }
    }

    #[test]
    fn a_new_release_problem_counts_as_a_rejection_even_before_the_site_converges() {
        let with_problem = |name: &str| {
            let mut report = Report { converged: false, ..report_with_critical_checks(0..1) };
            let problem = &mut report.problems[0];
            (problem.kind, problem.name, problem.detail) = (ProblemKind::Definition, name.into(), "it hung".into());
            report
        };
        let [old, new] = ["1", "2"].map(|suffix| with_problem(&format!("{}{suffix}", release::PROBLEM_PREFIX)));
        let baseline = Baseline::of(&old, &Attribution::default(), 1);
        let condition = |revision, report: &Report| baseline.condition(revision, Some(report), Peers::default());
        assert_eq!(condition(2, &new), Condition::Rejected("on node box, it hung".into()));
        assert_eq!(condition(3, &new), Condition::Updating, "the problem is about another revision");
        assert_eq!(condition(2, &old), Condition::Updating, "the site had the problem before");
        assert_eq!(condition(2, &with_problem("web")), Condition::Updating, "the problem is not about a release");
    }

    /// The report of a site that runs revision 2, and whose checks with these numbers are critical.
    fn report_with_critical_checks(checks: Range<u32>) -> Report {
        let problem = |number| Problem {
            kind: ProblemKind::Check,
            node: "box".into(),
            service: String::new(),
            name: format!("check-{number}"),
            detail: String::new(),
        };
        let problem_count = checks.end - checks.start;
        Report {
            applied: 2,
            converged: true,
            problem_count,
            problems: checks.map(problem).collect(),
            ..Report::default()
        }
    }
}
