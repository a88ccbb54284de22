//! The causes for which a site raises alerts, and the text of those alerts.
//!
//! These causes differ from the causes in `site summary` in two ways. First, each failed node is a separate cause.
//! Second, a service is a cause only if its own checks fail, so a failed node raises one alert regardless of how many
//! services it has.

use std::collections::BTreeSet;

use super::critical_check;
use crate::fleet::report::{Cause, CauseKind, Problem, ProblemKind, Report, StoredReport};
use crate::plugin::notification::AffectedCheck;
use crate::state::tables::UnixMs;

/// The maximum number of problems that one message lists.
const PROBLEMS_LISTED_MAX: usize = 5;

/// A report always has space for this many problems. If a report lists fewer than this number but still omits problems,
/// the cause is not lack of space: the site is hiding those problems.
const PROBLEMS_THAT_ALWAYS_FIT: usize = 4;

fn cause_of(problem: &Problem) -> Cause {
    match problem.kind {
        ProblemKind::Node => Cause { kind: CauseKind::Node, name: problem.node.clone() },
        _ => Cause::of(problem),
    }
}

/// Returns the cause by which sites are grouped. All node failures map to the same cause, regardless of the node name.
pub(super) fn grouping_cause(cause: &Cause) -> Cause {
    Cause { kind: cause.kind, name: if cause.kind == CauseKind::Node { String::new() } else { cause.name.clone() } }
}

/// Returns the causes of the problems that a report lists. A rejected revision in the report is also a cause.
pub(super) fn listed_causes(report: &Report) -> BTreeSet<Cause> {
    let rejected = report.rejected.iter().map(|it| Cause { kind: CauseKind::Revision, name: it.revision.to_string() });
    report.problems.iter().map(cause_of).chain(rejected).collect()
}

/// Whether a report may have omitted causes for lack of space. A report lists one problem for every cause before it
/// lists a second problem for any cause. Therefore, if a cause appears twice, no cause was omitted.
pub(super) fn is_crowded(report: &Report) -> bool {
    let listed = report.problems.len();
    report.problem_count as usize > listed
        && listed >= PROBLEMS_THAT_ALWAYS_FIT
        && report.problems.iter().map(Cause::of).collect::<BTreeSet<_>>().len() == listed
}

/// Whether a report may have omitted causes, either for lack of space or because the site hides problems.
pub(super) fn has_unlisted_causes(report: &Report) -> bool {
    let listed = report.problems.len();
    is_crowded(report) || report.problem_count as usize > listed && listed < PROBLEMS_THAT_ALWAYS_FIT
}

/// Returns the causes that the report omits only because the affected nodes have failed.
pub(super) fn causes_on_failed_nodes(stored: &StoredReport) -> impl Iterator<Item = Cause> {
    stored.attribution.problems_of_failed_nodes(&stored.report).map(cause_of)
}

/// Whether `cause` already existed at the site at `time_ms`.
pub(super) fn cause_existed_at_time(stored: &StoredReport, cause: &Cause, time_ms: UnixMs) -> bool {
    let cause = grouping_cause(cause);
    stored.onsets.iter().any(|onset| onset.cause == cause && onset.since_ms <= time_ms)
}

/// Converts a report's first few problems to the checks that a message lists. If `cause` is set, includes only problems
/// with that cause.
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
