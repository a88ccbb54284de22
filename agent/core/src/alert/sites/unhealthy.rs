//! The source `unhealthy-sites`. Each failure is reported in the most specific alert that the limits allow:
//!
//! | Alert | Key | Stands for |
//! |---|---|---|
//! | One cause at one site | `unhealthy-site/SITE/CAUSE` | |
//! | One site | `unhealthy-site/SITE` | The causes that the report omits, or that exceed the site's limits |
//! | One cause | `unhealthy-sites/CAUSE/DIGITS` | The sites that a widespread cause has hit together |
//! | The fleet | `unhealthy-sites/DIGITS` | All other failures |
//!
//! Version 0.7 has only the "One site" and "The fleet" alerts. An open "One site" alert continues to cover the causes
//! that the site had when the alert started. An upgrade therefore does not cause a second message about these causes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::causes::{self, grouping_cause};
use super::group::{SITES_LISTED_MAX, describe_sites, list_names};
use super::{
    GROUP_SPLIT_INTERVAL, INDIVIDUAL_ALERT_RATE, INDIVIDUAL_ALERTS_MAX, SiteScan, UNMONITORED_REMARK, critical_check,
};
use crate::Instant;
use crate::alert::queue::Queue;
use crate::digest::Digest;
use crate::fleet::report::{Cause, Health, SiteState, StoredReport};
use crate::token_bucket::{Rate, TokenBucket};

const SOURCE: &str = "unhealthy-sites";
const SITE_PREFIX: &str = "unhealthy-site/";
const GROUP_PREFIX: &str = "unhealthy-sites/";

/// Limits how fast new single-cause alerts can open for each site.
const SITE_CAUSE_RATE: Rate = Rate { per_second: 1.0 / 600.0, burst: 5.0 };

/// The maximum number of open single-cause alerts per site.
const SITE_CAUSES_MAX: usize = 10;

/// The maximum number of causes that get their own group alert.
const CAUSE_GROUPS_MAX: usize = 10;

/// The clock tolerance for deciding whether an alert covers a cause. A cause is covered if it began before the alert
/// started, or at most this many milliseconds later. The tolerance is needed because different servers record the two
/// start times.
const CLOCK_TOLERANCE_MS: u64 = 1000;

/// The remark for an alert that ends although sites are still unhealthy.
const REPLACED_REMARK: &str = "other alerts cover the remaining problems";

/// Returns a short digest of a cause for use in an alert key, because the length of a key is limited.
fn cause_id(cause: &Cause) -> String {
    Digest::of(cause.to_string().as_bytes()).hex()[..16].to_owned()
}

fn site_key(site: &str, cause: Option<&Cause>) -> String {
    cause.map_or_else(|| format!("{SITE_PREFIX}{site}"), |cause| format!("{SITE_PREFIX}{site}/{}", cause_id(cause)))
}

fn site_of_key(key: &str) -> &str {
    key[SITE_PREFIX.len()..].split('/').next().unwrap_or_default()
}

fn group_name(cause: Option<&Cause>) -> String {
    cause.map_or_else(|| SOURCE.to_owned(), |cause| format!("{GROUP_PREFIX}{}", cause_id(cause)))
}

/// One cause of failure at one site. If `cause` is `None`, the failure represents all the site's problems that have no
/// alert of their own.
struct Failure<'a> {
    key: String,
    site: &'a SiteState,
    cause: Option<Cause>,
    /// The number of the site's open alerts.
    open_at_site: usize,
}

impl<'a> Failure<'a> {
    fn new(site: &'a SiteState, cause: Option<Cause>, open_at_site: usize) -> Failure<'a> {
        Failure { key: site_key(&site.name, cause.as_ref()), site, cause, open_at_site }
    }

    /// Whether the site has reported the failure on its current connection.
    fn is_reported_on_current_connection(&self) -> bool {
        self.site.live_health() != Health::Unknown
    }

    fn report(&self, pass: &mut SiteScan<'_>) {
        let name = &self.site.name;
        let mut failure = pass.failure(SOURCE, format!("site {name} is unhealthy"), &[("site", name)]);
        if let Some(cause) = &self.cause {
            failure.subject.push_str(&format!(": {}", cause.description()));
            failure.labels.insert("cause".to_owned(), cause.to_string());
        }
        let report = self.site.last_report();
        failure.checks = report.map(|it| causes::problems_as_checks(it, self.cause.as_ref())).unwrap_or_default();
        pass.found.insert(self.key.clone(), failure);
    }
}

/// Failures, grouped by the result of `grouping_cause`.
type FailuresByCause<'a> = BTreeMap<Option<Cause>, Vec<Failure<'a>>>;

/// The rate limits on individual alerts.
#[derive(Clone, Default)]
struct AlertRateLimits {
    fleet: TokenBucket,
    sites: BTreeMap<String, TokenBucket>,
}

impl AlertRateLimits {
    fn try_take_for_site(&mut self, site: &str, now: Instant) -> bool {
        self.sites.entry(site.to_owned()).or_default().try_take(SITE_CAUSE_RATE, now)
    }
}

#[derive(Default)]
pub(super) struct UnhealthySites {
    /// The keys of the individual alerts that are waiting for the `for` delay to end.
    pending: BTreeSet<String>,
    /// The keys of the failures that are covered by a group alert.
    grouped: BTreeSet<String>,
    /// The rate limits. An alert counts against these limits only when it opens. A failure therefore does not count if
    /// it ends or joins a group before its alert opens.
    allowances: AlertRateLimits,
}

impl UnhealthySites {
    /// Counts the alerts that have opened since the last call against the rate limits.
    pub(super) fn charge_opened_alerts_to_rate_limits(&mut self, now: Instant, queue: &Queue<'_>) {
        for key in self.pending.extract_if(.., |key| queue.has_alert(key)) {
            self.allowances.fleet.try_take(INDIVIDUAL_ALERT_RATE, now);
            self.allowances.try_take_for_site(site_of_key(&key), now);
        }
    }

    pub(super) fn observe(&mut self, pass: &mut SiteScan<'_>, sites: &[SiteState]) {
        let mut open: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        pass.open_alert_keys(SITE_PREFIX).for_each(|key| open.entry(site_of_key(key)).or_default().push(key));
        let mut unreported = FailuresByCause::new();
        for site in sites {
            for failure in observe_site(pass, site, &open.remove(site.name.as_str()).unwrap_or_default()) {
                unreported.entry(failure.cause.as_ref().map(grouping_cause)).or_default().push(failure);
            }
        }
        open.into_values().flatten().for_each(|key| pass.resolve(key, Some(UNMONITORED_REMARK)));
        let (individual, mut groups) = self.split_off_groups(pass, unreported);
        for failure in self.report_within_limits(pass, individual) {
            let cause = failure.cause.as_ref().map(grouping_cause).filter(|it| groups.contains_key(&Some(it.clone())));
            groups.entry(cause).or_default().push(failure);
        }
        self.grouped = groups.values().flatten().map(|failure| failure.key.clone()).collect();
        if groups.values().any(|failures| failures.len() <= INDIVIDUAL_ALERTS_MAX) {
            pass.timers.push(pass.now + GROUP_SPLIT_INTERVAL);
        }
        groups.iter().for_each(|(cause, failures)| report_group(pass, cause.as_ref(), failures));
        let is_any_failing = sites.iter().any(|site| site.live_health() == Health::Failing);
        pass.resolve_other_groups(GROUP_PREFIX, is_any_failing.then_some(REPLACED_REMARK));
    }

    /// Splits the failures into those that may get individual alerts and those that are reported in groups.
    fn split_off_groups<'a>(
        &self,
        pass: &SiteScan<'_>,
        unreported: FailuresByCause<'a>,
    ) -> (Vec<Failure<'a>>, FailuresByCause<'a>) {
        let open: BTreeSet<&str> =
            pass.open_alert_keys(GROUP_PREFIX).filter_map(|key| Some(key.rsplit_once('/')?.0)).collect();
        let is_open = |cause: &Option<Cause>| open.contains(group_name(cause.as_ref()).as_str());
        let mut causes: Vec<_> = unreported.into_iter().collect();
        causes.sort_by_cached_key(|(cause, failures)| Reverse((is_open(cause), failures.len())));
        let (mut individual, mut groups, mut scattered) = (Vec::new(), FailuresByCause::new(), Vec::new());
        for (cause, mut failures) in causes {
            // A new leader does not know which sites are in an open group, so it assumes that the group includes every
            // site with the group's cause.
            let is_inherited = pass.is_starting && is_open(&cause);
            let is_member = |failure: &Failure<'_>| is_inherited || self.grouped.contains(&failure.key);
            failures.retain(|failure| failure.is_reported_on_current_connection() || is_member(failure));
            let is_widespread = is_inherited || failures.len() > INDIVIDUAL_ALERTS_MAX;
            // Count the sites that are not in the group yet, because they may need individual alerts. Once the group's
            // message has been sent, an individual alert is the only way for the receiver to learn about such a site.
            let new = failures.iter().filter(|failure| !is_member(failure)).count();
            if !is_widespread || is_open(&cause) && new <= INDIVIDUAL_ALERTS_MAX {
                individual.extend(failures.extract_if(.., |failure| !is_member(failure)));
            }
            if !is_widespread {
                scattered.extend(failures);
            } else if !failures.is_empty() {
                let cause = cause.filter(|_| groups.len() < CAUSE_GROUPS_MAX);
                groups.entry(cause).or_default().extend(failures);
            }
        }
        // After a large outage, the sites that are still failing get individual alerts as soon as their number is small
        // enough.
        let is_inherited = pass.is_starting && is_open(&None);
        if is_inherited {
            scattered.extend(individual.extract_if(.., |failure| !self.pending.contains(&failure.key)));
        }
        if is_inherited || scattered.len() > INDIVIDUAL_ALERTS_MAX {
            groups.entry(None).or_default().extend(scattered);
        } else {
            individual.extend(scattered.into_iter().filter(Failure::is_reported_on_current_connection));
        }
        groups.retain(|_, failures| !failures.is_empty());
        (individual, groups)
    }

    /// Reports as many failures individually as the rate limits allow, and returns the others.
    fn report_within_limits<'a>(
        &mut self,
        pass: &mut SiteScan<'_>,
        mut failures: Vec<Failure<'a>>,
    ) -> Vec<Failure<'a>> {
        // Sort the pending alerts first, so that their `for` delays keep running. New failures come next, and failures
        // that a group alert already covers come last.
        failures.sort_by_cached_key(|it| (!self.pending.contains(&it.key), self.grouped.contains(&it.key)));
        self.pending.clear();
        let (mut allowances, mut remaining) = (self.allowances.clone(), Vec::new());
        let mut added: BTreeMap<&str, usize> = BTreeMap::new();
        for mut failure in failures {
            let (site, open) = (failure.site, failure.open_at_site);
            let added = added.entry(&site.name).or_default();
            let has_space = open + *added < SITE_CAUSES_MAX;
            if failure.cause.is_some() && !(has_space && allowances.try_take_for_site(&site.name, pass.now)) {
                failure = Failure::new(site, None, open);
            }
            let is_counted = self.pending.contains(&failure.key) || pass.queue.has_alert(&failure.key);
            if !is_counted && !allowances.fleet.try_take(INDIVIDUAL_ALERT_RATE, pass.now) {
                remaining.push(failure);
                continue;
            }
            failure.report(pass);
            if !is_counted {
                *added += 1;
                self.pending.insert(failure.key);
            }
        }
        remaining
    }
}

/// Updates the `open` alerts of a site, and returns the site's failures that have no open alert.
fn observe_site<'a>(pass: &mut SiteScan<'_>, site: &'a SiteState, open: &[&str]) -> Vec<Failure<'a>> {
    let health = site.live_health();
    let mut failures = Vec::new();
    if let Some(stored) = site.report.as_ref().filter(|_| site.health() == Health::Failing) {
        failures.extend(alert_causes(pass, site, stored).into_iter().map(|it| Failure::new(site, it, open.len())));
        let is_crowded = causes::is_crowded(&stored.report);
        let hidden: Vec<_> = causes::causes_on_failed_nodes(stored).map(|it| site_key(&site.name, Some(&it))).collect();
        open.iter().filter(|key| is_crowded || hidden.iter().any(|it| it == *key)).for_each(|key| pass.silence(key));
    }
    for failure in failures.extract_if(.., |failure| open.contains(&failure.key.as_str())) {
        if failure.is_reported_on_current_connection() {
            failure.report(pass);
        }
    }
    for key in open {
        let is_replaced = health == Health::Failing && *key == site_key(&site.name, None);
        if health == Health::Unknown {
            pass.silence(key)
        } else {
            pass.resolve(key, is_replaced.then_some(REPLACED_REMARK))
        }
    }
    failures
}

/// Returns the causes of a failing site. A `None` entry represents the causes that are covered by the alert for the
/// whole site.
fn alert_causes(pass: &SiteScan<'_>, site: &SiteState, stored: &StoredReport) -> BTreeSet<Option<Cause>> {
    if !pass.is_upgraded {
        return BTreeSet::from([None]);
    }
    let covered_until_ms =
        pass.queue.alert(&site_key(&site.name, None)).map(|alert| alert.known.started_at_ms + CLOCK_TOLERANCE_MS);
    let is_separate = |cause: &Cause| {
        !covered_until_ms.is_some_and(|until_ms| causes::cause_existed_at_time(stored, cause, until_ms))
            || pass.queue.has_alert(&site_key(&site.name, Some(cause)))
    };
    let listed = causes::listed_causes(&stored.report).into_iter().map(|cause| Some(cause).filter(is_separate));
    listed.chain(causes::has_unlisted_causes(&stored.report).then_some(None)).collect()
}

fn report_group(pass: &mut SiteScan<'_>, cause: Option<&Cause>, failures: &[Failure<'_>]) {
    let names: BTreeSet<&str> = failures.iter().map(|failure| failure.site.name.as_str()).collect();
    let names = Vec::from_iter(names);
    let mut group = pass.failure(SOURCE, describe_sites(names.len(), "unhealthy"), &[]);
    group.checks.push(critical_check(SOURCE, "", list_names(&names, SITES_LISTED_MAX)));
    if let Some(cause) = cause {
        group.subject.push_str(&format!(": {}", cause.description()));
        group.labels.insert("cause".to_owned(), cause.to_string());
        let example = failures.first().and_then(|first| Some((first.site.last_report()?, first.cause.as_ref())));
        group.checks.extend(example.and_then(|(report, cause)| causes::problems_as_checks(report, cause).pop()));
    }
    pass.report_group(&group_name(cause), names.len(), group);
}
