//! The timers of one rollout stage. They decide when a member has failed, and when the stage has passed its gate.
//!
//! Reports can be minutes old, and a dead site counts as online until its connection times out. The gate therefore asks
//! every member for a new report once the wait time is over.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::duration::format_ms;

use super::health::Condition;
use super::policy::Policy;
use super::record::{Activity, Member, Rollout};
use crate::Instant;
use crate::fleet::desired::RevisionId;
use crate::fleet::report::Report;
use crate::state::tables::UnixMs;

/// How long a site may be disconnected before it fails. 5,000 sites need about 100 seconds to move from a failed hub
/// server to the other servers.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// How long a new problem may last before the member fails. The rollout's wait time applies instead if it is shorter.
const NEW_PROBLEM_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The delay before a member is asked for its report again.
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A request for a new report from a site. Pass the probe back to the controller together with its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The site to ask.
    pub site: String,
    /// When the gate was opened. This time identifies the gate, which ignores the probe results of other gates.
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
    condition: Condition,
    /// When the member entered its condition.
    since: Instant,
    /// When the member stopped being healthy, or was first observed.
    unhealthy_since: Instant,
    /// Whether the member has been seen running the revision.
    has_updated: bool,
    /// Whether the member's latest probe got no response.
    is_unresponsive: bool,
    confirmation: MemberGateProgress,
}

/// The state of the current stage in the leader's memory.
pub(super) struct Gate {
    stage: usize,
    revision: RevisionId,
    policy: Policy,
    opened_at: Instant,
    /// The end of the wait time, on the monotonic clock and on the wall clock.
    wait_until: Option<(Instant, UnixMs)>,
    /// The members that have not failed.
    watches: BTreeMap<String, MemberWatch>,
}

impl Gate {
    pub(super) fn new(rollout: &Rollout, now: Instant) -> Gate {
        let Rollout { stage, to: revision, policy, .. } = *rollout;
        Gate { stage, revision, policy, opened_at: now, wait_until: None, watches: BTreeMap::new() }
    }

    /// Returns when the stage stops waiting for its offline sites to come online.
    pub(super) fn offline_sites_deadline(&self) -> Instant {
        self.opened_at + self.unresponsive_site_timeout()
    }

    pub(super) fn wait_until_ms(&self) -> Option<UnixMs> {
        self.wait_until.map(|(_, wall_ms)| wall_ms)
    }

    /// Updates a member that has not failed. Returns its condition, or the reason why it has now failed.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        site: &str,
        member: &Member,
        report: Option<&Report>,
    ) -> Result<Condition, String> {
        let mut watch = self.watches.remove(site).unwrap_or_else(|| MemberWatch::new(now));
        let mut condition = member.baseline.condition(self.revision, report);
        if let MemberGateProgress::Received(report) = &watch.confirmation {
            watch.confirmation = match member.baseline.condition(self.revision, Some(report)) {
                Condition::Unhealthy(reason) | Condition::Rejected(reason) => return Err(reason),
                Condition::Healthy => MemberGateProgress::Confirmed,
                Condition::Updating | Condition::Silent => MemberGateProgress::RetryAt(now + PROBE_RETRY_DELAY),
            };
        }
        if watch.is_unresponsive {
            condition = Condition::Silent;
        }
        watch.set_condition(now, condition.clone());
        if self.fails_at(&watch).is_some_and(|at| at <= now) {
            return Err(self.failure_reason(watch));
        }
        self.watches.insert(site.to_owned(), watch);
        Ok(condition)
    }

    /// Stops tracking a member whose failure is stored.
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
    /// the stage has passed its gate.
    pub(super) fn advance(&mut self, now: Instant, wall_ms: UnixMs, probes: &mut Vec<Probe>) -> Option<Activity> {
        if self.wait_until.is_none() && !self.watches.values().all(|watch| watch.has_updated) {
            return Some(Activity::Updates);
        }
        let wait_ms = self.policy.wait_ms;
        let (until, _) = *self.wait_until.get_or_insert((now + Duration::from_millis(wait_ms), wall_ms + wait_ms));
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
            matches!((&watch.confirmation, &watch.condition), (MemberGateProgress::Confirmed, Condition::Healthy))
        };
        (!self.watches.values().all(has_passed)).then_some(Activity::Gate)
    }

    /// The next time after `now` at which the gate changes without any input.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let until = self.wait_until.map(|(until, _)| until);
        let timers =
            self.watches.values().flat_map(|watch| [self.fails_at(watch), until.and_then(|at| watch.probe_at(at))]);
        timers.flatten().chain(until).chain([self.offline_sites_deadline()]).filter(|at| *at > now).min()
    }

    fn unresponsive_site_timeout(&self) -> Duration {
        RECONNECT_GRACE_PERIOD.min(Duration::from_millis(self.policy.timeout_ms))
    }

    /// Returns when a member fails unless its condition changes. The rollout's timeout also fails a member that keeps
    /// alternating between unhealthy conditions.
    fn fails_at(&self, watch: &MemberWatch) -> Option<Instant> {
        let timeout = watch.unhealthy_since + Duration::from_millis(self.policy.timeout_ms);
        let limit = match watch.condition {
            Condition::Healthy => return None,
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
            Condition::Silent if watch.has_updated => "stopped responding after it applied the revision".to_owned(),
            Condition::Silent => "stopped responding after it was sent the revision".to_owned(),
            Condition::Updating | Condition::Healthy => {
                format!("did not run the revision on all nodes within {}", format_ms(self.policy.timeout_ms))
            }
        }
    }
}

impl MemberWatch {
    fn new(now: Instant) -> MemberWatch {
        MemberWatch {
            condition: Condition::Updating,
            since: now,
            unhealthy_since: now,
            has_updated: false,
            is_unresponsive: false,
            confirmation: MemberGateProgress::NotAsked,
        }
    }

    fn set_condition(&mut self, now: Instant, condition: Condition) {
        if self.condition == Condition::Healthy {
            self.unhealthy_since = now;
        }
        if std::mem::discriminant(&self.condition) != std::mem::discriminant(&condition) {
            self.since = now;
        }
        self.has_updated |= matches!(condition, Condition::Healthy | Condition::Unhealthy(_));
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
