//! The source `offline-sites`. If only a few sites are offline, each gets its own alert. Otherwise, the sites share a
//! group alert.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::group::{SITES_LISTED_MAX, describe_sites, list_names};
use super::{
    GROUP_SPLIT_INTERVAL, INDIVIDUAL_ALERT_RATE, INDIVIDUAL_ALERTS_MAX, SiteScan, UNMONITORED_REMARK, critical_check,
};
use crate::Instant;
use crate::fleet::report::SiteState;
use crate::token_bucket::TokenBucket;

const SOURCE: &str = "offline-sites";
const SITE_PREFIX: &str = "offline-site/";
const GROUP_PREFIX: &str = "offline-sites/";

/// How an offline site is reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportingMode {
    Own,
    Grouped,
}

#[derive(Default)]
pub(super) struct OfflineSites {
    /// For each offline site, the time when this leader first noticed that the site was offline.
    since: BTreeMap<String, Instant>,
    standings: BTreeMap<String, ReportingMode>,
    allowance: TokenBucket,
}

impl OfflineSites {
    pub(super) fn observe(&mut self, pass: &mut SiteScan<'_>, sites: &[SiteState], offline_after: Duration) {
        let offline = sites.iter().filter(|site| site.connection.is_none());
        let since = |name: &String| self.since.get(name).copied().unwrap_or(pass.now);
        self.since = offline.map(|site| (site.name.clone(), since(&site.name))).collect();
        pass.timers.extend(self.since.values().map(|since| *since + offline_after));
        self.update_reporting_modes(pass, offline_after);
        let mut grouped = Vec::new();
        for (name, standing) in &self.standings {
            if *standing == ReportingMode::Grouped {
                grouped.push(name.as_str());
            } else {
                let failure = pass.failure(SOURCE, format!("site {name} is offline"), &[("site", name)]);
                pass.found.insert(format!("{SITE_PREFIX}{name}"), failure);
            }
        }
        let mut group = pass.failure(SOURCE, describe_sites(grouped.len(), "offline"), &[]);
        group.checks.push(critical_check(SOURCE, "", list_names(&grouped, SITES_LISTED_MAX)));
        pass.report_group(SOURCE, grouped.len(), group);
        pass.resolve_other_groups(GROUP_PREFIX, None);
        if (1..=INDIVIDUAL_ALERTS_MAX).contains(&grouped.len()) {
            pass.timers.push(pass.now + GROUP_SPLIT_INTERVAL);
        }
        let names: BTreeSet<&str> = sites.iter().map(|site| site.name.as_str()).collect();
        for key in pass.open_alert_keys(SITE_PREFIX) {
            let name = &key[SITE_PREFIX.len()..];
            if self.since.contains_key(name) {
                pass.silence(key);
            } else {
                pass.resolve(key, (!names.contains(name)).then_some(UNMONITORED_REMARK));
            }
        }
    }

    /// Decides how to report each site that has been offline for `offline_after`.
    fn update_reporting_modes(&mut self, pass: &SiteScan<'_>, offline_after: Duration) {
        let before = std::mem::take(&mut self.standings);
        let (mut new, mut grouped) = (Vec::new(), Vec::new());
        for (name, _) in self.since.iter().filter(|(_, since)| pass.now >= **since + offline_after) {
            match before.get(name) {
                Some(ReportingMode::Grouped) => grouped.push(name),
                None if !pass.queue.has_alert(&format!("{SITE_PREFIX}{name}")) => new.push(name),
                _ => _ = self.standings.insert(name.clone(), ReportingMode::Own),
            }
        }
        // Assign individual alerts first to the sites that have just gone offline (`new`). Then assign them to the
        // sites that a group alert covers and that are still offline (`grouped`).
        for names in [new, grouped] {
            let mut allowance = self.allowance;
            let standing = if names.iter().all(|_| allowance.try_take(INDIVIDUAL_ALERT_RATE, pass.now)) {
                self.allowance = allowance;
                ReportingMode::Own
            } else {
                ReportingMode::Grouped
            };
            self.standings.extend(names.into_iter().map(|name| (name.clone(), standing)));
        }
    }
}
