//! The alert sources of a hub: offline sites, unhealthy sites, traffic and rollouts.
//!
//! Each pass over the sites lists the subjects that are failing or silenced. Every other subject is treated as clear.
//! Therefore, if an earlier leader or version left an alert open and no source reports the alert's subject, the alert
//! is resolved.
//!
//! ```text
//! offline.rs    one alert for each offline site
//! causes.rs     the causes for which a site raises alerts
//! unhealthy.rs  one alert for each cause at each site, within limits
//! group.rs      one alert that stands for many sites
//! traffic.rs    sites that are over their monthly traffic budget
//! rollout.rs    a rollout that has stopped, or whose revision fails later
//! ```

mod causes;
mod group;
mod offline;
mod rollout;
mod traffic;
mod unhealthy;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::queue::Queue;
use super::settings::Sources;
use super::tracker::{Condition, Observation};
use crate::Instant;
use crate::fleet::report::SiteState;
use crate::level::SAFE_ROLLOUTS;
use crate::plugin::notification::{AffectedCheck, Severity};
use crate::state::State;
use crate::state::tables::{Collection, Index, UnixMs};
use crate::token_bucket::Rate;
use offline::OfflineSites;
use unhealthy::UnhealthySites;

/// The rate limit on new alerts for individual sites. Each source has its own limit.
const INDIVIDUAL_ALERT_RATE: Rate = Rate { per_second: 1.0 / 30.0, burst: INDIVIDUAL_ALERTS_MAX as f64 };

/// The maximum number of sites that can fail at the same time and still get individual alerts.
const INDIVIDUAL_ALERTS_MAX: usize = 20;

/// How often to check whether a group alert with few sites can be replaced by an individual alert for each site.
const GROUP_SPLIT_INTERVAL: Duration = Duration::from_secs(30);

const FAILING: Condition = Condition::Failing(Severity::Critical);

/// The remark for an alert that ends because its site or source was removed.
const UNMONITORED_REMARK: &str = "no longer monitored";

fn critical_check(id: &str, service: &str, output: String) -> AffectedCheck {
    let (id, service, status) = (id.to_owned(), service.to_owned(), "critical".to_owned());
    AffectedCheck { name: id.clone(), id, service, status, output }
}

/// The inputs and the results of one pass over the sites.
struct SiteScan<'a> {
    now: Instant,
    datacenter: &'a str,
    queue: Queue<'a>,
    /// Whether the sites may still be reconnecting after a leader change. If so, groups may be incomplete.
    is_starting: bool,
    /// Whether all servers support the alert types that were added in version 0.8. A leader that runs an older version
    /// would resolve alerts of these types.
    is_upgraded: bool,
    /// The subjects that the sources have reported, by key.
    found: BTreeMap<String, Observation>,
    /// The times at which another pass is needed.
    timers: Vec<Instant>,
}

impl<'a> SiteScan<'a> {
    /// Builds the observation for a failing subject of `source`. Receivers such as Alertmanager identify an alert by
    /// its labels, so no two subjects may have the same labels.
    fn failure(&self, source: &str, subject: String, labels: &[(&str, &str)]) -> Observation {
        let common = [("datacenter", self.datacenter), ("source", source)];
        let labels = common.iter().chain(labels).map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Observation { condition: FAILING, subject, remark: None, labels: labels.collect(), checks: Vec::new() }
    }

    /// Returns the keys of the open alerts, limited to keys that start with `prefix`.
    fn open_alert_keys(&self, prefix: &'static str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.queue.alert_keys(prefix)
    }

    /// Leaves an alert unchanged, unless this pass reports the alert's subject as failing.
    fn silence(&mut self, key: &str) {
        let silenced = || Observation { condition: Condition::Silenced, ..Observation::removed() };
        self.found.entry(key.to_owned()).or_insert_with(silenced);
    }

    /// Ends an alert, unless this pass reports the alert's subject as failing or silenced.
    fn resolve(&mut self, key: &str, remark: Option<&'static str>) {
        self.found.entry(key.to_owned()).or_insert_with(|| Observation { remark, ..Observation::removed() });
    }
}

/// The alert source for a hub's fleet: its sites and its rollout.
pub struct FleetSource {
    datacenter: String,
    sources: Sources,
    offline_after: Duration,
    /// The admitted sites.
    sites: Vec<SiteState>,
    offline: OfflineSites,
    unhealthy: UnhealthySites,
    /// The keys of the subjects that were failing or silenced in the last pass.
    active: BTreeSet<String>,
    /// The index of the rollout documents and the value of [`SiteScan::is_upgraded`], both as of the last pass.
    known: (Index, bool),
    started: Option<Instant>,
    /// When the next pass is due.
    due: Option<Instant>,
}

impl FleetSource {
    /// Creates a source without sites.
    pub fn new(datacenter: &str, sources: Sources, offline_after: Duration) -> FleetSource {
        FleetSource {
            datacenter: datacenter.to_owned(),
            sources,
            offline_after,
            sites: Vec::new(),
            offline: OfflineSites::default(),
            unhealthy: UnhealthySites::default(),
            active: BTreeSet::new(),
            known: (0, false),
            started: None,
            due: None,
        }
    }

    /// Applies reloaded settings.
    pub fn configure(&mut self, sources: Sources, offline_after: Duration) {
        (self.sources, self.offline_after) = (sources, offline_after);
        self.rescan();
    }

    /// Replaces the sites.
    pub fn set_sites(&mut self, mut sites: Vec<SiteState>) {
        sites.retain(|site| site.record.device.is_some());
        self.sites = sites;
        self.rescan();
    }

    /// Makes the next report cover all subjects.
    pub fn rescan(&mut self) {
        self.due = Some(Instant::START);
    }

    /// When to call [`FleetSource::observe`] again if nothing changes.
    pub fn deadline(&self) -> Option<Instant> {
        self.due
    }

    /// Reports the subjects whose condition may have changed.
    pub fn observe(
        &mut self,
        now: Instant,
        wall_ms: UnixMs,
        state: &State,
        queue: &Queue<'_>,
        mut report: impl FnMut(String, Observation),
    ) {
        self.unhealthy.charge_opened_alerts_to_rate_limits(now, queue);
        let current = (state.documents_change_index(Collection::Rollout), state.level() >= SAFE_ROLLOUTS);
        if std::mem::replace(&mut self.known, current) == current && self.due.is_none_or(|due| now < due) {
            return;
        }
        let start_ends = *self.started.get_or_insert(now) + self.offline_after;
        let mut pass = SiteScan {
            now,
            datacenter: &self.datacenter,
            queue: *queue,
            is_starting: now < start_ends,
            is_upgraded: current.1,
            found: BTreeMap::new(),
            timers: Vec::from_iter(self.sources.watches_sites().then_some(start_ends)),
        };
        let sites_if = |is_selected: bool| if is_selected { &self.sites[..] } else { &[] };
        self.offline.observe(&mut pass, sites_if(self.sources.offline_sites), self.offline_after);
        self.unhealthy.observe(&mut pass, sites_if(self.sources.unhealthy_sites));
        traffic::observe(&mut pass, &self.sites, self.sources.traffic_budget_bytes, wall_ms);
        let rollout = state.rollout_head().filter(|_| self.sources.rollouts).map(|head| head.rollout);
        rollout::observe(&mut pass, rollout.as_ref(), &self.sites);
        self.active.iter().for_each(|key| pass.resolve(key, None));
        let active = pass.found.iter().filter(|(_, found)| found.condition != Condition::Clear);
        self.active = active.map(|(key, _)| key.clone()).collect();
        self.due = pass.timers.into_iter().filter(|timer| *timer > now).min();
        pass.found.into_iter().for_each(|(key, found)| report(key, found));
    }
}
