//! The health gate of one rollout stage. Its timers decide when a member site has failed, and when the stage has
//! passed.
//!
//! A site can look healthy without having tried the revision. For example, a revision changes only a shop's cash
//! registers, and they are all switched off. So the gate looks at which sites are *testing* the revision. That means
//! that at least one of the affected nodes is up and runs the revision.
//!
//! Enough sites must be testing for the policy's whole wait time. If their nodes shut down, the wait is canceled. It
//! starts over once enough sites are testing again.
//!
//! After the wait, the gate asks every member for a new report. Existing reports can be minutes old, and a dead site
//! counts as online until its connection times out.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::duration::format_ms;
use agent_core::Instant;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::UnixMs;
use agent_fleet_records::report::Report;
use agent_fleet_records::rollout::{Activity, Policy, Rollout, RolloutMember};

use super::health::{MemberCondition, RolloutSitesSummary, evaluate_report};
use super::selection::SiteFacts;

/// How long a site may be disconnected before the rollout counts it as failed. The sites of a failed hub server can
/// need 100 seconds to move to the other servers.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// How long the rollout tolerates a new problem at a site. After that, the site counts as failed. The rollout's wait
/// time applies instead if it is shorter.
const NEW_PROBLEM_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The delay before a request for a site's report is retried.
const REPORT_REQUEST_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A stage passes only if enough of its members have really tried the revision, by running it on their affected nodes.
/// This constant sets the required share: one member in 10.
///
/// Members that can never do so, for example because they have no affected nodes, are left out of this calculation.
const MEMBERS_PER_TESTING_SITE: usize = 10;

/// Results from earlier in the rollout that can help a stage to pass its gate.
///
/// A gate needs a minimum number of sites that are testing the revision now. The sites counted here have tested it
/// before, and can be added to that number.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EarlierTestResults {
    /// The number of sites that have passed the gates of earlier stages.
    pub passed_sites: usize,
    /// The number of failures in this stage that an operator has accepted by resuming the rollout.
    pub accepted_failures: usize,
}

/// A request for a new report from a site. Pass this value to `Controller::record_requested_report`, together with the
/// site's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportRequest {
    /// The site to request the report from.
    pub site: String,
    /// The `HealthGate::opened_at` of the gate that made this request. The response can arrive after that gate was
    /// reset or replaced. The times then differ, and the response is ignored.
    pub(super) opened_at: Instant,
    pub(super) stage: usize,
}

/// Before a stage passes, each site is asked for a fresh report to confirm that it is still healthy. This is the state
/// of that request for one site.
#[derive(Clone, Debug, Default)]
enum ReportRequestState {
    #[default]
    NotAsked,
    InFlight,
    Received(Box<Report>),
    /// The site did not respond, or was still updating. It is asked again at this time.
    RetryAt(Instant),
    Confirmed,
}

struct TrackedMember {
    /// Whether the member belongs to the gate's stage, and not to an earlier one.
    is_in_stage: bool,
    condition: MemberCondition,
    /// When the site entered its current kind of condition, such as `Silent`. A change in only the condition's text
    /// does not reset this time.
    since: Instant,
    /// Since when the site has been updating, unhealthy or silent without a break. The rollout's timeout for this site
    /// is measured from this time.
    ///
    /// It starts as the time at which the gate first sees the site. It moves forward while the site is `Healthy`,
    /// `Untested` or `Untestable`.
    unhealthy_since: Instant,
    /// When the site's affected nodes started to run the revision. `None` if none of them has started yet, or if they
    /// have stopped again, for example because they were switched off.
    tested_since: Option<Instant>,
    /// Whether the latest report request to the member got no response.
    is_unresponsive: bool,
    confirmation: ReportRequestState,
}

/// The health gate that the current stage must pass before the rollout continues. Its state is only in the leader's
/// memory.
pub(super) struct HealthGate {
    stage: usize,
    is_last_stage: bool,
    revision: RevisionId,
    policy: Policy,
    /// When the gate was created. `cancel_wait` sets it to the current time, so that responses to earlier report
    /// requests are ignored.
    opened_at: Instant,
    /// When the stage's wait time (`Policy::wait_ms`) started, on the monotonic clock and on the wall clock.
    wait_since: Option<(Instant, UnixMs)>,
    /// The tracked state of each site in the rollout that has not failed, by site name.
    watches: BTreeMap<String, TrackedMember>,
}

impl HealthGate {
    pub(super) fn new(rollout: &Rollout, now: Instant) -> HealthGate {
        let Rollout { stage, to: revision, policy, .. } = *rollout;
        let is_last_stage = stage + 1 == rollout.stages.len();
        HealthGate {
            stage,
            is_last_stage,
            revision,
            policy,
            opened_at: now,
            wait_since: None,
            watches: BTreeMap::new(),
        }
    }

    pub(super) fn has_wait_started(&self) -> bool {
        self.wait_since.is_some()
    }

    pub(super) fn wait_end_ms(&self) -> Option<UnixMs> {
        self.wait_since.map(|(_, wall_ms)| wall_ms + self.policy.wait_ms)
    }

    /// Evaluates a member's latest report, and updates the member's timers. Returns its `MemberCondition`, or an error
    /// with the reason if the member has just failed. Do not call this for a member that has already failed.
    pub(super) fn evaluate_member(
        &mut self,
        now: Instant,
        (site, member): (&str, &RolloutMember),
        facts: &SiteFacts,
        peers: RolloutSitesSummary,
    ) -> Result<MemberCondition, String> {
        let mut watch =
            self.watches.remove(site).unwrap_or_else(|| TrackedMember::new(now, member.stage == self.stage));
        let has_had_its_time = !watch.is_in_stage
            || matches!(watch.condition, MemberCondition::Untestable(_))
            || watch.condition == MemberCondition::Updating
                && self.member_failure_deadline(&watch).is_some_and(|at| at <= now);
        // A new lictor release takes effect only when the nodes restart, and they may restart only inside the
        // maintenance window. So a site can have applied the revision and still be waiting for its window.
        //
        // The release may come from this revision. Or the site was in the middle of an earlier update when it joined
        // the rollout, and that update may have contained a release.
        let may_wait_to_restart = peers.has_new_release || member.baseline.was_stuck;
        let judge = |report: Option<&Report>| match evaluate_report(&member.baseline, self.revision, report, peers) {
            MemberCondition::Updating
                if facts.is_outside_window
                    && report.is_some_and(|of| of.applied != self.revision || may_wait_to_restart) =>
            {
                MemberCondition::Untested("it is outside its maintenance window".to_owned())
            }
            MemberCondition::Updating
                if member.baseline.was_stuck && has_had_its_time && peers.can_any_site_test_revision() =>
            {
                MemberCondition::Untestable("it could not run the stable revision on all nodes either".to_owned())
            }
            other => other,
        };
        let mut condition = judge(facts.report.as_deref());
        if let ReportRequestState::Received(report) = &watch.confirmation {
            watch.confirmation = match judge(Some(report)) {
                MemberCondition::Unhealthy(reason) | MemberCondition::Rejected(reason) => return Err(reason),
                MemberCondition::Healthy => ReportRequestState::Confirmed,
                MemberCondition::Untested(_) | MemberCondition::Untestable(_) => {
                    watch.tested_since = None;
                    ReportRequestState::Confirmed
                }
                MemberCondition::Updating | MemberCondition::Silent => {
                    ReportRequestState::RetryAt(now + REPORT_REQUEST_RETRY_DELAY)
                }
            };
        }
        if watch.is_unresponsive {
            condition = MemberCondition::Silent;
        }
        watch.set_condition(now, condition.clone());
        // Time counts toward the stage's wait only while an affected node runs the revision, and `condition` does not
        // always show that. Suppose the revision affects only one node, and that node has failed. The site is then
        // `Unhealthy`, which would normally keep `tested_since` set, although the change runs nowhere. So check the
        // report as well.
        if facts.report.as_ref().is_some_and(|report| report.details.untested.is_some()) {
            watch.tested_since = None;
        }
        if self.member_failure_deadline(&watch).is_some_and(|at| at <= now) {
            return Err(self.failure_reason(watch));
        }
        self.watches.insert(site.to_owned(), watch);
        Ok(condition)
    }

    /// Stops tracking a site. Call this once the site's failure has been written to Raft, or if the site no longer
    /// takes part in the rollout.
    pub(super) fn remove(&mut self, site: &str) {
        self.watches.remove(site);
    }

    /// Records the result of the report request `probe`. `None` means that the site did not respond.
    pub(super) fn record_requested_report(&mut self, now: Instant, probe: &ReportRequest, report: Option<&Report>) {
        let is_ours = (probe.opened_at, probe.stage) == (self.opened_at, self.stage);
        let Some(watch) = self.watches.get_mut(&probe.site).filter(|_| is_ours) else { return };
        watch.is_unresponsive = report.is_none();
        watch.confirmation = match report {
            Some(report) => ReportRequestState::Received(Box::new(report.clone())),
            None => ReportRequestState::RetryAt(now + REPORT_REQUEST_RETRY_DELAY),
        };
    }

    /// Runs the gate's checks, once all sites have been added to the stage. Returns what the stage is still waiting
    /// for, or `None` once the stage has passed.
    ///
    /// The result is [`Activity::Sites`] if too few members are testing the revision, for example because the nodes
    /// that it changes are switched off.
    pub(super) fn advance(
        &mut self,
        (now, wall_ms): (Instant, UnixMs),
        prior: EarlierTestResults,
        probes: &mut Vec<ReportRequest>,
    ) -> Option<Activity> {
        if self.wait_since.is_some_and(|(since, _)| !self.is_revision_tested_since(since, prior)) {
            self.cancel_wait(now);
        }
        if self.wait_since.is_none() {
            if !self
                .watches
                .values()
                .all(|watch| watch.tested_since.is_some() || watch.condition.reason_not_tested().is_some())
            {
                return Some(Activity::Updates);
            }
            if !self.is_revision_tested_since(now, prior) {
                return Some(Activity::Sites);
            }
        }
        let until = self.wait_since.get_or_insert((now, wall_ms)).0 + Duration::from_millis(self.policy.wait_ms);
        if now < until {
            return Some(Activity::Wait);
        }
        for (site, watch) in &mut self.watches {
            if watch.next_report_request_time(until).is_some_and(|at| at <= now) {
                watch.confirmation = ReportRequestState::InFlight;
                probes.push(ReportRequest { site: site.clone(), opened_at: self.opened_at, stage: self.stage });
            }
        }
        let has_passed = |watch: &TrackedMember| {
            matches!(watch.confirmation, ReportRequestState::Confirmed) && watch.has_acceptable_condition()
        };
        (!self.watches.values().all(has_passed)).then_some(Activity::Gate)
    }

    /// Whether enough sites have been testing the revision continuously since `start`. A site is testing the revision
    /// while at least one of its affected nodes runs that revision.
    ///
    /// Normally, only the sites of the current stage count. The sites that have passed earlier stages count too in two
    /// cases:
    ///
    /// - No site of this stage can test the revision.
    /// - This is the last stage. Passing it delivers the revision to no further stage, so earlier results are enough.
    fn is_revision_tested_since(&self, start: Instant, prior: EarlierTestResults) -> bool {
        let members = || self.watches.values().filter(|watch| watch.is_in_stage);
        let testable = members().filter(|watch| !matches!(watch.condition, MemberCondition::Untestable(_))).count();
        let tested = members().filter(|watch| watch.tested_since.is_some_and(|since| since <= start)).count();
        let passed = if self.is_last_stage || testable == 0 { prior.passed_sites } else { 0 };
        tested + prior.accepted_failures + passed >= testable.div_ceil(MEMBERS_PER_TESTING_SITE).max(1)
    }

    /// Whether at least one affected node of `site` runs the revision. Once the stage's wait time has begun, this must
    /// have been true for all of that time. The site may belong to any stage.
    pub(super) fn has_site_tested_revision(&self, site: &str) -> bool {
        let tested_since = self.watches.get(site).and_then(|watch| watch.tested_since);
        tested_since.is_some_and(|since| self.wait_since.is_none_or(|(start, _)| since <= start))
    }

    /// Resets the timer for the stage's wait time (`Policy::wait_ms`), so that the sites must stay healthy for that
    /// whole time again. Also discards the reports that were requested from the sites, and ignores the responses still
    /// in flight.
    pub(super) fn cancel_wait(&mut self, now: Instant) {
        (self.wait_since, self.opened_at) = (None, now);
        for watch in self.watches.values_mut() {
            (watch.confirmation, watch.is_unresponsive) = (ReportRequestState::NotAsked, false);
        }
    }

    /// Returns a message which says that the stage is waiting for sites to test the revision. If possible, the message
    /// names one site that has not tested it, and gives the reason.
    pub(super) fn describe_missing_tests(&self) -> String {
        let members = self.watches.iter().filter(|(_, watch)| watch.is_in_stage);
        let untested = members.filter_map(|(site, watch)| {
            Some((
                matches!(watch.condition, MemberCondition::Untestable(_)),
                site,
                watch.condition.reason_not_tested()?,
            ))
        });
        match untested.min() {
            None => "sites to test the revision".to_owned(),
            Some((false, site, reason)) => format!("sites to test the revision; {site} has not, because {reason}"),
            Some((true, site, reason)) => format!(
                "a site that can test the revision; {site} cannot, because {reason}; to go without a test, run \
                `lictor rollout undo` and apply the revision without -stages"
            ),
        }
    }

    /// The earliest deadline after `now`. There are deadlines for the end of the wait time, for marking a site as
    /// failed, and for requesting a site's report.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let until = self.wait_since.map(|(since, _)| since + Duration::from_millis(self.policy.wait_ms));
        let timers = self.watches.values().flat_map(|watch| {
            [self.member_failure_deadline(watch), until.and_then(|at| watch.next_report_request_time(at))]
        });
        timers.flatten().chain(until).filter(|at| *at > now).min()
    }

    /// How long the stage waits for a site that does not respond.
    pub(super) fn unresponsive_site_timeout(&self) -> Duration {
        RECONNECT_GRACE_PERIOD.min(Duration::from_millis(self.policy.timeout_ms))
    }

    /// Returns when a site will count as failed, if its condition stays the same. Returns `None` if that condition
    /// never leads to a failure.
    ///
    /// Two timers run, and the first to expire decides. One limits the time in the current condition, such as `Silent`,
    /// and restarts when the condition changes. The other is the rollout's timeout. It keeps running if the site
    /// alternates between `Silent` and `Unhealthy`, for example.
    fn member_failure_deadline(&self, watch: &TrackedMember) -> Option<Instant> {
        let timeout = watch.unhealthy_since + Duration::from_millis(self.policy.timeout_ms);
        let limit = match watch.condition {
            MemberCondition::Healthy | MemberCondition::Untested(_) | MemberCondition::Untestable(_) => return None,
            MemberCondition::Updating => return Some(timeout),
            MemberCondition::Rejected(_) => Duration::ZERO,
            MemberCondition::Unhealthy(_) => NEW_PROBLEM_GRACE_PERIOD.min(Duration::from_millis(self.policy.wait_ms)),
            MemberCondition::Silent => self.unresponsive_site_timeout(),
        };
        Some(timeout.min(watch.since + limit))
    }

    fn failure_reason(&self, watch: TrackedMember) -> String {
        match watch.condition {
            MemberCondition::Unhealthy(reason) | MemberCondition::Rejected(reason) => reason,
            MemberCondition::Silent if watch.tested_since.is_some() => {
                "stopped responding after it applied the revision".to_owned()
            }
            MemberCondition::Silent => "stopped responding after it was sent the revision".to_owned(),
            MemberCondition::Updating
            | MemberCondition::Healthy
            | MemberCondition::Untested(_)
            | MemberCondition::Untestable(_) => {
                format!("did not run the revision on all nodes within {}", format_ms(self.policy.timeout_ms))
            }
        }
    }
}

impl TrackedMember {
    fn new(now: Instant, is_in_stage: bool) -> TrackedMember {
        TrackedMember {
            is_in_stage,
            condition: MemberCondition::Updating,
            since: now,
            unhealthy_since: now,
            tested_since: None,
            is_unresponsive: false,
            confirmation: ReportRequestState::NotAsked,
        }
    }

    fn has_acceptable_condition(&self) -> bool {
        self.condition == MemberCondition::Healthy || self.condition.reason_not_tested().is_some()
    }

    fn set_condition(&mut self, now: Instant, condition: MemberCondition) {
        if self.has_acceptable_condition() {
            self.unhealthy_since = now;
        }
        if std::mem::discriminant(&self.condition) != std::mem::discriminant(&condition) {
            self.since = now;
        }
        match condition {
            MemberCondition::Healthy | MemberCondition::Unhealthy(_) => {
                self.tested_since = self.tested_since.or(Some(now))
            }
            MemberCondition::Untested(_) | MemberCondition::Untestable(_) => self.tested_since = None,
            MemberCondition::Updating | MemberCondition::Silent | MemberCondition::Rejected(_) => {}
        }
        self.condition = condition;
    }

    fn next_report_request_time(&self, wait_until: Instant) -> Option<Instant> {
        match self.confirmation {
            ReportRequestState::NotAsked => Some(wait_until),
            ReportRequestState::RetryAt(at) => Some(at),
            ReportRequestState::InFlight | ReportRequestState::Received(_) | ReportRequestState::Confirmed => None,
        }
    }
}
