//! The timers of one rollout stage. They decide when a member has failed, and when the stage has passed its gate.
//!
//! Reports can be minutes old, and a dead site counts as online until its connection times out. The gate therefore asks
//! every member for a new report once the wait time is over.
//!
//! The wait time counts only if enough members test the revision throughout that time. If the nodes of these members
//! shut down, the wait time restarts once enough members are testing the revision again.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::duration::format_ms;

use super::health::{Condition, Peers};
use super::policy::Policy;
use super::record::{Activity, Member, Rollout};
use super::selection::SiteFacts;
use crate::Instant;
use crate::fleet::desired::RevisionId;
use crate::fleet::report::Report;
use crate::state::tables::UnixMs;

/// How long a site may be disconnected before it fails. The sites of a failed hub server can need 100 seconds to move
/// to the other servers.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// How long a new problem may last before the member fails. The rollout's wait time applies instead if it is shorter.
const NEW_PROBLEM_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The delay before a member is asked for its report again.
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The minimum share of a stage's testable members that must test the revision, as 1 in N.
const MEMBERS_PER_TESTED_MEMBER_MAX: usize = 10;

/// The members that count as having tested the revision, although this gate does not observe their tests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PriorEvidence {
    /// The members that have passed earlier gates.
    pub passed: usize,
    /// The members of this stage whose failures an operator has accepted by resuming the rollout.
    pub accepted: usize,
}

/// A request for a new report from a site. Pass the probe back to the controller together with its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The site to ask.
    pub site: String,
    /// When the gate that sent this probe was opened. A gate uses this time to ignore the results of other gates'
    /// probes.
    pub(super) opened_at: Instant,
    pub(super) stage: usize,
}

/// The progress of one member through the gate.
#[derive(Clone, Debug, Default)]
enum MemberGateProgress {
    #[default]
    NotAsked,
    InFlight,
    Received(Box<Report>),
    /// The site did not respond, or was still updating.
    RetryAt(Instant),
    Confirmed,
}

struct MemberWatch {
    /// Whether the member belongs to the gate's stage, and not to an earlier one.
    is_in_stage: bool,
    condition: Condition,
    /// When the member entered its condition.
    since: Instant,
    /// When the member's condition last changed from healthy or untested to another condition. Initially, when the
    /// member was first observed.
    unhealthy_since: Instant,
    /// Since when the member has been testing the revision.
    tested_since: Option<Instant>,
    /// Whether the member's latest probe got no response.
    is_unresponsive: bool,
    confirmation: MemberGateProgress,
}

/// The state of the current stage in the leader's memory.
pub(super) struct Gate {
    stage: usize,
    is_last_stage: bool,
    revision: RevisionId,
    policy: Policy,
    /// When the gate was opened, or its wait time was last canceled.
    opened_at: Instant,
    /// The start of the wait time, on the monotonic clock and on the wall clock.
    wait_since: Option<(Instant, UnixMs)>,
    /// The members that have not failed.
    watches: BTreeMap<String, MemberWatch>,
}

impl Gate {
    pub(super) fn new(rollout: &Rollout, now: Instant) -> Gate {
        let Rollout { stage, to: revision, policy, .. } = *rollout;
        let is_last_stage = stage + 1 == rollout.stages.len();
        Gate { stage, is_last_stage, revision, policy, opened_at: now, wait_since: None, watches: BTreeMap::new() }
    }

    pub(super) fn has_started_wait(&self) -> bool {
        self.wait_since.is_some()
    }

    pub(super) fn wait_until_ms(&self) -> Option<UnixMs> {
        self.wait_since.map(|(_, wall_ms)| wall_ms + self.policy.wait_ms)
    }

    /// Updates a member that has not failed. Returns its condition, or the reason why it has now failed.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        (site, member): (&str, &Member),
        facts: &SiteFacts,
        peers: Peers,
    ) -> Result<Condition, String> {
        let mut watch = self.watches.remove(site).unwrap_or_else(|| MemberWatch::new(now, member.stage == self.stage));
        let has_had_its_time = !watch.is_in_stage
            || matches!(watch.condition, Condition::Untestable(_))
            || watch.condition == Condition::Updating && self.fails_at(&watch).is_some_and(|at| at <= now);
        // Once a site has applied the revision, the site needs its maintenance window only to restart its nodes. The
        // restart may be for a release in this revision, or for an earlier release.
        let may_wait_to_restart = peers.has_new_release || member.baseline.was_stuck;
        let judge = |report: Option<&Report>| match member.baseline.condition(self.revision, report, peers) {
            Condition::Updating
                if facts.is_outside_window
                    && report.is_some_and(|of| of.applied != self.revision || may_wait_to_restart) =>
            {
                Condition::Untested("it is outside its maintenance window".to_owned())
            }
            Condition::Updating
                if member.baseline.was_stuck && has_had_its_time && peers.can_others_test_revision() =>
            {
                Condition::Untestable("it could not run the stable revision on all nodes either".to_owned())
            }
            other => other,
        };
        let mut condition = judge(facts.report.as_deref());
        if let MemberGateProgress::Received(report) = &watch.confirmation {
            watch.confirmation = match judge(Some(report)) {
                Condition::Unhealthy(reason) | Condition::Rejected(reason) => return Err(reason),
                Condition::Healthy => MemberGateProgress::Confirmed,
                Condition::Untested(_) | Condition::Untestable(_) => {
                    watch.tested_since = None;
                    MemberGateProgress::Confirmed
                }
                Condition::Updating | Condition::Silent => MemberGateProgress::RetryAt(now + PROBE_RETRY_DELAY),
            };
        }
        if watch.is_unresponsive {
            condition = Condition::Silent;
        }
        watch.set_condition(now, condition.clone());
        // Reset `tested_since` if the report says that the revision is untested. Checking `condition` is not enough.
        // For example, if a site's only affected node has failed, the site's condition is `Unhealthy`, yet the site is
        // not testing the revision.
        if facts.report.as_ref().is_some_and(|report| report.details.untested.is_some()) {
            watch.tested_since = None;
        }
        if self.fails_at(&watch).is_some_and(|at| at <= now) {
            return Err(self.failure_reason(watch));
        }
        self.watches.insert(site.to_owned(), watch);
        Ok(condition)
    }

    /// Stops tracking a member whose failure is stored, or that no longer takes part in the rollout.
    pub(super) fn remove(&mut self, site: &str) {
        self.watches.remove(site);
    }

    /// Records the result of a probe. `None` means that the site did not respond.
    pub(super) fn record_probe_result(&mut self, now: Instant, probe: &Probe, report: Option<&Report>) {
        let is_ours = (probe.opened_at, probe.stage) == (self.opened_at, self.stage);
        let Some(watch) = self.watches.get_mut(&probe.site).filter(|_| is_ours) else { return };
        watch.is_unresponsive = report.is_none();
        watch.confirmation = match report {
            Some(report) => MemberGateProgress::Received(Box::new(report.clone())),
            None => MemberGateProgress::RetryAt(now + PROBE_RETRY_DELAY),
        };
    }

    /// Advances a stage that has all its members. Returns the activity that the stage is waiting for, or `None` once
    /// the stage has passed its gate. [`Activity::Sites`] means that too few members are testing the revision.
    pub(super) fn advance(
        &mut self,
        (now, wall_ms): (Instant, UnixMs),
        prior: PriorEvidence,
        probes: &mut Vec<Probe>,
    ) -> Option<Activity> {
        if self.wait_since.is_some_and(|(since, _)| !self.has_evidence_since(since, prior)) {
            self.cancel_wait(now);
        }
        if self.wait_since.is_none() {
            if !self
                .watches
                .values()
                .all(|watch| watch.tested_since.is_some() || watch.condition.missing_evidence().is_some())
            {
                return Some(Activity::Updates);
            }
            if !self.has_evidence_since(now, prior) {
                return Some(Activity::Sites);
            }
        }
        let until = self.wait_since.get_or_insert((now, wall_ms)).0 + Duration::from_millis(self.policy.wait_ms);
        if now < until {
            return Some(Activity::Wait);
        }
        for (site, watch) in &mut self.watches {
            if watch.probe_at(until).is_some_and(|at| at <= now) {
                watch.confirmation = MemberGateProgress::InFlight;
                probes.push(Probe { site: site.clone(), opened_at: self.opened_at, stage: self.stage });
            }
        }
        let has_passed = |watch: &MemberWatch| {
            matches!(watch.confirmation, MemberGateProgress::Confirmed) && watch.is_free_of_faults()
        };
        (!self.watches.values().all(has_passed)).then_some(Activity::Gate)
    }

    /// Whether enough members have been testing the revision without interruption since `start`.
    ///
    /// Members of earlier stages count in only two cases: if no member of this stage can test the revision, or if this
    /// is the last stage, which has no later stage to protect.
    fn has_evidence_since(&self, start: Instant, prior: PriorEvidence) -> bool {
        let members = || self.watches.values().filter(|watch| watch.is_in_stage);
        let testable = members().filter(|watch| !matches!(watch.condition, Condition::Untestable(_))).count();
        let tested = members().filter(|watch| watch.tested_since.is_some_and(|since| since <= start)).count();
        let passed = if self.is_last_stage || testable == 0 { prior.passed } else { 0 };
        tested + prior.accepted + passed >= testable.div_ceil(MEMBERS_PER_TESTED_MEMBER_MAX).max(1)
    }

    /// Whether `site`, a member of any stage, is testing the revision. If the wait time has begun, the site must have
    /// been testing since the start of the wait time.
    pub(super) fn has_tested(&self, site: &str) -> bool {
        let tested_since = self.watches.get(site).and_then(|watch| watch.tested_since);
        tested_since.is_some_and(|since| self.wait_since.is_none_or(|(start, _)| since <= start))
    }

    /// Discards the wait time and the results of the probes, including those of probes in flight.
    pub(super) fn cancel_wait(&mut self, now: Instant) {
        (self.wait_since, self.opened_at) = (None, now);
        for watch in self.watches.values_mut() {
            (watch.confirmation, watch.is_unresponsive) = (MemberGateProgress::NotAsked, false);
        }
    }

    /// Describes the test that the stage is waiting for, and explains why one example member has not tested the
    /// revision.
    pub(super) fn describe_missing_evidence(&self) -> String {
        let members = self.watches.iter().filter(|(_, watch)| watch.is_in_stage);
        let untested = members.filter_map(|(site, watch)| {
            Some((matches!(watch.condition, Condition::Untestable(_)), site, watch.condition.missing_evidence()?))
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

    /// The next time after `now` at which the gate changes without any input.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let until = self.wait_since.map(|(since, _)| since + Duration::from_millis(self.policy.wait_ms));
        let timers =
            self.watches.values().flat_map(|watch| [self.fails_at(watch), until.and_then(|at| watch.probe_at(at))]);
        timers.flatten().chain(until).filter(|at| *at > now).min()
    }

    /// How long the stage waits for a site that does not respond.
    pub(super) fn unresponsive_site_timeout(&self) -> Duration {
        RECONNECT_GRACE_PERIOD.min(Duration::from_millis(self.policy.timeout_ms))
    }

    /// Returns the time at which a member will fail if its condition does not change. A member that keeps alternating
    /// between unhealthy conditions fails at the rollout's timeout.
    fn fails_at(&self, watch: &MemberWatch) -> Option<Instant> {
        let timeout = watch.unhealthy_since + Duration::from_millis(self.policy.timeout_ms);
        let limit = match watch.condition {
            Condition::Healthy | Condition::Untested(_) | Condition::Untestable(_) => return None,
            Condition::Updating => return Some(timeout),
            Condition::Rejected(_) => Duration::ZERO,
            Condition::Unhealthy(_) => NEW_PROBLEM_GRACE_PERIOD.min(Duration::from_millis(self.policy.wait_ms)),
            Condition::Silent => self.unresponsive_site_timeout(),
        };
        Some(timeout.min(watch.since + limit))
    }

    fn failure_reason(&self, watch: MemberWatch) -> String {
        match watch.condition {
            Condition::Unhealthy(reason) | Condition::Rejected(reason) => reason,
            Condition::Silent if watch.tested_since.is_some() => {
                "stopped responding after it applied the revision".to_owned()
            }
            Condition::Silent => "stopped responding after it was sent the revision".to_owned(),
            Condition::Updating | Condition::Healthy | Condition::Untested(_) | Condition::Untestable(_) => {
                format!("did not run the revision on all nodes within {}", format_ms(self.policy.timeout_ms))
            }
        }
    }
}

impl MemberWatch {
    fn new(now: Instant, is_in_stage: bool) -> MemberWatch {
        MemberWatch {
            is_in_stage,
            condition: Condition::Updating,
            since: now,
            unhealthy_since: now,
            tested_since: None,
            is_unresponsive: false,
            confirmation: MemberGateProgress::NotAsked,
        }
    }

    fn is_free_of_faults(&self) -> bool {
        self.condition == Condition::Healthy || self.condition.missing_evidence().is_some()
    }

    fn set_condition(&mut self, now: Instant, condition: Condition) {
        if self.is_free_of_faults() {
            self.unhealthy_since = now;
        }
        if std::mem::discriminant(&self.condition) != std::mem::discriminant(&condition) {
            self.since = now;
        }
        match condition {
            Condition::Healthy | Condition::Unhealthy(_) => self.tested_since = self.tested_since.or(Some(now)),
            Condition::Untested(_) | Condition::Untestable(_) => self.tested_since = None,
            Condition::Updating | Condition::Silent | Condition::Rejected(_) => {}
        }
        self.condition = condition;
    }

    fn probe_at(&self, wait_until: Instant) -> Option<Instant> {
        match self.confirmation {
            MemberGateProgress::NotAsked => Some(wait_until),
            MemberGateProgress::RetryAt(at) => Some(at),
            MemberGateProgress::InFlight | MemberGateProgress::Received(_) | MemberGateProgress::Confirmed => None,
        }
    }
}
