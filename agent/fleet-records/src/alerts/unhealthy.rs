//! The `unhealthy-sites` alert source.
//!
//! A cause is a reason why a site is unhealthy, such as a failing service. Normally, each cause at each site gets its
//! own alert. If that would open too many alerts, or open them too fast, a broader alert is used instead. The table
//! lists the four kinds of alert, from most to least specific.
//!
//! | Alert | Key | Used when |
//! |---|---|---|
//! | One cause at one site | `unhealthy-site/SITE/CAUSE` | The limits allow it |
//! | One site | `unhealthy-site/SITE` | The site's report omits causes, or the site exceeds the per-site limits |
//! | One cause | `unhealthy-sites/CAUSE/DIGITS` | Many sites fail together for the same cause |
//! | The fleet | `unhealthy-sites/DIGITS` | No other alert covers a failure |
//!
//! The first two are individual alerts, and the last two are group alerts. `DIGITS` is 1 for a group of 1-9 sites, 2
//! for 10-99 sites, and so on.
//!
//! Version 0.7 stored only "One site" and "The fleet" alerts, and such a "One site" alert may still be open. The causes
//! that existed when it opened have already been reported, so they do not get new alerts of their own.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use agent_compat::sort::CompactSort;
use agent_core::Instant;
use agent_core::digest::Digest;
use agent_core::token_bucket::{Rate, TokenBucket};
use agent_monitor_rules::alert::queue::Queue;

use super::causes::{self, grouping_key};
use super::group_alerts::{SITES_LISTED_MAX, describe_sites, format_name_list};
use super::{
    AlertScan, GROUP_ALERT_RECHECK_INTERVAL, INDIVIDUAL_ALERT_RATE, INDIVIDUAL_ALERTS_MAX, NO_LONGER_MONITORED_REMARK,
    critical_check,
};
use crate::report::{Health, ProblemCause, SiteOverview, StoredReport};

const ALERT_SOURCE_NAME: &str = "unhealthy-sites";
const SITE_ALERT_KEY_PREFIX: &str = "unhealthy-site/";
const GROUP_ALERT_KEY_PREFIX: &str = "unhealthy-sites/";

/// Limits how fast one site can open new alerts that name a specific cause.
const PER_SITE_ALERT_RATE: Rate = Rate { per_second: 1.0 / 600.0, burst: 5.0 };

/// The maximum number of causes at one site that can each have their own open alert.
const CAUSE_ALERTS_PER_SITE_MAX: usize = 10;

/// The maximum number of causes that get their own group alert. Any further causes share one fleet-wide alert.
const PER_CAUSE_GROUP_ALERTS_MAX: usize = 10;

/// The tolerated difference between the clocks of two servers.
///
/// When an alert opens for a whole site, the failures that the site already has get no alerts of their own. To find
/// those failures, the start time of each cause is compared with that of the alert. Different servers may have recorded
/// the two times. So a cause that seems up to this much newer than the alert still counts as already present.
const CLOCK_SKEW_TOLERANCE_MS: u64 = 1000;

/// The reason given in a recovery message if the sites are still unhealthy, but other alerts now report their problems.
const ALERT_REPLACED_REMARK: &str = "other alerts cover the remaining problems";

/// Returns a short digest of a cause for use in an alert key, because the length of a key is limited.
fn cause_id(cause: &ProblemCause) -> String {
    Digest::of(cause.to_string().as_bytes()).hex()[..16].to_owned()
}

fn site_alert_key(site: &str, cause: Option<&ProblemCause>) -> String {
    cause.map_or_else(
        || format!("{SITE_ALERT_KEY_PREFIX}{site}"),
        |cause| format!("{SITE_ALERT_KEY_PREFIX}{site}/{}", cause_id(cause)),
    )
}

fn site_of_key(key: &str) -> &str {
    key[SITE_ALERT_KEY_PREFIX.len()..].split('/').next().unwrap_or_default()
}

fn group_alert_name(cause: Option<&ProblemCause>) -> String {
    cause.map_or_else(|| ALERT_SOURCE_NAME.to_owned(), |cause| format!("{GROUP_ALERT_KEY_PREFIX}{}", cause_id(cause)))
}

/// A failure at one site, usually with one specific `cause`. A failure whose `cause` is `None` is a catch-all for all
/// of the site's problems that have no alert of their own.
struct SiteFailure<'a> {
    key: String,
    site: &'a SiteOverview,
    cause: Option<ProblemCause>,
    /// The number of the site's open alerts.
    open_at_site: usize,
}

impl<'a> SiteFailure<'a> {
    fn new(site: &'a SiteOverview, cause: Option<ProblemCause>, open_at_site: usize) -> SiteFailure<'a> {
        SiteFailure { key: site_alert_key(&site.name, cause.as_ref()), site, cause, open_at_site }
    }

    /// Whether the site has reported the failure on its current connection.
    fn is_reported_on_current_connection(&self) -> bool {
        self.site.live_health() != Health::Unknown
    }

    fn record_alert(&self, pass: &mut AlertScan<'_>) {
        let name = &self.site.name;
        let mut failure =
            pass.failure_observation(ALERT_SOURCE_NAME, format!("site {name} is unhealthy"), &[("site", name)]);
        if let Some(cause) = &self.cause {
            failure.subject.push_str(&format!(": {}", cause.description()));
            failure.labels.insert("cause".to_owned(), cause.to_string());
        }
        let report = self.site.last_report();
        failure.checks =
            report.map(|it| causes::problems_as_affected_checks(it, self.cause.as_ref())).unwrap_or_default();
        pass.found.insert(self.key.clone(), failure);
    }
}

/// Failures, grouped by cause. The key `None` holds the failures that are not reported under a specific cause. Failed
/// nodes count as one cause, whatever their names: see `grouping_key`.
type FailuresByCause<'a> = BTreeMap<Option<ProblemCause>, Vec<SiteFailure<'a>>>;

/// The rate limits on opening alerts that are about a single site. Group alerts are not limited.
#[derive(Clone, Default)]
struct AlertRateLimits {
    fleet: TokenBucket,
    sites: BTreeMap<String, TokenBucket>,
}

impl AlertRateLimits {
    fn try_take_site_permit(&mut self, site: &str, now: Instant) -> bool {
        self.sites.entry(site.to_owned()).or_default().try_take(PER_SITE_ALERT_RATE, now)
    }
}

#[derive(Default)]
pub(super) struct UnhealthySites {
    /// The keys of the single-site alerts that are not open yet, because the notifier's `for` delay has not ended.
    pending: BTreeSet<String>,
    /// The failures that a group alert covers, so that they have no alert of their own. Each is identified by its
    /// `SiteFailure::key`.
    grouped: BTreeSet<String>,
    /// The rate limits on opening alerts. Only an alert that actually opens is counted. A failure that ends early or
    /// joins a group alert costs nothing.
    allowances: AlertRateLimits,
}

impl UnhealthySites {
    /// Counts each newly opened alert against the rate limits. An alert is new if it has opened since the last call.
    pub(super) fn update_rate_limits(&mut self, now: Instant, queue: &Queue<'_>) {
        for key in self.pending.extract_if(.., |key| queue.has_alert(key)) {
            self.allowances.fleet.try_take(INDIVIDUAL_ALERT_RATE, now);
            self.allowances.try_take_site_permit(site_of_key(&key), now);
        }
    }

    pub(super) fn observe(&mut self, pass: &mut AlertScan<'_>, sites: &[SiteOverview]) {
        let mut open: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        pass.keys_of_open_alerts(SITE_ALERT_KEY_PREFIX)
            .for_each(|key| open.entry(site_of_key(key)).or_default().push(key));
        let mut unreported = FailuresByCause::new();
        for site in sites {
            for failure in update_alerts_of_site(pass, site, &open.remove(site.name.as_str()).unwrap_or_default()) {
                unreported.entry(failure.cause.as_ref().map(grouping_key)).or_default().push(failure);
            }
        }
        open.into_values().flatten().for_each(|key| pass.resolve_alert(key, Some(NO_LONGER_MONITORED_REMARK)));
        let (individual, mut groups) = self.partition_failures(pass, unreported);
        for failure in self.record_individual_alerts(pass, individual) {
            let cause = failure.cause.as_ref().map(grouping_key).filter(|it| groups.contains_key(&Some(it.clone())));
            groups.entry(cause).or_default().push(failure);
        }
        self.grouped = groups.values().flatten().map(|failure| failure.key.clone()).collect();
        if groups.values().any(|failures| failures.len() <= INDIVIDUAL_ALERTS_MAX) {
            pass.timers.push(pass.now + GROUP_ALERT_RECHECK_INTERVAL);
        }
        groups.iter().for_each(|(cause, failures)| record_unhealthy_sites(pass, cause.as_ref(), failures));
        let is_any_failing = sites.iter().any(|site| site.live_health() == Health::Failing);
        pass.resolve_stale_group_alerts(GROUP_ALERT_KEY_PREFIX, is_any_failing.then_some(ALERT_REPLACED_REMARK));
    }

    /// Splits the failures into those that may get individual alerts and those that are reported in groups.
    fn partition_failures<'a>(
        &self,
        pass: &AlertScan<'_>,
        unreported: FailuresByCause<'a>,
    ) -> (Vec<SiteFailure<'a>>, FailuresByCause<'a>) {
        let open: BTreeSet<&str> =
            pass.keys_of_open_alerts(GROUP_ALERT_KEY_PREFIX).filter_map(|key| Some(key.rsplit_once('/')?.0)).collect();
        let is_open = |cause: &Option<ProblemCause>| open.contains(group_alert_name(cause.as_ref()).as_str());
        let mut causes: Vec<_> = unreported.into_iter().collect();
        causes.compact_sort_by_cached_key(|(cause, failures)| Reverse((is_open(cause), failures.len())));
        let mut individual = Vec::new();
        let mut groups = FailuresByCause::new();
        let mut scattered = Vec::new();
        for (cause, mut failures) in causes {
            // A former leader may have opened a group alert for this cause, and the new leader does not know which
            // sites were in that group. While the sites are still reconnecting, assume that every site with this cause
            // was in it.
            let is_inherited = pass.sites_may_be_reconnecting && is_open(&cause);
            let is_member = |failure: &SiteFailure<'_>| is_inherited || self.grouped.contains(&failure.key);
            failures.retain(|failure| failure.is_reported_on_current_connection() || is_member(failure));
            let is_widespread = is_inherited || failures.len() > INDIVIDUAL_ALERTS_MAX;
            // If the group's alert has already been sent, a site that joins the group now would go unnoticed. Count
            // such sites, and give them their own alerts if there are few enough.
            let new = failures.iter().filter(|failure| !is_member(failure)).count();
            if !is_widespread || is_open(&cause) && new <= INDIVIDUAL_ALERTS_MAX {
                individual.extend(failures.extract_if(.., |failure| !is_member(failure)));
            }
            if !is_widespread {
                scattered.extend(failures);
            } else if !failures.is_empty() {
                let cause = cause.filter(|_| groups.len() < PER_CAUSE_GROUP_ALERTS_MAX);
                groups.entry(cause).or_default().extend(failures);
            }
        }
        // Near the end of a large outage, a cause may affect too few sites to keep its own group alert. `scattered`
        // holds the failures that were in such groups. If there are only a few in total, each gets its own alert.
        // Otherwise they share the fleet-wide alert, which is the group `None`.
        //
        // A new leader may find the fleet-wide alert already open, and cannot know which failures it was for. While the
        // sites reconnect, the leader therefore puts both `scattered` and `individual` into that alert. A failure stays
        // in `individual` only if its own alert is already waiting for the `for` delay.
        let is_inherited = pass.sites_may_be_reconnecting && is_open(&None);
        if is_inherited {
            scattered.extend(individual.extract_if(.., |failure| !self.pending.contains(&failure.key)));
        }
        if is_inherited || scattered.len() > INDIVIDUAL_ALERTS_MAX {
            groups.entry(None).or_default().extend(scattered);
        } else {
            individual.extend(scattered.into_iter().filter(SiteFailure::is_reported_on_current_connection));
        }
        groups.retain(|_, failures| !failures.is_empty());
        (individual, groups)
    }

    /// Gives each failure an individual alert while the rate limits allow it. Returns the failures that got no alert.
    fn record_individual_alerts<'a>(
        &mut self,
        pass: &mut AlertScan<'_>,
        mut failures: Vec<SiteFailure<'a>>,
    ) -> Vec<SiteFailure<'a>> {
        // The rate limits may not allow an alert for every failure, so handle the failures in this order:
        //
        // 1. Failures whose alert is already waiting for the notifier's `for` delay. Skipping one would restart its
        //    delay.
        // 2. New failures.
        // 3. Failures that a group alert already covers.
        failures.compact_sort_by_cached_key(|it| (!self.pending.contains(&it.key), self.grouped.contains(&it.key)));
        self.pending.clear();
        let mut allowances = self.allowances.clone();
        let mut remaining = Vec::new();
        let mut added: BTreeMap<&str, usize> = BTreeMap::new();
        for mut failure in failures {
            let site = failure.site;
            let open = failure.open_at_site;
            let added = added.entry(&site.name).or_default();
            let has_space = open + *added < CAUSE_ALERTS_PER_SITE_MAX;
            if failure.cause.is_some() && !(has_space && allowances.try_take_site_permit(&site.name, pass.now)) {
                failure = SiteFailure::new(site, None, open);
            }
            let is_counted = self.pending.contains(&failure.key) || pass.queue.has_alert(&failure.key);
            if !is_counted && !allowances.fleet.try_take(INDIVIDUAL_ALERT_RATE, pass.now) {
                remaining.push(failure);
                continue;
            }
            failure.record_alert(pass);
            if !is_counted {
                *added += 1;
                self.pending.insert(failure.key);
            }
        }
        remaining
    }
}

/// Updates a site's open alerts. `open` holds the keys of those alerts. Returns the site's failures that have no open
/// alert.
fn update_alerts_of_site<'a>(pass: &mut AlertScan<'_>, site: &'a SiteOverview, open: &[&str]) -> Vec<SiteFailure<'a>> {
    let health = site.live_health();
    let mut failures = Vec::new();
    if let Some(stored) = site.report.as_ref().filter(|_| site.health() == Health::Failing) {
        failures.extend(
            causes_needing_alerts(pass, site, stored).into_iter().map(|it| SiteFailure::new(site, it, open.len())),
        );
        let is_crowded = causes::may_have_truncated_causes(&stored.report);
        let hidden: Vec<_> =
            causes::causes_hidden_by_node_failure(stored).map(|it| site_alert_key(&site.name, Some(&it))).collect();
        open.iter()
            .filter(|key| is_crowded || hidden.iter().any(|it| it == *key))
            .for_each(|key| pass.leave_alert_unchanged(key));
    }
    for failure in failures.extract_if(.., |failure| open.contains(&failure.key.as_str())) {
        if failure.is_reported_on_current_connection() {
            failure.record_alert(pass);
        }
    }
    for key in open {
        let is_replaced = health == Health::Failing && *key == site_alert_key(&site.name, None);
        if health == Health::Unknown {
            pass.leave_alert_unchanged(key)
        } else {
            pass.resolve_alert(key, is_replaced.then_some(ALERT_REPLACED_REMARK))
        }
    }
    failures
}

/// Returns the causes for which a failing site needs an alert. A `None` entry means that the site also needs a
/// catch-all alert for its remaining causes.
fn causes_needing_alerts(
    pass: &AlertScan<'_>,
    site: &SiteOverview,
    stored: &StoredReport,
) -> BTreeSet<Option<ProblemCause>> {
    let covered_until_ms = pass
        .queue
        .alert(&site_alert_key(&site.name, None))
        .map(|alert| alert.known.started_at_ms + CLOCK_SKEW_TOLERANCE_MS);
    let is_separate = |cause: &ProblemCause| {
        !covered_until_ms.is_some_and(|until_ms| causes::cause_existed_at_time(stored, cause, until_ms))
            || pass.queue.has_alert(&site_alert_key(&site.name, Some(cause)))
    };
    let listed = causes::causes_in_report(&stored.report).into_iter().map(|cause| Some(cause).filter(is_separate));
    listed.chain(causes::may_have_unlisted_causes(&stored.report).then_some(None)).collect()
}

fn record_unhealthy_sites(pass: &mut AlertScan<'_>, cause: Option<&ProblemCause>, failures: &[SiteFailure<'_>]) {
    let names: BTreeSet<&str> = failures.iter().map(|failure| failure.site.name.as_str()).collect();
    let names = Vec::from_iter(names);
    let mut group = pass.failure_observation(ALERT_SOURCE_NAME, describe_sites(names.len(), "unhealthy"), &[]);
    group.checks.push(critical_check(ALERT_SOURCE_NAME, "", format_name_list(&names, SITES_LISTED_MAX)));
    if let Some(cause) = cause {
        group.subject.push_str(&format!(": {}", cause.description()));
        group.labels.insert("cause".to_owned(), cause.to_string());
        let example = failures.first().and_then(|first| Some((first.site.last_report()?, first.cause.as_ref())));
        group
            .checks
            .extend(example.and_then(|(report, cause)| causes::problems_as_affected_checks(report, cause).pop()));
    }
    pass.record_failing_site_group(&group_alert_name(cause), names.len(), group);
}
