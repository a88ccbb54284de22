//! The source `unhealthy-sites`. Each failure is reported in the most specific alert that the limits allow:
//!
//! | Alert | Key | Stands for |
//! |---|---|---|
//! | One cause at one site | `unhealthy-site/SITE/CAUSE` | |
//! | One site | `unhealthy-site/SITE` | The causes that the report omits, or that exceed the site's limits |
//! | One cause | `unhealthy-sites/CAUSE/DIGITS` | The sites that a widespread cause has hit together |
//! | The fleet | `unhealthy-sites/DIGITS` | All other failures |
//!
//! Version 0.7 has only the second and the fourth kind. An open alert for a site keeps standing for the causes that the
//! site had when the alert started, so an upgrade repeats no message about a site.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::causes::{self, shared_cause};
use super::group::{SITES_LISTED_MAX, describe_sites, list_names};
use super::{GROUP_SPLIT_INTERVAL, INDIVIDUAL_ALERT_RATE, INDIVIDUAL_ALERTS_MAX, Pass, UNMONITORED, critical_check};
use crate::Instant;
use crate::alert::queue::Queue;
use crate::digest::Digest;
use crate::fleet::report::{Cause, Health, SiteState, StoredReport};
use crate::token_bucket::{Rate, TokenBucket};

const SOURCE: &str = "unhealthy-sites";
const SITE_PREFIX: &str = "unhealthy-site/";
const GROUP_PREFIX: &str = "unhealthy-sites/";

/// The rate limit on one site's new alerts for single causes.
const SITE_CAUSE_RATE: Rate = Rate { per_second: 1.0 / 600.0, burst: 5.0 };

/// The maximum number of one site's open alerts for single causes.
const SITE_CAUSES_MAX: usize = 10;

/// The maximum number of causes that have a group of their own.
const CAUSE_GROUPS_MAX: usize = 10;

/// How much later than the start of an alert a cause may be dated, and still be its cause. Different servers record
/// the two times.
const CLOCK_TOLERANCE_MS: u64 = 1000;

/// The remark for an alert that ends although sites are still unhealthy.
const REPLACED: &str = "other alerts cover the remaining problems";

/// Identifies a cause in a key, whose length is limited.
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

/// One cause at one site. Without a cause, it stands for the site's other problems.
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
    fn is_live(&self) -> bool {
        self.site.live_health() != Health::Unknown
    }

    fn report(&self, pass: &mut Pass<'_>) {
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

/// Failures by their shared cause.
type FailuresByCause<'a> = BTreeMap<Option<Cause>, Vec<Failure<'a>>>;

/// The rate limits on individual alerts.
#[derive(Clone, Default)]
struct Allowances {
    fleet: TokenBucket,
    sites: BTreeMap<String, TokenBucket>,
}

impl Allowances {
    fn try_take_for_site(&mut self, site: &str, now: Instant) -> bool {
        self.sites.entry(site.to_owned()).or_default().try_take(SITE_CAUSE_RATE, now)
    }
}

#[derive(Default)]
pub(super) struct UnhealthySites {
    /// The keys of the individual alerts that wait for the `for` delay.
    pending: BTreeSet<String>,
    /// The keys of the failures that a group stands for.
    grouped: BTreeSet<String>,
    /// An alert counts when it opens, so a failure that ends or joins a group before then costs nothing.
    allowances: Allowances,
}

impl UnhealthySites {
    /// Counts the alerts that have opened since the last call against the rate limits.
    pub(super) fn count_opened_alerts(&mut self, now: Instant, queue: &Queue<'_>) {
        for key in self.pending.extract_if(.., |key| queue.has_alert(key)) {
            self.allowances.fleet.try_take(INDIVIDUAL_ALERT_RATE, now);
            self.allowances.try_take_for_site(site_of_key(&key), now);
        }
    }

    pub(super) fn observe(&mut self, pass: &mut Pass<'_>, sites: &[SiteState]) {
        let mut open: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        pass.open_keys(SITE_PREFIX).for_each(|key| open.entry(site_of_key(key)).or_default().push(key));
        let mut unreported = FailuresByCause::new();
        for site in sites {
            for failure in observe_site(pass, site, &open.remove(site.name.as_str()).unwrap_or_default()) {
                unreported.entry(failure.cause.as_ref().map(shared_cause)).or_default().push(failure);
            }
        }
        open.into_values().flatten().for_each(|key| pass.resolve(key, Some(UNMONITORED)));
        let (individual, mut groups) = self.split_off_groups(pass, unreported);
        for failure in self.report_within_limits(pass, individual) {
            let cause = failure.cause.as_ref().map(shared_cause).filter(|it| groups.contains_key(&Some(it.clone())));
            groups.entry(cause).or_default().push(failure);
        }
        self.grouped = groups.values().flatten().map(|failure| failure.key.clone()).collect();
        if groups.values().any(|failures| failures.len() <= INDIVIDUAL_ALERTS_MAX) {
            pass.timers.push(pass.now + GROUP_SPLIT_INTERVAL);
        }
        groups.iter().for_each(|(cause, failures)| report_group(pass, cause.as_ref(), failures));
        let is_any_failing = sites.iter().any(|site| site.live_health() == Health::Failing);
        pass.resolve_other_groups(GROUP_PREFIX, is_any_failing.then_some(REPLACED));
    }

    /// Returns the failures that may get individual alerts, and the groups of the others.
    fn split_off_groups<'a>(
        &self,
        pass: &Pass<'_>,
        unreported: FailuresByCause<'a>,
    ) -> (Vec<Failure<'a>>, FailuresByCause<'a>) {
        let open: BTreeSet<&str> =
            pass.open_keys(GROUP_PREFIX).filter_map(|key| Some(key.rsplit_once('/')?.0)).collect();
        let is_open = |cause: &Option<Cause>| open.contains(group_name(cause.as_ref()).as_str());
        let mut causes: Vec<_> = unreported.into_iter().collect();
        causes.sort_by_cached_key(|(cause, failures)| Reverse((is_open(cause), failures.len())));
        let (mut individual, mut groups, mut scattered) = (Vec::new(), FailuresByCause::new(), Vec::new());
        for (cause, mut failures) in causes {
            // A new leader does not know the members of an open group, and assumes that it has all sites of its cause.
            let is_inherited = pass.is_starting && is_open(&cause);
            let is_member = |failure: &Failure<'_>| is_inherited || self.grouped.contains(&failure.key);
            failures.retain(|failure| failure.is_live() || is_member(failure));
            let is_widespread = is_inherited || failures.len() > INDIVIDUAL_ALERTS_MAX;
            // Once the group's message is out, only an alert of its own tells the receiver about another site.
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
        // The sites that are left from a larger outage get their own alerts once they are few.
        let is_inherited = pass.is_starting && is_open(&None);
        if is_inherited {
            scattered.extend(individual.extract_if(.., |failure| !self.pending.contains(&failure.key)));
        }
        if is_inherited || scattered.len() > INDIVIDUAL_ALERTS_MAX {
            groups.entry(None).or_default().extend(scattered);
        } else {
            individual.extend(scattered.into_iter().filter(Failure::is_live));
        }
        groups.retain(|_, failures| !failures.is_empty());
        (individual, groups)
    }

    /// Reports as many failures individually as the rate limits allow, and returns the others.
    fn report_within_limits<'a>(&mut self, pass: &mut Pass<'_>, mut failures: Vec<Failure<'a>>) -> Vec<Failure<'a>> {
        // Running delays continue, and new failures have priority over those that a group has already reported.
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

/// Updates the `open` alerts of a site, and returns its failures that have no open alert.
fn observe_site<'a>(pass: &mut Pass<'_>, site: &'a SiteState, open: &[&str]) -> Vec<Failure<'a>> {
    let health = site.live_health();
    let mut failures = Vec::new();
    if let Some(stored) = site.report.as_ref().filter(|_| site.health() == Health::Failing) {
        failures.extend(alert_causes(pass, site, stored).into_iter().map(|it| Failure::new(site, it, open.len())));
        let is_crowded = causes::is_crowded(&stored.report);
        let hidden: Vec<_> = causes::causes_on_failed_nodes(stored).map(|it| site_key(&site.name, Some(&it))).collect();
        open.iter().filter(|key| is_crowded || hidden.iter().any(|it| it == *key)).for_each(|key| pass.silence(key));
    }
    for failure in failures.extract_if(.., |failure| open.contains(&failure.key.as_str())) {
        if failure.is_live() {
            failure.report(pass);
        }
    }
    for key in open {
        let is_replaced = health == Health::Failing && *key == site_key(&site.name, None);
        if health == Health::Unknown { pass.silence(key) } else { pass.resolve(key, is_replaced.then_some(REPLACED)) }
    }
    failures
}

/// Returns the causes of a failing site. `None` stands for the causes that belong to the alert for the whole site.
fn alert_causes(pass: &Pass<'_>, site: &SiteState, stored: &StoredReport) -> BTreeSet<Option<Cause>> {
    if !pass.is_upgraded {
        return BTreeSet::from([None]);
    }
    let covered_until_ms =
        pass.queue.alert(&site_key(&site.name, None)).map(|alert| alert.known.started_at_ms + CLOCK_TOLERANCE_MS);
    let is_separate = |cause: &Cause| {
        !covered_until_ms.is_some_and(|until_ms| causes::existed_at(stored, cause, until_ms))
            || pass.queue.has_alert(&site_key(&site.name, Some(cause)))
    };
    let listed = causes::listed_causes(&stored.report).into_iter().map(|cause| Some(cause).filter(is_separate));
    listed.chain(causes::has_unlisted_causes(&stored.report).then_some(None)).collect()
}

fn report_group(pass: &mut Pass<'_>, cause: Option<&Cause>, failures: &[Failure<'_>]) {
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
