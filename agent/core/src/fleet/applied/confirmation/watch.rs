//! The leader's timers: when to test the uplink, and what the results mean.
//!
//! The timers use the monotonic clock and are kept only in memory, so a restart resets them. [`super::NodeGuard`]
//! counts the restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::duration::format_ms;

use super::node::suspension_problem_name;
use super::{Attempt, Confirmation, RevertStage, SettleTracker};
use crate::Instant;
use crate::backoff::with_jitter;
use crate::fleet::desired::RevisionId;
use crate::fleet::report::{NodeState, SiteFacts};

/// How often the leader checks the statuses of the nodes.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(1);

/// The number of tests that must fail before the uplink is considered down, or new connections are considered blocked.
/// A single failure can be caused by a lost packet or a busy hub.
const FAILED_TESTS_MIN: u32 = 2;

/// The result of testing the uplink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    /// The hub has authenticated itself on a new connection.
    NewConnection,
    /// The hub responds only on the connection that was already open. A stateful firewall has this effect.
    OpenConnectionOnly,
    /// The hub does not respond.
    Unreachable,
}

/// What a [`Watch`] has concluded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The uplink works with the unconfirmed bundle.
    Confirmed,
    /// The site must revert to its fallback bundle.
    Reverted {
        /// What has failed.
        reason: String,
        /// Whether it is already known that the bundle caused the failure.
        is_fault: bool,
    },
    /// The uplink recovered soon after the revert, so the bundle probably caused the outage.
    UplinkRecovered,
    /// The revert did not repair the uplink, so the outage probably has another cause.
    OutageContinued,
    /// The delay before the next attempt has passed.
    RetryDue,
}

/// What the leader must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Call [`Watch::step`] again at this time.
    Wait(Instant),
    /// Test the uplink, and pass the result to [`Watch::record_test`].
    TestUplink,
    /// Record this outcome.
    Conclude(Outcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    /// Confirm or revert the applied bundle.
    Confirm,
    /// Find out whether a revert has repaired the uplink.
    Recover,
    /// Allow the next attempt at this time.
    Retry(Instant),
}

/// Watches an unconfirmed or a reverted bundle, until the applied bundle or its [`Confirmation`] changes.
#[derive(Clone, Debug)]
pub struct Watch {
    goal: Goal,
    /// The applied revision.
    revision: RevisionId,
    attempt: Attempt,
    settling: SettleTracker,
    /// The delay before the first test, measured from when the nodes have run the bundle's commands.
    first_test_delay: Duration,
    next_test: Instant,
    failed_tests: u32,
    /// The number of consecutive tests in which only the open connection worked.
    blocked_tests: u32,
}

impl Watch {
    /// Creates a watch, or returns `None` if there is nothing to watch. `revision` is the applied revision. `random`
    /// adds jitter, so that sites that were updated together do not test their uplinks together.
    pub fn new(confirmation: &Confirmation, revision: RevisionId, now: Instant, random: u64) -> Option<Watch> {
        let (goal, attempt) = match (confirmation.unconfirmed, &confirmation.revert) {
            (Some(attempt), _) => (Goal::Confirm, attempt),
            (None, Some(revert)) if revert.stage == RevertStage::Recovering => (Goal::Recover, revert.attempt),
            (None, Some(revert)) if revert.stage == RevertStage::Waiting => {
                (Goal::Retry(now + revert.attempt.timeout.retry_delay(revert.attempt.reverts)), revert.attempt)
            }
            (None, _) => return None,
        };
        let wait = attempt.timeout.late_effects_wait();
        Some(Watch {
            goal,
            revision,
            attempt,
            settling: SettleTracker::new(now),
            first_test_delay: if goal == Goal::Confirm { wait + with_jitter(wait, random) / 2 } else { Duration::ZERO },
            next_test: now,
            failed_tests: 0,
            blocked_tests: 0,
        })
    }

    /// Decides the next step from the states of the site's nodes.
    pub fn step(&mut self, now: Instant, nodes: &BTreeMap<String, NodeState>) -> Step {
        if let Goal::Retry(at) = self.goal {
            return if now < at { Step::Wait(at) } else { Step::Conclude(Outcome::RetryDue) };
        }
        // If a node has suspended the bundle, revert the bundle, unless the fallback is a revision that the hub has
        // undone. The suspension already protects that node, so there is no reason to return the whole site to the
        // undone revision.
        let follows_nodes = self.goal == Goal::Confirm && !self.attempt.timeout.is_last_resort;
        if let Some(cause) = self.find_suspension(nodes).filter(|_| follows_nodes) {
            return Step::Conclude(Outcome::Reverted { reason: format!("on one node, {cause}"), is_fault: true });
        }
        self.settling.observe(now, nodes.values().all(|node| self.is_settled(node)));
        let due = self.next_test.max(self.settling.end() + self.first_test_delay);
        if now < due { Step::Wait(due.min(now + OBSERVATION_INTERVAL)) } else { Step::TestUplink }
    }

    /// Records the result of a test that ended at `now`. Returns the outcome, or `None` if more tests are needed.
    pub fn record_test(&mut self, now: Instant, result: Reachability) -> Option<Outcome> {
        let (timeout, is_recovering) = (self.attempt.timeout, self.goal == Goal::Recover);
        let is_open_only = result == Reachability::OpenConnectionOnly;
        if result == Reachability::NewConnection || is_open_only && self.attempt.trusts_open_connection {
            return Some(if is_recovering { Outcome::UplinkRecovered } else { Outcome::Confirmed });
        }
        self.failed_tests = self.failed_tests.saturating_add(1);
        self.blocked_tests = if is_open_only { self.blocked_tests.saturating_add(1) } else { 0 };
        self.next_test = now + timeout.connection_test_interval();
        if self.failed_tests < FAILED_TESTS_MIN || now < self.settling.end() + timeout.outage_before_revert() {
            return None;
        }
        let time = format_ms(timeout.outage_before_revert().as_secs() * 1000);
        let reason = format!("the site could not open a connection to the hub within {time}");
        Some(if is_recovering { Outcome::OutageContinued } else { Outcome::Reverted { reason, is_fault: false } })
    }

    /// Whether the unconfirmed bundle seems to block new connections. The site can still report this over the open
    /// connection, and the hub's rollout gate then stops the rollout.
    pub fn are_new_connections_blocked(&self) -> bool {
        self.goal == Goal::Confirm && self.blocked_tests >= FAILED_TESTS_MIN
    }

    /// Whether the leader can stop waiting for a node: the node has run the commands of the applied revision, has
    /// failed, is too old, or has not reported its status in time.
    fn is_settled(&self, node: &NodeState) -> bool {
        match node {
            NodeState::Reported(status) => status.revision == self.revision && status.settled,
            NodeState::Silent(silence) => *silence >= SiteFacts::MISSING_STATUS_TIMEOUT,
            NodeState::Failed | NodeState::TooOld => true,
        }
    }

    /// Returns why a node has suspended the applied revision, if any node has.
    fn find_suspension<'a>(&self, nodes: &'a BTreeMap<String, NodeState>) -> Option<&'a str> {
        let name = suspension_problem_name(self.revision);
        nodes.values().find_map(|node| {
            let NodeState::Reported(status) = node else { return None };
            status.problems.iter().find(|problem| problem.name == name).map(|problem| problem.detail.as_str())
        })
    }
}
