//! The source `rollouts`. It raises an alert when a gate stops a rollout, and when a revision fails after its rollout
//! is complete.

use super::group::{SITES_LISTED_MAX, list_names};
use super::{SiteScan, critical_check};
use crate::alert::truncate_with_marker;
use crate::fleet::report::{SiteState, late_failures};
use crate::fleet::rollout::{Phase, Rollout};

const SOURCE: &str = "rollouts";
const STOPPED_ROLLOUT_KEY_PREFIX: &str = "rollout/";
const LATE_FAILURES_KEY_PREFIX: &str = "late-failures/";

/// The maximum number of site names in the title of a message.
const SITES_IN_TITLE_MAX: usize = 3;

/// Reports the subjects of the latest rollout, and resolves the alerts of all other rollouts.
pub(super) fn observe(pass: &mut SiteScan<'_>, latest: Option<&Rollout>, sites: &[SiteState]) {
    if let Some(rollout) = latest {
        observe_stopped_rollout(pass, rollout);
        if pass.is_upgraded {
            observe_late_failures(pass, rollout, sites);
        }
    }
    let current = latest.filter(|rollout| rollout.phase == Phase::Complete);
    let current = current.map(|rollout| format!("{LATE_FAILURES_KEY_PREFIX}{}/", rollout.id));
    for key in pass.open_alert_keys(LATE_FAILURES_KEY_PREFIX) {
        if !current.as_ref().is_some_and(|current| key.starts_with(current)) {
            let is_undone = latest.is_some_and(|rollout| rollout.phase == Phase::Undone);
            pass.resolve(key, Some(if is_undone { "undone" } else { "superseded" }));
        }
    }
    pass.resolve_other_groups(LATE_FAILURES_KEY_PREFIX, None);
    pass.open_alert_keys(STOPPED_ROLLOUT_KEY_PREFIX).for_each(|key| pass.resolve(key, Some("superseded")));
}

fn observe_stopped_rollout(pass: &mut SiteScan<'_>, rollout: &Rollout) {
    let (id, revision) = (rollout.id.to_string(), rollout.to.to_string());
    let key = format!("{STOPPED_ROLLOUT_KEY_PREFIX}{id}");
    let Some(reason) = &rollout.failure else { return pass.resolve(&key, None) };
    let subject = format!("the rollout of revision {revision} has stopped");
    let mut failure = pass.failure(SOURCE, subject, &[("rollout", &id), ("revision", &revision)]);
    failure.checks.push(critical_check("rollout", "", truncate_with_marker(reason, 2048)));
    pass.found.insert(key, failure);
}

fn observe_late_failures(pass: &mut SiteScan<'_>, rollout: &Rollout, sites: &[SiteState]) {
    let failures = late_failures(rollout, sites);
    let names: Vec<&str> = failures.iter().map(|failure| failure.site).collect();
    let (id, revision) = (rollout.id.to_string(), rollout.to.to_string());
    let subject = format!("revision {revision} is failing at {}", list_names(&names, SITES_IN_TITLE_MAX));
    let mut failure = pass.failure(SOURCE, subject, &[("rollout", &id), ("revision", &revision)]);
    let previous =
        if rollout.from == 0 { "an empty desired state".into() } else { format!("revision {}", rollout.from) };
    let advice = format!(
        "These sites failed after the rollout of revision {revision} was complete. Run `lictor rollout status` to list \
        them, and `lictor rollout undo` to return all sites to {previous}."
    );
    failure.checks.push(critical_check("rollout", "", advice));
    let listed = failures.iter().take(SITES_LISTED_MAX);
    failure.checks.extend(listed.map(|late| critical_check(&format!("site {}", late.site), "", late.reason.clone())));
    pass.report_group(&format!("{LATE_FAILURES_KEY_PREFIX}{id}"), failures.len(), failure);
}
