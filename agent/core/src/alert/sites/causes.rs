//! The causes for which a site raises alerts, and the text of those alerts.
//!
//! The causes differ from those of `site summary` in two ways. Each failed node is a cause of its own. A service is a
//! cause only through its own checks, so a failed node raises one alert however many services it has.

use std::collections::BTreeSet;

use super::critical_check;
use crate::fleet::report::{Cause, CauseKind, Problem, ProblemKind, Report, StoredReport};
use crate::plugin::notification::AffectedCheck;
use crate::state::tables::UnixMs;

/// The maximum number of problems that one message lists.
const PROBLEMS_LISTED_MAX: usize = 5;

/// The number of problems that always fit into a report. A shorter list is incomplete only if the site hides problems.
const PROBLEMS_THAT_ALWAYS_FIT: usize = 4;

fn cause_of(problem: &Problem) -> Cause {
    match problem.kind {
        ProblemKind::Node => Cause { kind: CauseKind::Node, name: problem.node.clone() },
        _ => Cause::of(problem),
    }
}

/// Returns the cause by which sites are grouped. Failed nodes form one group, whatever their names.
pub(super) fn shared_cause(cause: &Cause) -> Cause {
    Cause { kind: cause.kind, name: if cause.kind == CauseKind::Node { String::new() } else { cause.name.clone() } }
}

/// The causes of the problems that a report lists, and of its rejected revision.
pub(super) fn listed_causes(report: &Report) -> BTreeSet<Cause> {
    let rejected = report.rejected.iter().map(|it| Cause { kind: CauseKind::Revision, name: it.revision.to_string() });
    report.problems.iter().map(cause_of).chain(rejected).collect()
}

/// Whether a report may omit causes for lack of space. A report lists one problem of each cause first, so a repeated
/// cause shows that none is missing.
pub(super) fn is_crowded(report: &Report) -> bool {
    let listed = report.problems.len();
    report.problem_count as usize > listed
        && listed >= PROBLEMS_THAT_ALWAYS_FIT
        && report.problems.iter().map(Cause::of).collect::<BTreeSet<_>>().len() == listed
}

/// Whether a report counts problems whose causes it may not list.
pub(super) fn has_unlisted_causes(report: &Report) -> bool {
    let listed = report.problems.len();
    is_crowded(report) || report.problem_count as usize > listed && listed < PROBLEMS_THAT_ALWAYS_FIT
}

/// The causes that have left the report only because their nodes have failed.
pub(super) fn causes_on_failed_nodes(stored: &StoredReport) -> impl Iterator<Item = Cause> {
    stored.attribution.problems_of_failed_nodes(&stored.report).map(cause_of)
}

/// Whether the site already had a cause at `time_ms`.
pub(super) fn existed_at(stored: &StoredReport, cause: &Cause, time_ms: UnixMs) -> bool {
    let cause = shared_cause(cause);
    stored.onsets.iter().any(|onset| onset.cause == cause && onset.since_ms <= time_ms)
}

/// The first problems of one cause, or of all causes, in the form in which a message lists them.
pub(super) fn problems_as_checks(report: &Report, cause: Option<&Cause>) -> Vec<AffectedCheck> {
    let rejected = report.rejected.iter().filter(|_| cause.is_none_or(|cause| cause.kind == CauseKind::Revision));
    let rejected = rejected.map(|it| critical_check(&format!("revision {}", it.revision), "", it.error.clone()));
    let problems = report.problems.iter().filter(|problem| cause.is_none_or(|cause| *cause == cause_of(problem)));
    let problems = problems.take(PROBLEMS_LISTED_MAX).map(|problem| {
        let name = format!("{} {}", problem.kind.name(), problem.name);
        critical_check(&format!("{} on {}", name.trim_end(), problem.node), &problem.service, problem.detail.clone())
    });
    rejected.chain(problems).collect()
}
