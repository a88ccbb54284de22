//! Finds the sites that fail after a rollout has ended. The rollout's gates do not detect these failures.

use super::attribution::ATTRIBUTION_WINDOW_MS;
use super::{Cause, CauseKind, SiteState, StoredReport};
use crate::fleet::desired::RevisionId;
use crate::fleet::rollout::{Phase, Rollout};
use crate::state::tables::UnixMs;

/// A site that has failed with the stable revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LateFailure<'a> {
    /// The name of the site.
    pub site: &'a str,
    /// Why the site failed. The reason may quote the site's report.
    pub reason: String,
}

/// Lists the sites that have failed since `rollout` was completed. A site stays listed while it is offline. Failures
/// from before the completion are omitted, because the rollout's health gates have tolerated them.
pub fn late_failures<'a>(rollout: &Rollout, sites: &'a [SiteState]) -> Vec<LateFailure<'a>> {
    if rollout.phase != Phase::Complete {
        return Vec::new();
    }
    let completed_ms = if rollout.stages.is_empty() { 0 } else { rollout.changed_ms };
    let failure = |site: &'a SiteState| {
        let stored = site.report.as_ref()?;
        let reason = if stored.report.applied == rollout.to {
            describe_new_problem(stored, completed_ms).or_else(|| describe_lost_connection(site, stored, completed_ms))
        } else {
            describe_rejection_or_revert(stored, rollout.to, completed_ms)
        };
        Some(LateFailure { site: &site.name, reason: reason? })
    };
    sites.iter().filter_map(failure).collect()
}

/// Lists the sites that still run the revision of an undone `rollout`. Either such a site has rejected the previous
/// revision, or the hub withholds the previous revision from the site.
pub fn undo_failures<'a>(rollout: &Rollout, sites: &'a [SiteState]) -> Vec<LateFailure<'a>> {
    let failure = |site: &'a SiteState| {
        let report = site.last_report().filter(|report| report.applied == rollout.to)?;
        let rejected = report.rejected.as_ref().filter(|rejected| rejected.revision == rollout.from)?;
        (rollout.phase == Phase::Undone).then(|| LateFailure { site: &site.name, reason: rejected.error.clone() })
    };
    sites.iter().filter_map(failure).collect()
}

fn describe_new_problem(stored: &StoredReport, completed_ms: UnixMs) -> Option<String> {
    let StoredReport { report, attribution, .. } = stored;
    let mut problems = report.problems.iter().chain(attribution.problems_of_failed_nodes(report));
    let problem = problems.find(|problem| attribution.attributed_since_ms(problem) >= Some(completed_ms))?;
    let node = if problem.node.is_empty() { String::new() } else { format!(" on node {}", problem.node) };
    let detail = if problem.detail.is_empty() { String::new() } else { format!(": {}", problem.detail) };
    Some(format!("{}{node}{detail}", Cause::of(problem).description()))
}

/// Describes a site that went offline right after it applied the revision. Sites that can revert are excluded: if the
/// revision caused the disconnect, such a site reconnects and reports the revert.
fn describe_lost_connection(site: &SiteState, stored: &StoredReport, completed_ms: UnixMs) -> Option<String> {
    let applied_ms = stored.applied_ms.filter(|applied_ms| *applied_ms >= completed_ms)?;
    let has_followed = site.record.offline_since_ms?.checked_sub(applied_ms)? < ATTRIBUTION_WINDOW_MS;
    (has_followed && site.connection.is_none() && !stored.report.details.can_revert)
        .then(|| "went offline after it applied the revision, and cannot revert by itself".to_owned())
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
