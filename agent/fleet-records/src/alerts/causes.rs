//! The causes for which a site raises alerts, and the text of those alerts.
//!
//! These causes differ from the causes in `site summary` in two ways. First, each failed node is a separate cause.
//! Second, a service is a cause only if its own checks fail, so a failed node raises one alert regardless of how many
//! services it has.

use std::collections::BTreeSet;

use agent_core::state::tables::UnixMs;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use agent_node_rules::plugin::notification::AffectedCheck;

use super::critical_check;
use crate::report::{CauseKind, ProblemCause, Report, StoredReport};

/// The maximum number of problems that one message lists.
const PROBLEMS_LISTED_MAX: usize = 5;

/// A site's report has a size limit, but always has space for at least this many problems.
///
/// Suppose that a report omits some problems, and lists fewer than this many. The report cannot be full, so the site's
/// `wan.hub_policy` must be hiding the others.
const REPORT_PROBLEM_CAPACITY_MIN: usize = 4;

fn cause_of(problem: &Problem) -> ProblemCause {
    match problem.kind {
        ProblemKind::Node => ProblemCause { kind: CauseKind::Node, name: problem.node.clone() },
        _ => ProblemCause::of(problem),
    }
}

/// Returns the form of `cause` that is used to group sites. It drops the node name from a node failure, so that all
/// node failures form one group.
pub(super) fn grouping_key(cause: &ProblemCause) -> ProblemCause {
    ProblemCause {
        kind: cause.kind,
        name: if cause.kind == CauseKind::Node { String::new() } else { cause.name.clone() },
    }
}

/// Returns the distinct reasons why a site is unhealthy, according to its report. Each listed problem has a
/// `ProblemCause`. A revision that the site has rejected is a `ProblemCause` too.
pub(super) fn causes_in_report(report: &Report) -> BTreeSet<ProblemCause> {
    let rejected =
        report.rejected.iter().map(|it| ProblemCause { kind: CauseKind::Revision, name: it.revision.to_string() });
    report.problems.iter().map(cause_of).chain(rejected).collect()
}

/// Whether a site's report may be too full to mention every cause. A cause, such as a failing service, can have several
/// problems.
///
/// A site first adds one problem for each cause to its report. Only then does it add a second problem for any cause. So
/// if some cause appears twice in the report, no cause is missing.
pub(super) fn may_have_truncated_causes(report: &Report) -> bool {
    let listed = report.problems.len();
    report.problem_count as usize > listed
        && listed >= REPORT_PROBLEM_CAPACITY_MIN
        && report.problems.iter().map(ProblemCause::of).collect::<BTreeSet<_>>().len() == listed
}

/// Whether a site may have failure causes that its report does not list, either for lack of space or because the site's
/// `wan.hub_policy` hides them.
pub(super) fn may_have_unlisted_causes(report: &Report) -> bool {
    let listed = report.problems.len();
    may_have_truncated_causes(report) || report.problem_count as usize > listed && listed < REPORT_PROBLEM_CAPACITY_MIN
}

/// Returns the causes of earlier problems on nodes that have since failed. The site's report omits those problems,
/// although they have not been resolved.
pub(super) fn causes_hidden_by_node_failure(stored: &StoredReport) -> impl Iterator<Item = ProblemCause> {
    stored.attribution.problems_of_failed_nodes(&stored.report).map(cause_of)
}

/// Whether `cause` already existed at the site at `time_ms`.
pub(super) fn cause_existed_at_time(stored: &StoredReport, cause: &ProblemCause, time_ms: UnixMs) -> bool {
    let cause = grouping_key(cause);
    stored.onsets.iter().any(|onset| onset.cause == cause && onset.since_ms <= time_ms)
}

/// Converts the first few problems in a site's report to `AffectedCheck`s, the form in which an alert message lists
/// details. If `cause` is set, includes only problems with that cause.
pub(super) fn problems_as_affected_checks(report: &Report, cause: Option<&ProblemCause>) -> Vec<AffectedCheck> {
    let rejected = report.rejected.iter().filter(|_| cause.is_none_or(|cause| cause.kind == CauseKind::Revision));
    let rejected = rejected.map(|it| critical_check(&format!("revision {}", it.revision), "", it.error.clone()));
    let problems = report.problems.iter().filter(|problem| cause.is_none_or(|cause| *cause == cause_of(problem)));
    let problems = problems.take(PROBLEMS_LISTED_MAX).map(|problem| {
        let name = format!("{} {}", problem.kind.name(), problem.name);
        critical_check(&format!("{} on {}", name.trim_end(), problem.node), &problem.service, problem.detail.clone())
    });
    rejected.chain(problems).collect()
}
