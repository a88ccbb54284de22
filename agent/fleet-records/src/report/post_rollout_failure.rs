//! Finds the sites that fail after a rollout has ended. The rollout's gates do not detect these failures.

use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::UnixMs;

use super::{CauseKind, ProblemCause, SiteOverview, StoredReport};
use crate::rollout::{Phase, Rollout};

/// A site at which a revision failed after the end of its rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostRolloutFailure<'a> {
    /// The name of the site.
    pub site: &'a str,
    /// Why the site failed. The reason may quote the site's report.
    pub reason: String,
}

/// Whether [`failures_after_rollout`] or [`failed_rollbacks`] could list `site`, for any rollout.
pub fn may_have_failed_after_rollout(site: &SiteOverview) -> bool {
    site.report.as_ref().is_some_and(|StoredReport { report, attribution, .. }| {
        report.rejected.is_some()
            || !report.problems.is_empty()
            || attribution.problems_of_failed_nodes(report).next().is_some()
    })
}

/// Lists the sites that have failed since `rollout` was completed. A site stays listed while it is offline. Earlier
/// failures are omitted, because the rollout passed its health gates despite them.
pub fn failures_after_rollout<'a>(
    rollout: &Rollout,
    sites: impl IntoIterator<Item = &'a SiteOverview>,
) -> Vec<PostRolloutFailure<'a>> {
    if rollout.phase != Phase::Complete {
        return Vec::new();
    }
    let completed_ms = if rollout.stages.is_empty() { 0 } else { rollout.changed_ms };
    let failure = |site: &'a SiteOverview| {
        let stored = site.report.as_ref()?;
        let reason = if stored.report.applied == rollout.to {
            describe_problem_after_rollout(stored, completed_ms)
        } else {
            describe_rejection_or_revert(stored, rollout.to, completed_ms)
        };
        Some(PostRolloutFailure { site: &site.name, reason: reason? })
    };
    sites.into_iter().filter_map(failure).collect()
}

/// Lists the sites that could not go back to the previous revision after `rollout` was undone. Either the site has
/// rejected that revision, or the hub does not send it, because the hub cannot expand its placeholders for the site.
pub fn failed_rollbacks<'a>(
    rollout: &Rollout,
    sites: impl IntoIterator<Item = &'a SiteOverview>,
) -> Vec<PostRolloutFailure<'a>> {
    if rollout.phase != Phase::Undone {
        return Vec::new();
    }
    let failure = |site: &'a SiteOverview| {
        let report = site.last_report().filter(|report| report.applied == rollout.to)?;
        let rejected = report.rejected.as_ref().filter(|rejected| rejected.revision == rollout.from)?;
        Some(PostRolloutFailure { site: &site.name, reason: rejected.error.clone() })
    };
    sites.into_iter().filter_map(failure).collect()
}

fn describe_problem_after_rollout(stored: &StoredReport, completed_ms: UnixMs) -> Option<String> {
    let StoredReport { report, attribution, .. } = stored;
    let mut problems = report.problems.iter().chain(attribution.problems_of_failed_nodes(report));
    let problem = problems.find(|problem| attribution.start_of_attributed_problem_ms(problem) >= Some(completed_ms))?;
    let node = if problem.node.is_empty() { String::new() } else { format!(" on node {}", problem.node) };
    let detail = if problem.detail.is_empty() { String::new() } else { format!(": {}", problem.detail) };
    Some(format!("{}{node}{detail}", ProblemCause::of(problem).description()))
}

/// Describes a site that has rejected or reverted the revision.
fn describe_rejection_or_revert(stored: &StoredReport, revision: RevisionId, completed_ms: UnixMs) -> Option<String> {
    let rejected = stored.report.rejected.as_ref().filter(|rejected| rejected.revision == revision)?;
    stored.onsets.iter().find(|onset| onset.cause.kind == CauseKind::Revision && onset.since_ms >= completed_ms)?;
    Some(match &stored.report.details.reverted {
        Some(reverted) if reverted.revision == revision => format!("reverted the revision: {}", reverted.reason),
        _ => format!("rejected the revision: {}", rejected.error),
    })
}

#[cfg(test)]
mod tests;
