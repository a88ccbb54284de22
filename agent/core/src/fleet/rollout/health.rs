//! Compares the report of a rollout's member with the site's health before the rollout.

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::fleet::desired::RevisionId;
use crate::fleet::report::{Problem, ProblemKind, Report};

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
}

/// The condition of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// The site does not run the revision on all nodes yet.
    Updating,
    /// The site runs the revision and has no new problem.
    Healthy,
    /// The site runs the revision and has this new problem.
    Unhealthy(String),
    /// The site is offline or does not respond.
    Silent,
    /// The site will not apply the revision.
    Rejected(String),
}

impl Baseline {
    pub(super) fn of(report: &Report) -> Baseline {
        let known = report.problems.iter().take(BASELINE_PROBLEMS_MAX).map(fingerprint).collect();
        Baseline { count: report.problem_count, known }
    }

    /// The condition of a member that should run `revision`. An offline site has no report.
    pub(super) fn condition(&self, revision: RevisionId, report: Option<&Report>) -> Condition {
        let Some(report) = report else { return Condition::Silent };
        if let Some(rejected) = report.rejected.as_ref().filter(|rejected| rejected.revision == revision) {
            return Condition::Rejected(truncate_reason(format!("rejected the revision: {}", rejected.error)));
        }
        if report.applied != revision || !report.converged {
            return Condition::Updating;
        }
        let is_complete = self.known.len() >= self.count as usize;
        match report.problems.iter().find(|problem| is_complete && !self.known.contains(&fingerprint(problem))) {
            Some(problem) => Condition::Unhealthy(truncate_reason(describe_problem(problem))),
            None if report.problem_count > self.count => Condition::Unhealthy(format!(
                "the number of problems rose from {} to {}",
                self.count, report.problem_count
            )),
            None => Condition::Healthy,
        }
    }
}

/// Returns a hash that identifies a problem across reports, even if the problem's detail changes.
fn fingerprint(problem: &Problem) -> u32 {
    let identity = format!("{}\0{}\0{}\0{}", problem.kind as u8, problem.node, problem.service, problem.name);
    let [a, b, c, d, ..] = *Digest::of(identity.as_bytes()).as_bytes();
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
    use crate::fleet::report::RejectedRevision;

    #[test]
    fn a_site_with_many_problems_is_compared_with_its_baseline_by_problem_count() {
        let baseline = Baseline::of(&report_with_critical_checks(0..20));
        let rose = Condition::Unhealthy("the number of problems rose from 20 to 21".into());
        for (checks, expected) in [(0..19, Condition::Healthy), (5..25, Condition::Healthy), (0..21, rose)] {
            assert_eq!(
                baseline.condition(2, Some(&report_with_critical_checks(checks.clone()))),
                expected,
                "{checks:?}"
            );
        }
    }

    #[test]
    fn the_rejection_of_another_revision_is_not_a_failure() {
        let rejected = Some(RejectedRevision { revision: 1, error: "no command".into() });
        assert_eq!(
            Baseline::default().condition(2, Some(&Report { rejected, ..report_with_critical_checks(0..0) })),
            Condition::Healthy
        );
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
