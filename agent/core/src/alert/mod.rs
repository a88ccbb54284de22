//! Alerts: decides when a notifier sends a message, and keeps the message until it is delivered.
//!
//! The leader runs one [`Notifier`] for each `notify` block. A notifier has three stages:
//!
//! 1. A source turns changes of the state into [`tracker::Observation`]s. [`checks`] is the source for health checks,
//!    and [`sites`] is the source for a hub's fleet. The later stages do not depend on the kind of source.
//! 2. The [`tracker`] applies the `for` delay and flap suppression, and decides which messages to add to the [`queue`].
//! 3. [`delivery`] sends the oldest message, retries it if necessary, and then removes it from the queue. While the
//!    queue is empty, [`repetition`] sends the open alerts again, for receivers that require repeats.
//!
//! Open alerts and queued messages are replicated, and change together in one write. Timers are monotonic and exist
//! only in the leader's memory: a clock step does not affect them, a flapping check causes no writes, and a new leader
//! restarts the timers. [`declarations`] decides when the state of a removed notifier is deleted.

pub mod checks;
pub mod declarations;
pub mod delivery;
pub mod queue;
pub mod repetition;
pub mod settings;
pub mod sites;
pub mod status;
#[cfg(test)]
mod tests;
pub mod tracker;

use crate::Instant;
use crate::fleet::report::SiteState;
use crate::plugin::notification::{DeliveryError, Notification, RepeatedAlert, Retry};
use crate::state::State;
use crate::state::tables::{DocumentOp, UnixMs};
use checks::CheckSource;
use delivery::Delivery;
use queue::Queue;
use repetition::{RepeatResult, RepeatSchedule};
use settings::NotifierSettings;
use sites::FleetSource;
use status::Progress;
use tracker::Tracker;

/// The leader's state machine for one notifier.
pub struct Notifier {
    name: String,
    checks: CheckSource,
    fleet: FleetSource,
    tracker: Tracker,
    delivery: Delivery,
    repetition: RepeatSchedule,
}

impl Notifier {
    /// Creates the state machine on a new leader. `seed` must be random, because message IDs are derived from the seed.
    pub fn new(name: &str, datacenter: &str, settings: &NotifierSettings, seed: u64) -> Notifier {
        Notifier {
            name: name.to_owned(),
            checks: CheckSource::new(datacenter, settings.check_filter()),
            fleet: FleetSource::new(datacenter, settings.sources, settings.policy.offline_after),
            tracker: Tracker::new(settings.policy, seed),
            delivery: Delivery::default(),
            repetition: RepeatSchedule::default(),
        }
    }

    /// Applies reloaded settings. Running timers continue, and a failed delivery is retried at once.
    pub fn configure(&mut self, settings: &NotifierSettings) {
        self.checks.set_filter(settings.check_filter());
        self.fleet.configure(settings.sources, settings.policy.offline_after);
        self.tracker.set_policy(settings.policy);
        self.delivery.retry_now();
        self.repetition.restart();
    }

    /// Replaces the notifier's list of the hub's sites. If the notifier watches sites, call this method before the
    /// first [`Notifier::plan`].
    pub fn set_sites(&mut self, sites: Vec<SiteState>) {
        self.fleet.set_sites(sites);
    }

    /// Reads the changes since the last call, and returns the next write, which may be empty.
    ///
    /// Call this method again after the write, whatever the outcome: the state machine learns the outcome only from the
    /// replicated state.
    pub fn plan(&mut self, now: Instant, wall_ms: UnixMs, state: &State) -> Vec<DocumentOp> {
        let queue = Queue::new(state, &self.name);
        if self.tracker.sync_open_alerts(now, &queue) {
            self.checks.rescan();
            self.fleet.rescan();
        }
        self.checks.observe(state, |key, observation| self.tracker.observe(now, key, observation));
        self.fleet.observe(now, wall_ms, state, &queue, |key, observation| self.tracker.observe(now, key, observation));
        let mut ops = self.tracker.plan(now, wall_ms, &queue);
        ops.extend(self.delivery.dequeue_delivered_op(&queue));
        ops
    }

    /// Returns the message to send now, if any. Report the result to [`Notifier::finish_delivery`].
    pub fn start_delivery(&mut self, now: Instant, state: &State) -> Option<Notification> {
        if self.repetition.is_sending() {
            return None;
        }
        self.delivery.start(now, &Queue::new(state, &self.name))
    }

    /// Records the result of the delivery attempt in flight.
    pub fn finish_delivery(&mut self, now: Instant, result: Result<(), DeliveryError>) {
        if result.as_ref().is_err_and(|error| error.retry == Retry::Never) {
            self.tracker.count_rejection(now);
        }
        self.delivery.finish(now, result);
    }

    /// Returns the open alerts to send again now, if any. Call this method after [`Notifier::start_delivery`], and
    /// report the result to [`Notifier::finish_repeat`].
    pub fn start_repeat(&mut self, now: Instant, state: &State) -> Option<Vec<RepeatedAlert>> {
        let queue = Queue::new(state, &self.name);
        self.repetition.start(now, self.delivery.is_idle(&queue), &queue, &self.tracker)
    }

    /// Records the result of the repeat in flight.
    pub fn finish_repeat(&mut self, now: Instant, result: RepeatResult) {
        self.repetition.finish(now, result);
    }

    /// When to call [`Notifier::plan`] and the `start_` methods again if the state does not change.
    pub fn deadline(&self) -> Option<Instant> {
        let deadlines =
            [self.tracker.deadline(), self.delivery.deadline(), self.repetition.deadline(), self.fleet.deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the part of the notifier's status that is not replicated.
    pub fn progress(&self) -> Progress {
        let errors = [self.delivery.last_error(), self.repetition.last_error()];
        Progress {
            failed_attempts: self.delivery.failed_attempts(),
            last_error: errors.into_iter().find(|error| !error.is_empty()).unwrap_or_default().to_owned(),
            unsaved_drops: self.tracker.unsaved_drops(),
        }
    }
}

/// Shortens `text` to about `bytes_max` bytes, and marks it as truncated.
fn truncate_with_marker(text: &str, bytes_max: usize) -> String {
    match text.len() <= bytes_max {
        true => text.to_owned(),
        false => format!("{}...", &text[..text.floor_char_boundary(bytes_max)]),
    }
}
