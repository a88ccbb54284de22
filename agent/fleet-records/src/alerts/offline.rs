//! The `offline-sites` alert source. If only a few sites are offline, each gets its own alert. Otherwise, the sites
//! share a group alert.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_core::Instant;
use agent_core::token_bucket::TokenBucket;

use super::group_alerts::{SITES_LISTED_MAX, describe_sites, format_name_list};
use super::{
    AlertScan, GROUP_ALERT_RECHECK_INTERVAL, INDIVIDUAL_ALERT_RATE, INDIVIDUAL_ALERTS_MAX, NO_LONGER_MONITORED_REMARK,
    critical_check,
};
use crate::report::SiteOverview;

const ALERT_SOURCE_NAME: &str = "offline-sites";
const SITE_ALERT_KEY_PREFIX: &str = "offline-site/";
const GROUP_ALERT_KEY_PREFIX: &str = "offline-sites/";

/// How an offline site is reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AlertGrouping {
    Own,
    Grouped,
}

#[derive(Default)]
pub(super) struct OfflineSites {
    /// For each offline site, the time when this leader first noticed that the site was offline.
    since: BTreeMap<String, Instant>,
    standings: BTreeMap<String, AlertGrouping>,
    allowance: TokenBucket,
}

impl OfflineSites {
    pub(super) fn observe(&mut self, pass: &mut AlertScan<'_>, sites: &[SiteOverview], offline_after: Duration) {
        let offline = sites.iter().filter(|site| site.connection.is_none());
        let since = |name: &String| self.since.get(name).copied().unwrap_or(pass.now);
        self.since = offline.map(|site| (site.name.clone(), since(&site.name))).collect();
        pass.timers.extend(self.since.values().map(|since| *since + offline_after));
        self.update_alert_grouping(pass, offline_after);
        let mut grouped = Vec::new();
        for (name, standing) in &self.standings {
            if *standing == AlertGrouping::Grouped {
                grouped.push(name.as_str());
            } else {
                let failure =
                    pass.failure_observation(ALERT_SOURCE_NAME, format!("site {name} is offline"), &[("site", name)]);
                pass.found.insert(format!("{SITE_ALERT_KEY_PREFIX}{name}"), failure);
            }
        }
        let mut group = pass.failure_observation(ALERT_SOURCE_NAME, describe_sites(grouped.len(), "offline"), &[]);
        group.checks.push(critical_check(ALERT_SOURCE_NAME, "", format_name_list(&grouped, SITES_LISTED_MAX)));
        pass.record_failing_site_group(ALERT_SOURCE_NAME, grouped.len(), group);
        pass.resolve_stale_group_alerts(GROUP_ALERT_KEY_PREFIX, None);
        if (1..=INDIVIDUAL_ALERTS_MAX).contains(&grouped.len()) {
            pass.timers.push(pass.now + GROUP_ALERT_RECHECK_INTERVAL);
        }
        let names: BTreeSet<&str> = sites.iter().map(|site| site.name.as_str()).collect();
        for key in pass.keys_of_open_alerts(SITE_ALERT_KEY_PREFIX) {
            let name = &key[SITE_ALERT_KEY_PREFIX.len()..];
            if self.since.contains_key(name) {
                pass.leave_alert_unchanged(key);
            } else {
                pass.resolve_alert(key, (!names.contains(name)).then_some(NO_LONGER_MONITORED_REMARK));
            }
        }
    }

    /// For each site that has been offline for `offline_after`, decides whether it gets its own alert or joins the
    /// group alert.
    fn update_alert_grouping(&mut self, pass: &AlertScan<'_>, offline_after: Duration) {
        let before = std::mem::take(&mut self.standings);
        let mut new = Vec::new();
        let mut grouped = Vec::new();
        for (name, _) in self.since.iter().filter(|(_, since)| pass.now >= **since + offline_after) {
            match before.get(name) {
                Some(AlertGrouping::Grouped) => grouped.push(name),
                None if !pass.queue.has_alert(&format!("{SITE_ALERT_KEY_PREFIX}{name}")) => new.push(name),
                _ => _ = self.standings.insert(name.clone(), AlertGrouping::Own),
            }
        }
        // Give sites their own alerts if `INDIVIDUAL_ALERT_RATE` allows it. First try the sites that have just gone
        // offline (`new`). Then try the sites that already share the group alert (`grouped`).
        for names in [new, grouped] {
            let mut allowance = self.allowance;
            let standing = if names.iter().all(|_| allowance.try_take(INDIVIDUAL_ALERT_RATE, pass.now)) {
                self.allowance = allowance;
                AlertGrouping::Own
            } else {
                AlertGrouping::Grouped
            };
            self.standings.extend(names.into_iter().map(|name| (name.clone(), standing)));
        }
    }
}
