//! Alerts: decides when a notifier sends a message, and keeps the message until it is delivered.
//!
//! The leader runs one [`Notifier`] for each `notify` block. A notifier has three stages:
//!
//! 1. A source turns changes of the state into [`tracker::AlertObservation`]s. [`checks`] is the source for health
//!    checks, `findings` for the agents' own findings, and a hub adds an [`AlertSource`] for its sites. The later stages do not depend
//!    on the kind of source.
//! 2. The [`tracker`] applies the `for` delay and flap suppression, and decides which messages to add to the [`queue`].
//! 3. [`delivery`] sends the oldest message, retries it if necessary, and then removes it from the queue. While the
//!    queue is empty, [`repetition`] sends the open alerts again, for receivers that require repeats.
//!
//! Open alerts and queued messages are replicated, and change together in one write. Timers are monotonic and exist
//! only in the leader's memory: a clock step does not affect them, a flapping check causes no writes, and a new leader
//! restarts the timers. [`declared_notifiers`] decides when the state of a removed notifier is deleted.

pub mod checks;
pub mod declared_notifiers;
pub mod delivery;
mod findings;
pub mod queue;
pub mod repetition;
pub mod settings;
pub mod status;
#[doc(hidden)]
pub mod test_harness;
#[cfg(test)]
mod tests;
pub mod tracker;

use agent_core::Instant;
use agent_core::state::State;
use agent_core::state::tables::{Check, DocumentOp, UnixMs};
use agent_node_rules::plugin::notification::{DeliveryError, Notification, RepeatedAlert, RetryTiming};

use crate::node_status::SharedFinding;
use checks::CheckAlertSource;
use delivery::DeliveryState;
use findings::FindingAlertSource;
use queue::Queue;
use repetition::{RepeatAlertsResult, RepeatSchedule};
use settings::NotifierSettings;
use status::DeliveryProgress;
use tracker::{AlertObservation, AlertTracker};

/// A source of alerts besides checks and findings.
pub trait AlertSource {
    /// Creates the source on a new leader.
    fn new(datacenter: &str, settings: &NotifierSettings) -> Self;

    /// Applies reloaded settings.
    fn configure(&mut self, settings: &NotifierSettings);

    /// Makes the next call to [`AlertSource::observe`] report every alert, even if nothing has changed.
    fn request_rescan(&mut self);

    /// When to call [`AlertSource::observe`] again if nothing changes.
    fn deadline(&self) -> Option<Instant>;

    /// Calls `report` with the key and current state of each alert that may have changed.
    fn observe(
        &mut self,
        now: Instant,
        wall_ms: UnixMs,
        state: &State,
        queue: &Queue<'_>,
        report: impl FnMut(String, AlertObservation),
    );
}

/// The leader's state machine for one notifier.
pub struct Notifier<S> {
    name: String,
    checks: CheckAlertSource,
    findings: FindingAlertSource,
    source: S,
    tracker: AlertTracker,
    delivery: DeliveryState,
    repetition: RepeatSchedule,
}

impl<S: AlertSource> Notifier<S> {
    /// Creates the state machine on a new leader. `seed` must be random, because message IDs are derived from the seed.
    pub fn new(name: &str, datacenter: &str, settings: &NotifierSettings, seed: u64) -> Self {
        Notifier {
            name: name.to_owned(),
            checks: CheckAlertSource::new(datacenter, settings.effective_filter()),
            findings: FindingAlertSource::new(datacenter, settings.sources.findings),
            source: S::new(datacenter, settings),
            tracker: AlertTracker::new(settings.policy, seed),
            delivery: DeliveryState::default(),
            repetition: RepeatSchedule::default(),
        }
    }

    /// Applies reloaded settings. Running timers continue, and a failed delivery is retried at once.
    pub fn configure(&mut self, settings: &NotifierSettings) {
        self.checks.set_filter(settings.effective_filter());
        self.findings.configure(settings.sources.findings);
        self.source.configure(settings);
        self.tracker.set_policy(settings.policy);
        self.delivery.retry_now();
        self.repetition.restart();
    }

    /// The further source of alerts. Give it its inputs before the first [`Notifier::plan_alert_updates`].
    pub fn source_mut(&mut self) -> &mut S {
        &mut self.source
    }

    /// Sets the findings of the datacenter's agents. Call this regularly while the notifier watches them.
    pub fn set_findings(&mut self, findings: Vec<SharedFinding>) {
        self.findings.pending = Some(findings);
    }

    /// Sets the failing checks whose services their nodes keep out of the catalog.
    pub fn set_withdrawn_checks(&mut self, checks: Vec<Check>) {
        self.checks.withdrawn = checks;
    }

    /// Processes the changes to checks, sites and rollouts since the last call. Returns the operations that update the
    /// open alerts and the queue, or an empty list if there is nothing to write.
    ///
    /// Call this method again after the write, whatever the outcome: the state machine learns the outcome only from the
    /// replicated state.
    pub fn plan_alert_updates(&mut self, now: Instant, wall_ms: UnixMs, state: &State) -> Vec<DocumentOp> {
        let queue = Queue::new(state, &self.name);
        if self.tracker.load_changed_alerts(now, &queue) {
            self.checks.request_rescan();
            self.source.request_rescan();
        }
        self.checks.observe(state, |key, observation| self.tracker.observe(now, key, observation));
        self.findings.observe(now, &queue, |key, observation| self.tracker.observe(now, key, observation));
        self.source
            .observe(now, wall_ms, state, &queue, |key, observation| self.tracker.observe(now, key, observation));
        let mut ops = self.tracker.plan_due_messages(now, wall_ms, &queue);
        ops.extend(self.delivery.dequeue_op(&queue));
        ops
    }

    /// Returns the message to send now, if any. Report the result to [`Notifier::finish_delivery`].
    pub fn start_delivery(&mut self, now: Instant, state: &State) -> Option<Notification> {
        if self.repetition.has_batch_in_flight() {
            return None;
        }
        self.delivery.start_attempt(now, &Queue::new(state, &self.name))
    }

    /// Records the result of the delivery attempt in flight.
    pub fn finish_delivery(&mut self, now: Instant, result: Result<(), DeliveryError>) {
        if result.as_ref().is_err_and(|error| error.retry == RetryTiming::Never) {
            self.tracker.count_rejected_message(now);
        }
        self.delivery.finish_attempt(now, result);
    }

    /// Returns the open alerts to send again now, if any. Call this method after [`Notifier::start_delivery`], and
    /// report the result to [`Notifier::finish_alert_repetition`].
    pub fn start_alert_repetition(&mut self, now: Instant, state: &State) -> Option<Vec<RepeatedAlert>> {
        let queue = Queue::new(state, &self.name);
        self.repetition.start_batch(now, self.delivery.is_idle(&queue), &queue, &self.tracker)
    }

    /// Records the result of sending the open alerts that `start_alert_repetition` returned.
    pub fn finish_alert_repetition(&mut self, now: Instant, result: RepeatAlertsResult) {
        self.repetition.finish_batch(now, result);
    }

    /// When to call [`Notifier::plan_alert_updates`], `start_delivery` and `start_alert_repetition` again if the state
    /// does not change.
    pub fn deadline(&self) -> Option<Instant> {
        let deadlines =
            [self.tracker.deadline(), self.delivery.deadline(), self.repetition.deadline(), self.source.deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the part of the notifier's status that is not replicated.
    pub fn delivery_progress(&self) -> DeliveryProgress {
        let errors = [self.delivery.last_error(), self.repetition.last_error()];
        DeliveryProgress {
            failed_attempts: self.delivery.failed_attempts(),
            last_error: errors.into_iter().find(|error| !error.is_empty()).unwrap_or_default().to_owned(),
            unsaved_drops: self.tracker.unsaved_dropped_message_count(),
        }
    }
}

/// Shortens `text` to about `bytes_max` bytes, and marks it as truncated.
pub fn truncate_with_marker(text: &str, bytes_max: usize) -> String {
    match text.len() <= bytes_max {
        true => text.to_owned(),
        false => format!("{}...", &text[..text.floor_char_boundary(bytes_max)]),
    }
}
