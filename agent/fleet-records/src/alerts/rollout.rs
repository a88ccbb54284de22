//! The `rollouts` alert source. It raises an alert when a failed health gate stops a rollout, and when a revision fails
//! after its rollout is complete.

use agent_monitor_rules::alert::truncate_with_marker;

use super::group_alerts::{SITES_LISTED_MAX, format_name_list};
use super::{AlertScan, critical_check};
use crate::report::{SiteOverview, failures_after_rollout};
use crate::rollout::{Phase, Rollout};

const ALERT_SOURCE_NAME: &str = "rollouts";
const STOPPED_ROLLOUT_ALERT_KEY_PREFIX: &str = "rollout/";
const POST_ROLLOUT_ALERT_KEY_PREFIX: &str = "late-failures/";

/// The maximum number of site names in the title of a message.
const SITES_IN_TITLE_MAX: usize = 3;

/// Adds the alerts of the latest rollout to the scan. One alert reports that the rollout has stopped. Another reports
/// sites that have failed after the rollout completed.
///
/// Resolves the alerts of all other rollouts.
pub(super) fn observe_rollout(pass: &mut AlertScan<'_>, latest: Option<&Rollout>, sites: &[SiteOverview]) {
    if let Some(rollout) = latest {
        observe_stopped_rollout(pass, rollout);
        observe_post_rollout_failures(pass, rollout, sites);
    }
    let current = latest.filter(|rollout| rollout.phase == Phase::Complete);
    let current = current.map(|rollout| format!("{POST_ROLLOUT_ALERT_KEY_PREFIX}{}/", rollout.id));
    for key in pass.keys_of_open_alerts(POST_ROLLOUT_ALERT_KEY_PREFIX) {
        if !current.as_ref().is_some_and(|current| key.starts_with(current)) {
            let is_undone = latest.is_some_and(|rollout| rollout.phase == Phase::Undone);
            pass.resolve_alert(key, Some(if is_undone { "undone" } else { "superseded" }));
        }
    }
    pass.resolve_stale_group_alerts(POST_ROLLOUT_ALERT_KEY_PREFIX, None);
    pass.keys_of_open_alerts(STOPPED_ROLLOUT_ALERT_KEY_PREFIX)
        .for_each(|key| pass.resolve_alert(key, Some("superseded")));
}

fn observe_stopped_rollout(pass: &mut AlertScan<'_>, rollout: &Rollout) {
    let id = rollout.id.to_string();
    let revision = rollout.to.to_string();
    let key = format!("{STOPPED_ROLLOUT_ALERT_KEY_PREFIX}{id}");
    let Some(reason) = &rollout.failure else { return pass.resolve_alert(&key, None) };
    let subject = format!("the rollout of revision {revision} has stopped");
    let mut failure =
        pass.failure_observation(ALERT_SOURCE_NAME, subject, &[("rollout", &id), ("revision", &revision)]);
    failure.checks.push(critical_check("rollout", "", truncate_with_marker(reason, 2048)));
    pass.found.insert(key, failure);
}

fn observe_post_rollout_failures(pass: &mut AlertScan<'_>, rollout: &Rollout, sites: &[SiteOverview]) {
    let failures = failures_after_rollout(rollout, sites);
    let names: Vec<&str> = failures.iter().map(|failure| failure.site).collect();
    let id = rollout.id.to_string();
    let revision = rollout.to.to_string();
    let subject = format!("revision {revision} is failing at {}", format_name_list(&names, SITES_IN_TITLE_MAX));
    let mut failure =
        pass.failure_observation(ALERT_SOURCE_NAME, subject, &[("rollout", &id), ("revision", &revision)]);
    let previous =
        if rollout.from == 0 { "an empty desired state".into() } else { format!("revision {}", rollout.from) };
    let advice = format!(
        "These sites failed after the rollout of revision {revision} was complete. Run `lictor rollout status` to list \
        them, and `lictor rollout undo` to return all sites to {previous}."
    );
    failure.checks.push(critical_check("rollout", "", advice));
    let listed = failures.iter().take(SITES_LISTED_MAX);
    failure.checks.extend(listed.map(|late| critical_check(&format!("site {}", late.site), "", late.reason.clone())));
    pass.record_failing_site_group(&format!("{POST_ROLLOUT_ALERT_KEY_PREFIX}{id}"), failures.len(), failure);
}
