//! Alerts about sites that have exceeded their monthly traffic budget.

use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::state::tables::UnixMs;

use super::{AlertScan, INDIVIDUAL_ALERTS_MAX, NO_LONGER_MONITORED_REMARK, critical_check};
use crate::report::SiteOverview;
use crate::traffic::format_megabytes;

const ALERT_SOURCE_NAME: &str = "site-traffic";

/// The prefix of the keys of traffic alerts. The alert for one site has the key `site-traffic/NAME`. The alert that
/// covers several sites has the key `site-traffic/`.
const KEY_PREFIX: &str = "site-traffic/";

/// How often to check whether a new month has started. This check runs only while a site is over its budget.
const NEW_MONTH_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Reports the sites that have used more than `budget` bytes this month. The first [`INDIVIDUAL_ALERTS_MAX`] sites get
/// individual alerts, and the remaining sites share one alert.
pub(super) fn observe_traffic(pass: &mut AlertScan<'_>, sites: &[SiteOverview], budget: Option<u64>, wall_ms: UnixMs) {
    let open: Vec<&str> = pass.keys_of_open_alerts(KEY_PREFIX).map(|key| &key[KEY_PREFIX.len()..]).collect();
    if let Some(budget) = budget {
        let used = sites.iter().filter_map(|site| Some((&*site.name, site.traffic_bytes_this_month(wall_ms)?)));
        let mut exceeding: Vec<(&str, u64)> = used.filter(|(_, bytes)| *bytes > budget).collect();
        // Only the first `INDIVIDUAL_ALERTS_MAX` sites get their own alert. Put the sites that already have one first,
        // so that a new site cannot displace them.
        exceeding.compact_sort_by_key(|(name, _)| !open.contains(name));
        record_sites_over_budget(pass, &exceeding, &format_megabytes(budget));
    }
    for name in open {
        let is_monitored = budget.is_some() && (name.is_empty() || sites.iter().any(|site| site.name == name));
        pass.resolve_alert(&format!("{KEY_PREFIX}{name}"), (!is_monitored).then_some(NO_LONGER_MONITORED_REMARK));
    }
}

fn record_sites_over_budget(pass: &mut AlertScan<'_>, exceeding: &[(&str, u64)], budget: &str) {
    let (individual, others) = exceeding.split_at(exceeding.len().min(INDIVIDUAL_ALERTS_MAX));
    for &(name, bytes) in individual {
        let subject = format!("site {name} is over its monthly traffic budget of {budget}");
        let mut failure = pass.failure_observation(ALERT_SOURCE_NAME, subject, &[("site", name)]);
        failure.checks.push(critical_check(ALERT_SOURCE_NAME, "", format!("{} this month", format_megabytes(bytes))));
        pass.found.insert(format!("{KEY_PREFIX}{name}"), failure);
    }
    if !others.is_empty() {
        let subject =
            format!("more than {INDIVIDUAL_ALERTS_MAX} sites are over their monthly traffic budget of {budget}");
        let mut failure = pass.failure_observation(ALERT_SOURCE_NAME, subject, &[]);
        failure.checks.push(critical_check(
            ALERT_SOURCE_NAME,
            "",
            "list the sites with `lictor site traffic`".to_owned(),
        ));
        pass.found.insert(KEY_PREFIX.to_owned(), failure);
    }
    if !exceeding.is_empty() {
        pass.timers.push(pass.now + NEW_MONTH_CHECK_INTERVAL);
    }
}
