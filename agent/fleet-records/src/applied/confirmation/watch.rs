//! Decides when a site's leader tests the uplink after a bundle is applied or reverted, and what the results mean.
//!
//! The timers use the monotonic clock and are kept only in memory, so a restart of the agent resets them. Repeated
//! restarts are detected by [`super::DefinitionSafeguard`] instead.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::duration::format_ms;
use agent_core::Instant;
use agent_core::backoff::with_jitter;
use agent_core::state::bundle::RevisionId;
use agent_monitor_rules::node_status::NodeState;

use super::node::fallback_problem_name;
use super::{ApplyAttempt, BundleConfirmation, FirstRunTracker, RevertStage};
use crate::report::SiteFacts;

/// How often the leader checks the statuses of the nodes.
const NODE_STATUS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of uplink tests that must fail before the leader concludes that the uplink is down, or that new
/// connections are blocked. A single failure can be caused by a lost packet or a busy hub.
const UPLINK_FAILURE_THRESHOLD: u32 = 2;

/// The result of testing the uplink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UplinkTestResult {
    /// The hub has authenticated itself on a new connection.
    NewConnection,
    /// The hub responds only on the connection that was already open. A stateful firewall has this effect.
    OpenConnectionOnly,
    /// The hub does not respond.
    Unreachable,
}

/// The conclusion of a [`ConfirmationStateMachine`] about an unconfirmed or reverted bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfirmationOutcome {
    /// The uplink still works after the new bundle was applied, which confirms the bundle.
    Confirmed,
    /// The hub calls the revision stable, which ends its trial.
    Stable,
    /// The applied bundle has failed, so the site must revert to its fallback bundle.
    RevertRequired {
        /// A description of the failure that requires the revert.
        reason: String,
        /// True if the bundle is certainly to blame, because it made a node fail. False if the site has only lost its
        /// uplink, which may have another cause. In that case, the site tests the uplink after the revert to learn
        /// whether the bundle was to blame.
        is_fault: bool,
    },
    /// The uplink did not work with the new bundle, but recovered soon after the revert. The bundle therefore probably
    /// caused the outage.
    UplinkRecovered,
    /// The uplink stayed down after the bundle was reverted, so the outage probably has another cause.
    OutageContinued,
    /// The retry delay has passed, so the site may apply the reverted bundle again.
    RetryDue,
}

/// What the leader must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfirmationStep {
    /// Call [`ConfirmationStateMachine::next_step`] again at this time.
    Wait(Instant),
    /// Test the uplink, and pass the result to [`ConfirmationStateMachine::record_uplink_test`].
    TestUplink,
    /// Ask the hub whether this revision is stable, and pass the result to
    /// [`ConfirmationStateMachine::record_hub_response`].
    AskHub(RevisionId),
    /// The decision about the bundle is made. Pass it to `command_for_confirmation_outcome`.
    Conclude(ConfirmationOutcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConfirmationGoal {
    /// Find out whether the applied bundle can be confirmed or must be reverted.
    Confirm,
    /// Wait until the hub calls the confirmed bundle stable.
    EndTrial,
    /// Find out whether a revert has repaired the uplink.
    Recover,
    /// Allow the site to retry the reverted bundle at this time.
    RetryAt(Instant),
}

/// The state machine that decides whether to confirm or revert a new bundle, and when to retry a reverted one.
///
/// Create a new state machine whenever the applied bundle or its [`BundleConfirmation`] changes.
#[derive(Clone, Debug)]
pub struct ConfirmationStateMachine {
    goal: ConfirmationGoal,
    /// The applied revision.
    revision: RevisionId,
    attempt: ApplyAttempt,
    settling: FirstRunTracker,
    /// The delay before the first uplink test. The delay starts once the nodes have run the bundle's plugins, templates
    /// and checks.
    first_test_delay: Duration,
    next_test: Instant,
    failed_tests: u32,
    /// The number of consecutive uplink tests in which a new connection failed, but the existing connection worked.
    blocked_tests: u32,
}

impl ConfirmationStateMachine {
    /// Creates the state machine for the bundle in `confirmation`. Returns `None` if there is no work: the applied
    /// bundle is stable, and no revert is waiting for an uplink test or for a retry delay.
    ///
    /// `revision` is the applied revision. `random` adds jitter, so that sites that were updated together do not test
    /// their uplinks together.
    pub fn new(
        confirmation: &BundleConfirmation,
        revision: RevisionId,
        now: Instant,
        random: u64,
    ) -> Option<ConfirmationStateMachine> {
        let (goal, attempt) = match (confirmation.unconfirmed, &confirmation.revert) {
            (Some(attempt), _) => (ConfirmationGoal::Confirm, attempt),
            (None, Some(revert)) if revert.stage == RevertStage::Recovering => {
                (ConfirmationGoal::Recover, revert.attempt)
            }
            (None, Some(revert)) if revert.stage == RevertStage::Waiting => (
                ConfirmationGoal::RetryAt(now + revert.attempt.timeout.bundle_retry_delay(revert.attempt.reverts)),
                revert.attempt,
            ),
            (None, _) => (ConfirmationGoal::EndTrial, confirmation.trial?),
        };
        let wait = attempt.timeout.confirmation_delay();
        Some(ConfirmationStateMachine {
            goal,
            revision,
            attempt,
            settling: FirstRunTracker::new(now),
            first_test_delay: if goal == ConfirmationGoal::Confirm {
                wait + with_jitter(wait, random) / 2
            } else {
                Duration::ZERO
            },
            next_test: now,
            failed_tests: 0,
            blocked_tests: 0,
        })
    }

    /// Decides the next step from the states of the site's nodes.
    pub fn next_step(&mut self, now: Instant, nodes: &BTreeMap<String, NodeState>) -> ConfirmationStep {
        if let ConfirmationGoal::RetryAt(at) = self.goal {
            return if now < at {
                ConfirmationStep::Wait(at)
            } else {
                ConfirmationStep::Conclude(ConfirmationOutcome::RetryDue)
            };
        }
        // If the new bundle has failed on one node, the whole site normally reverts to the previous revision.
        //
        // However, the previous revision may be known to be bad, because its rollout was undone at the hub. A revert
        // would then put every node on a bad revision for the sake of one node. That node has already gone back to its
        // previous definitions by itself, so its failure causes no revert in this case.
        let follows_nodes = self.goal != ConfirmationGoal::Recover && !self.attempt.timeout.is_last_resort;
        if let Some(cause) = self.find_reason_for_node_fallback(nodes).filter(|_| follows_nodes) {
            return ConfirmationStep::Conclude(ConfirmationOutcome::RevertRequired {
                reason: format!("on one node, {cause}"),
                is_fault: true,
            });
        }
        self.settling.record_progress(now, nodes.values().all(|node| self.can_stop_waiting_for_node(node)));
        let due = self.next_test.max(self.settling.settling_end_time() + self.first_test_delay);
        if now < due {
            ConfirmationStep::Wait(due.min(now + NODE_STATUS_POLL_INTERVAL))
        } else if self.goal == ConfirmationGoal::EndTrial {
            ConfirmationStep::AskHub(self.revision)
        } else {
            ConfirmationStep::TestUplink
        }
    }

    /// The confirmed revision, until the hub calls it stable. The hub may say so before it is asked again.
    pub fn revision_on_trial(&self) -> Option<RevisionId> {
        (self.goal == ConfirmationGoal::EndTrial).then_some(self.revision)
    }

    /// Records the result of [`ConfirmationStep::AskHub`]. `has_reached_hub` says whether this process has ever reached
    /// the hub. If so, an outage is not blamed on the bundle.
    pub fn record_hub_response(
        &mut self,
        now: Instant,
        is_stable: bool,
        has_reached_hub: bool,
    ) -> Option<ConfirmationOutcome> {
        if !has_reached_hub {
            return self.record_uplink_test(now, UplinkTestResult::Unreachable);
        }
        self.next_test = now + self.attempt.timeout.duration() / 2;
        is_stable.then_some(ConfirmationOutcome::Stable)
    }

    /// Records the `result` of an uplink test that ended at `now`. Returns the conclusion about the bundle, or `None`
    /// if more tests are needed.
    pub fn record_uplink_test(&mut self, now: Instant, result: UplinkTestResult) -> Option<ConfirmationOutcome> {
        let timeout = self.attempt.timeout;
        let is_recovering = self.goal == ConfirmationGoal::Recover;
        let is_open_only = result == UplinkTestResult::OpenConnectionOnly;
        if result == UplinkTestResult::NewConnection || is_open_only && self.attempt.trusts_open_connection {
            return Some(if is_recovering {
                ConfirmationOutcome::UplinkRecovered
            } else {
                ConfirmationOutcome::Confirmed
            });
        }
        self.failed_tests = self.failed_tests.saturating_add(1);
        self.blocked_tests = if is_open_only { self.blocked_tests.saturating_add(1) } else { 0 };
        self.next_test = now + timeout.connection_test_interval();
        if self.failed_tests < UPLINK_FAILURE_THRESHOLD
            || now < self.settling.settling_end_time() + timeout.disconnected_time_max()
        {
            return None;
        }
        let time = format_ms(timeout.disconnected_time_max().as_secs() * 1000);
        let reason = format!("the site could not open a connection to the hub within {time}");
        Some(if is_recovering {
            ConfirmationOutcome::OutageContinued
        } else {
            ConfirmationOutcome::RevertRequired { reason, is_fault: false }
        })
    }

    /// Whether the unconfirmed bundle seems to block new connections to the hub. The site's existing connection still
    /// works, so the site can report the problem. The hub's rollout gate then stops the rollout.
    pub fn are_new_connections_blocked(&self) -> bool {
        self.goal == ConfirmationGoal::Confirm && self.blocked_tests >= UPLINK_FAILURE_THRESHOLD
    }

    /// Whether the leader can stop waiting for `node` to run the applied revision. Normally that requires the node to
    /// report that it has done so. The leader does not wait for a node that is down, or has been silent
    /// for too long.
    fn can_stop_waiting_for_node(&self, node: &NodeState) -> bool {
        match node {
            NodeState::Reported(status) => status.revision == self.revision && status.settled,
            NodeState::Silent(silence) => *silence >= SiteFacts::MISSING_NODE_STATUS_TIMEOUT,
            NodeState::Failed => true,
        }
    }

    /// If a node has fallen back from the applied revision to its previous definitions, returns the reason.
    fn find_reason_for_node_fallback<'a>(&self, nodes: &'a BTreeMap<String, NodeState>) -> Option<&'a str> {
        let name = fallback_problem_name(self.revision);
        nodes.values().find_map(|node| {
            let NodeState::Reported(status) = node else { return None };
            status.problems.iter().find(|problem| problem.name == name).map(|problem| problem.detail.as_str())
        })
    }
}
