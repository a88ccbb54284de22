//! The alert sources of a hub: offline sites, unhealthy sites, traffic and rollouts.
//!
//! The leader scans all sites and the rollout. Each scan lists everything that is failing or silenced. Anything that
//! the scan does not list counts as healthy, so its open alert is resolved. This also cleans up alerts that a former
//! leader or an older version opened.
//!
//! ```text
//! offline.rs       one alert for each offline site
//! causes.rs        why a site is unhealthy, such as a failed node or service
//! unhealthy.rs     one alert for each cause at each site, within limits
//! group_alerts.rs  one alert that stands for many sites
//! warnings.rs      checks in the warning state, findings, and missing nodes
//! traffic.rs       sites that are over their monthly traffic budget
//! rollout.rs       a rollout that has stopped, or whose revision fails later
//! ```

mod causes;
mod group_alerts;
mod offline;
mod rollout;
#[cfg(test)]
mod tests;
mod traffic;
mod unhealthy;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_core::Instant;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Index, UnixMs};
use agent_core::token_bucket::Rate;
use agent_monitor_rules::alert::AlertSource;
use agent_monitor_rules::alert::queue::Queue;
use agent_monitor_rules::alert::settings::{AlertSources, NotifierSettings};
use agent_monitor_rules::alert::tracker::{AlertCondition, AlertObservation};
use agent_node_rules::plugin::notification::{AffectedCheck, Severity};

use crate::report::SiteOverview;
use crate::rollout::RolloutRecords;
use offline::OfflineSites;
use unhealthy::UnhealthySites;

/// The rate limit on new alerts for individual sites. Offline sites and unhealthy sites are limited separately.
const INDIVIDUAL_ALERT_RATE: Rate = Rate { per_second: 1.0 / 30.0, burst: INDIVIDUAL_ALERTS_MAX as f64 };

/// The maximum number of sites that can fail at the same time and still get individual alerts.
const INDIVIDUAL_ALERTS_MAX: usize = 20;

/// A group alert is one alert that covers several sites. When only a few sites remain in the group, this is how often
/// to check whether each of them can get its own alert instead.
const GROUP_ALERT_RECHECK_INTERVAL: Duration = Duration::from_secs(30);

const CRITICAL_FAILURE: AlertCondition = AlertCondition::Failing(Severity::Critical);

/// The reason given in a recovery message if the alert ends because its site was removed, or its alert source was
/// disabled.
const NO_LONGER_MONITORED_REMARK: &str = "no longer monitored";

fn critical_check(id: &str, service: &str, output: String) -> AffectedCheck {
    let id = id.to_owned();
    let service = service.to_owned();
    let status = "critical".to_owned();
    AffectedCheck { name: id.clone(), id, service, status, output }
}

/// The inputs and the results of one pass over the sites.
struct AlertScan<'a> {
    now: Instant,
    datacenter: &'a str,
    queue: Queue<'a>,
    /// Whether the sites may still be reconnecting after a leader change. If so, the lists of failing sites may be
    /// incomplete.
    sites_may_be_reconnecting: bool,
    /// The state that this scan has found for each alert, by alert key.
    found: BTreeMap<String, AlertObservation>,
    /// The times at which the sites must be scanned again.
    timers: Vec<Instant>,
}

impl<'a> AlertScan<'a> {
    /// Builds an `AlertObservation` that reports a failure. `source` is the name of the alert source, and `subject` is
    /// the text for the message title.
    ///
    /// `labels` must make the alert unique, because receivers such as Alertmanager identify an alert by its labels.
    fn failure_observation(&self, source: &str, subject: String, labels: &[(&str, &str)]) -> AlertObservation {
        let common = [("datacenter", self.datacenter), ("source", source)];
        let labels = common.iter().chain(labels).map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        AlertObservation {
            condition: CRITICAL_FAILURE,
            subject,
            remark: None,
            labels: labels.collect(),
            checks: Vec::new(),
        }
    }

    /// Returns the keys of the open alerts, limited to keys that start with `prefix`.
    fn keys_of_open_alerts(&self, prefix: &'static str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.queue.alert_keys(prefix)
    }

    /// Keeps the alert `key` as it is, so that no message is sent for it. If this scan records a failure for `key`,
    /// before or after this call, the failure takes precedence.
    fn leave_alert_unchanged(&mut self, key: &str) {
        let silenced =
            || AlertObservation { condition: AlertCondition::Silenced, ..AlertObservation::for_removed_item() };
        self.found.entry(key.to_owned()).or_insert_with(silenced);
    }

    /// Ends the alert `key`, unless this scan finds that the alert is failing or silenced.
    ///
    /// A failure keeps the alert open even if the scan records the failure after this call. Silencing keeps the alert
    /// open only if it comes before this call.
    fn resolve_alert(&mut self, key: &str, remark: Option<&'static str>) {
        self.found
            .entry(key.to_owned())
            .or_insert_with(|| AlertObservation { remark, ..AlertObservation::for_removed_item() });
    }
}

/// The alert source for a hub's fleet: its sites and its rollout.
pub struct FleetAlertSource {
    datacenter: String,
    sources: AlertSources,
    offline_after: Duration,
    /// The admitted sites.
    sites: Vec<SiteOverview>,
    offline: OfflineSites,
    unhealthy: UnhealthySites,
    /// The alert keys for which the last scan recorded `Failing` or `Silenced`.
    active: BTreeSet<String>,
    started: Option<Instant>,
    /// When the next scan of the sites is due.
    due: Option<Instant>,
    /// The change index of the rollout documents at the last scan.
    scanned_rollouts: Index,
}

impl FleetAlertSource {
    /// Sets the list of sites to monitor. Sites that have not been admitted are ignored.
    pub fn set_sites(&mut self, mut sites: Vec<SiteOverview>) {
        sites.retain(|site| site.record.is_target());
        self.sites = sites;
        self.request_rescan();
    }
}

impl AlertSource for FleetAlertSource {
    fn new(datacenter: &str, settings: &NotifierSettings) -> FleetAlertSource {
        FleetAlertSource {
            datacenter: datacenter.to_owned(),
            sources: settings.sources,
            offline_after: settings.policy.offline_after,
            sites: Vec::new(),
            offline: OfflineSites::default(),
            unhealthy: UnhealthySites::default(),
            active: BTreeSet::new(),
            scanned_rollouts: 0,
            started: None,
            due: None,
        }
    }

    fn configure(&mut self, settings: &NotifierSettings) {
        self.sources = settings.sources;
        self.offline_after = settings.policy.offline_after;
        self.request_rescan();
    }

    fn request_rescan(&mut self) {
        self.due = Some(Instant::START);
    }

    fn deadline(&self) -> Option<Instant> {
        self.due
    }

    fn observe(
        &mut self,
        now: Instant,
        wall_ms: UnixMs,
        state: &State,
        queue: &Queue<'_>,
        mut report: impl FnMut(String, AlertObservation),
    ) {
        self.unhealthy.update_rate_limits(now, queue);
        let current = state.last_document_change_index(Collection::Rollout);
        if std::mem::replace(&mut self.scanned_rollouts, current) == current && self.due.is_none_or(|due| now < due) {
            return;
        }
        let start_ends = *self.started.get_or_insert(now) + self.offline_after;
        let mut pass = AlertScan {
            now,
            datacenter: &self.datacenter,
            queue: *queue,
            sites_may_be_reconnecting: now < start_ends,
            found: BTreeMap::new(),
            timers: Vec::from_iter(self.sources.watches_sites().then_some(start_ends)),
        };
        let sites_if = |is_selected: bool| if is_selected { &self.sites[..] } else { &[] };
        self.offline.observe(&mut pass, sites_if(self.sources.offline_sites), self.offline_after);
        self.unhealthy.observe(&mut pass, sites_if(self.sources.unhealthy_sites));
        warnings::CHECKS.observe(&mut pass, sites_if(self.sources.site_warnings));
        warnings::FINDINGS.observe(&mut pass, sites_if(self.sources.site_findings));
        warnings::MISSING_NODES.observe(&mut pass, sites_if(self.sources.missing_nodes));
        traffic::observe_traffic(&mut pass, &self.sites, self.sources.traffic_budget_bytes, wall_ms);
        let rollout = state.rollout_head().filter(|_| self.sources.rollouts).map(|head| head.rollout);
        rollout::observe_rollout(&mut pass, rollout.as_ref(), &self.sites);
        self.active.iter().for_each(|key| pass.resolve_alert(key, None));
        let active = pass.found.iter().filter(|(_, found)| found.condition != AlertCondition::Clear);
        self.active = active.map(|(key, _)| key.clone()).collect();
        self.due = pass.timers.into_iter().filter(|timer| *timer > now).min();
        pass.found.into_iter().for_each(|(key, found)| report(key, found));
    }
}
