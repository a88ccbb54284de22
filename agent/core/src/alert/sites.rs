//! The alert sources of a hub: offline sites, unhealthy sites and stopped rollouts.
//!
//! A site gets its own alert while few sites fail. When many sites fail together, one group alert represents all of
//! them, so an outage cannot fill the queue. The group alert is replaced when the number of failing sites changes its
//! order of magnitude, such as from 99 to 100.

use std::collections::BTreeMap;
use std::time::Duration;

use super::queue::Queue;
use super::settings::Sources;
use super::tracker::{Condition, Observation};
use super::truncate_with_marker;
use crate::Instant;
use crate::fleet::report::{Health, SiteState, SiteStatus};
use crate::plugin::notification::{AffectedCheck, Severity};
use crate::state::State;
use crate::state::tables::{Collection, Index};
use crate::token_bucket::{Rate, TokenBucket};

/// The rate limit on new alerts for individual sites.
const INDIVIDUAL_ALERT_RATE: Rate = Rate { per_second: 1.0 / 30.0, burst: 20.0 };

/// How often the sites of a small group are considered for individual alerts.
const GROUP_SPLIT_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum number of digits in the size of a group of failing sites.
const GROUP_SIZE_DIGITS_MAX: usize = 6;

/// The maximum number of sites or problems that one message lists.
const SITES_LISTED_MAX: usize = 20;
const PROBLEMS_LISTED_MAX: usize = 5;

const FAILING: Condition = Condition::Failing(Severity::Critical);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SiteAlertKind {
    Offline,
    Unhealthy,
}

impl SiteAlertKind {
    fn condition_name(self) -> &'static str {
        if self == SiteAlertKind::Offline { "offline" } else { "unhealthy" }
    }

    fn key(self, site: &str) -> String {
        format!("{}-site/{site}", self.condition_name())
    }
}

/// How a site was last reported to the tracker: individually, or as part of the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReportedAs {
    Own(Condition),
    Grouped,
}

/// The alerts of one kind.
struct SiteAlerts {
    kind: SiteAlertKind,
    datacenter: String,
    standings: BTreeMap<String, ReportedAs>,
    allowance: TokenBucket,
}

fn critical_check(id: &str, service: &str, output: String) -> AffectedCheck {
    let (id, service, status) = (id.to_owned(), service.to_owned(), "critical".to_owned());
    AffectedCheck { name: id.clone(), id, service, status, output }
}

fn observation(condition: Condition, subject: String, labels: &[(&str, &str)]) -> Observation {
    let labels = labels.iter().map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect();
    Observation { condition, subject, remark: None, labels, checks: Vec::new() }
}

fn problems_as_checks(site: &SiteState) -> Vec<AffectedCheck> {
    let Some(report) = site.last_report() else { return Vec::new() };
    let rejected = report.rejected.iter();
    let rejected = rejected.map(|it| critical_check(&format!("revision {}", it.revision), "", it.error.clone()));
    let problems = report.problems.iter().take(PROBLEMS_LISTED_MAX).map(|problem| {
        let name = format!("{} {}", problem.kind.name(), problem.name);
        critical_check(&format!("{} on {}", name.trim_end(), problem.node), &problem.service, problem.detail.clone())
    });
    rejected.chain(problems).collect()
}

impl SiteAlerts {
    fn new(kind: SiteAlertKind, datacenter: &str) -> SiteAlerts {
        let datacenter = datacenter.to_owned();
        SiteAlerts { kind, datacenter, standings: BTreeMap::new(), allowance: TokenBucket::default() }
    }

    fn site_observation(&self, site: &SiteState, condition: Condition) -> Observation {
        let (word, source) = (self.kind.condition_name(), format!("{}-sites", self.kind.condition_name()));
        let labels = [("datacenter", &*self.datacenter), ("source", &source), ("site", &site.name)];
        let checks = if self.kind == SiteAlertKind::Unhealthy && condition == FAILING {
            problems_as_checks(site)
        } else {
            Vec::new()
        };
        Observation { checks, ..observation(condition, format!("site {} is {word}", site.name), &labels) }
    }

    /// Takes `count` alerts from the rate limit's allowance. Returns false, and takes nothing, if fewer are available.
    fn try_consume_alert_allowance(&mut self, now: Instant, count: usize) -> bool {
        let mut allowance = self.allowance;
        let is_allowed = (0..count).all(|_| allowance.try_take(INDIVIDUAL_ALERT_RATE, now));
        if is_allowed {
            self.allowance = allowance;
        }
        is_allowed
    }

    /// Reports the sites whose condition has changed, and returns the names of the sites that belong to the group
    /// alert.
    fn observe_sites<'a>(
        &mut self,
        (now, queue): (Instant, &Queue<'_>),
        sites: Vec<(&'a SiteState, Condition)>,
        report: &mut impl FnMut(String, Observation),
    ) -> Vec<&'a str> {
        let (kind, mut before) = (self.kind, std::mem::take(&mut self.standings));
        let (mut own, mut new, mut grouped) = (Vec::new(), Vec::new(), Vec::new());
        for (site, condition) in sites {
            match before.remove(&site.name) {
                Some(ReportedAs::Grouped) if condition == FAILING => grouped.push(site),
                known if condition != FAILING || known == Some(ReportedAs::Own(FAILING)) => {
                    own.push((site, condition, known));
                }
                known if queue.alert(&kind.key(&site.name)).is_some() => own.push((site, condition, known)),
                _ => new.push(site),
            }
        }
        // Newly failing sites have priority for individual alerts over sites that are left from a larger outage.
        let mut remaining = Vec::new();
        for sites in [new, grouped] {
            match self.try_consume_alert_allowance(now, sites.len()) {
                true => own.extend(sites.into_iter().map(|site| (site, FAILING, None))),
                false => remaining.extend(sites.into_iter().map(|site| site.name.as_str())),
            }
        }
        for (site, condition, known) in own {
            // Report an unhealthy site again, so that its message lists the current problems when it is queued.
            if known != Some(ReportedAs::Own(condition)) || condition == FAILING && kind == SiteAlertKind::Unhealthy {
                report(kind.key(&site.name), self.site_observation(site, condition));
            }
            self.standings.insert(site.name.clone(), ReportedAs::Own(condition));
        }
        self.standings.extend(remaining.iter().map(|name| ((*name).to_owned(), ReportedAs::Grouped)));
        for name in before.into_keys() {
            report(kind.key(&name), Observation { remark: Some("no longer monitored"), ..Observation::removed() });
        }
        remaining.sort_unstable();
        remaining
    }

    /// Reports the group alert for `sites`. While `is_starting` is true, the group may still be incomplete, so an open
    /// alert stays open.
    fn observe_group(&self, sites: &[&str], is_starting: bool, report: &mut impl FnMut(String, Observation)) {
        let (word, count) = (self.kind.condition_name(), sites.len());
        let current = count.checked_ilog10().map_or(0, |log| (log as usize + 1).min(GROUP_SIZE_DIGITS_MAX));
        let subject = if count == 1 { format!("1 site is {word}") } else { format!("{count} sites are {word}") };
        let mut listed = sites[..count.min(SITES_LISTED_MAX)].join(", ");
        if count > SITES_LISTED_MAX {
            listed.push_str(&format!(" and {} more", count - SITES_LISTED_MAX));
        }
        let source = format!("{word}-sites");
        for digits in 1..=GROUP_SIZE_DIGITS_MAX {
            let condition = match digits.cmp(&current) {
                std::cmp::Ordering::Equal => FAILING,
                std::cmp::Ordering::Greater if !is_starting => Condition::Clear,
                _ => Condition::Silenced,
            };
            let mut found =
                observation(condition, subject.clone(), &[("datacenter", &self.datacenter), ("source", &source)]);
            found.checks.extend((condition == FAILING).then(|| critical_check(&source, "", listed.clone())));
            found.remark = (condition == Condition::Clear && count > 0).then_some("fewer sites are affected now");
            report(format!("{source}/{digits}"), found);
        }
    }
}

/// The alert source for a hub's fleet: its sites and its rollout.
pub struct FleetSource {
    datacenter: String,
    sources: Sources,
    offline_after: Duration,
    sites: Vec<SiteState>,
    /// For each offline site, the time when this leader first noticed that the site was offline.
    offline_since: BTreeMap<String, Instant>,
    alerts: [SiteAlerts; 2],
    /// The index of the rollout documents at the last report, and the rollout's key.
    rollout: Option<(Index, Option<String>)>,
    started: Option<Instant>,
    /// When the sites must be examined again.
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
            offline_since: BTreeMap::new(),
            alerts: [SiteAlertKind::Offline, SiteAlertKind::Unhealthy].map(|kind| SiteAlerts::new(kind, datacenter)),
            rollout: None,
            started: None,
            due: None,
        }
    }

    /// Applies reloaded settings.
    pub fn configure(&mut self, sources: Sources, offline_after: Duration) {
        (self.sources, self.offline_after, self.due) = (sources, offline_after, Some(Instant::START));
        self.rollout.iter_mut().for_each(|(index, _)| *index = Index::MAX);
    }

    /// Replaces the sites.
    pub fn set_sites(&mut self, sites: Vec<SiteState>) {
        (self.sites, self.due) = (sites, Some(Instant::START));
    }

    /// Makes the next report cover all subjects.
    pub fn rescan(&mut self) {
        self.alerts.iter_mut().for_each(|alerts| alerts.standings.clear());
        self.configure(self.sources, self.offline_after);
    }

    /// When to call [`FleetSource::observe`] again if nothing changes.
    pub fn deadline(&self) -> Option<Instant> {
        self.due
    }

    /// Reports the subjects whose condition may have changed.
    pub fn observe(
        &mut self,
        now: Instant,
        state: &State,
        queue: &Queue<'_>,
        mut report: impl FnMut(String, Observation),
    ) {
        self.observe_rollout(state, &mut report);
        if self.due.is_none_or(|due| now < due) {
            return;
        }
        let start_ends = *self.started.get_or_insert(now) + self.offline_after;
        let offline = self.sites.iter().filter(|site| site.status() == SiteStatus::Offline);
        let since = |name: &String| self.offline_since.get(name).copied().unwrap_or(now);
        self.offline_since = offline.map(|site| (site.name.clone(), since(&site.name))).collect();
        let mut timers: Vec<Instant> = self.offline_since.values().map(|since| *since + self.offline_after).collect();
        let is_selected = [self.sources.offline_sites, self.sources.unhealthy_sites];
        for (alerts, is_selected) in self.alerts.iter_mut().zip(is_selected) {
            let condition =
                |site: &SiteState| match (alerts.kind, self.offline_since.get(&site.name), site.live_health()) {
                    (SiteAlertKind::Offline, Some(since), _) if now >= *since + self.offline_after => FAILING,
                    (_, Some(_), _) | (SiteAlertKind::Unhealthy, None, Health::Unknown) => Condition::Silenced,
                    (SiteAlertKind::Unhealthy, None, Health::Failing) => FAILING,
                    (_, None, _) => Condition::Clear,
                };
            let sites = self.sites.iter().filter(|site| is_selected && site.record.device.is_some());
            let sites = sites.map(|site| (site, condition(site))).collect();
            let grouped = alerts.observe_sites((now, queue), sites, &mut report);
            alerts.observe_group(&grouped, is_selected && now < start_ends, &mut report);
            timers.extend(
                (1..=INDIVIDUAL_ALERT_RATE.burst as usize).contains(&grouped.len()).then(|| now + GROUP_SPLIT_INTERVAL),
            );
            timers.extend(is_selected.then_some(start_ends));
        }
        self.due = timers.into_iter().filter(|timer| *timer > now).min();
    }

    fn observe_rollout(&mut self, state: &State, report: &mut impl FnMut(String, Observation)) {
        let index = state.documents_change_index(Collection::Rollout);
        if self.rollout.as_ref().is_some_and(|(known, _)| *known == index) {
            return;
        }
        let rollout = state.rollout_head().filter(|_| self.sources.rollouts).map(|head| head.rollout);
        let key = rollout.as_ref().map(|rollout| format!("rollout/{}", rollout.id));
        if let Some((_, Some(before))) = self.rollout.replace((index, key.clone()))
            && Some(&before) != key.as_ref()
        {
            report(before, Observation { remark: Some("superseded"), ..Observation::removed() });
        }
        let (Some(key), Some(rollout)) = (key, rollout) else { return };
        let (id, revision) = (rollout.id.to_string(), rollout.to.to_string());
        let labels =
            [("datacenter", &*self.datacenter), ("source", "rollouts"), ("rollout", &id), ("revision", &revision)];
        let condition = if rollout.failure.is_some() { FAILING } else { Condition::Clear };
        let checks = rollout
            .failure
            .iter()
            .map(|failure| critical_check("rollout", "", truncate_with_marker(failure, 2048)))
            .collect();
        let subject = format!("the rollout of revision {revision} has stopped");
        report(key, Observation { checks, ..observation(condition, subject, &labels) });
    }
}
