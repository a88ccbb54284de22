//! Decides when to send a message about a change in a subject's condition. A subject is the thing that an alert
//! monitors, such as a health check or a site.
//!
//! A worse condition is reported after [`AlertPolicy::delay`]. A better condition is reported only after it has stayed
//! the same for [`AlertPolicy::flap_window`].
//!
//! A flapping subject is therefore never reported as better. It causes at most two messages: a warning and a critical
//! one. Once it is stable, at most one more message reports its final condition.
//!
//! The notifier's message queue has a size limit. A full queue accepts only recovery messages, so that every reported
//! failure is followed by a recovery message. Other messages wait in the tracker. If a failure ends while its message
//! is still waiting, the message is counted as dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_core::Instant;
use agent_core::split_mix::SplitMix64;
use agent_core::state::document::DocumentBody;
use agent_core::state::tables::{DocumentOp, Documents, UnixMs};
use agent_node_rules::plugin::notification::{AffectedCheck, Event, Notification, RepeatedAlert, Severity};

use super::queue::{OpenAlert, Queue, QueuedMessage, WriteBatch};
use super::settings::AlertPolicy;

/// How long the count of dropped messages may stay unsaved. The delay limits how often the count is written while the
/// queue is full.
const DROPPED_COUNT_SAVE_DELAY: Duration = Duration::from_secs(60);

/// The condition of an alert's subject: the check, site or rollout that the alert monitors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertCondition {
    /// The subject is failing.
    Failing(Severity),
    /// The monitored check, site or rollout is healthy, or is not monitored anymore.
    Clear,
    /// Messages are suppressed, for example during maintenance. An open alert stays open.
    Silenced,
}

/// The current state of one monitored check, site or rollout. The code that creates an observation must limit the size
/// of all its strings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlertObservation {
    /// Whether the monitored item is failing, healthy or silenced.
    pub condition: AlertCondition,
    /// The text for the title of a message, such as `node n1 is unreachable`.
    pub subject: String,
    /// The reason why an alert ends without a real recovery, such as "deregistered". It is appended to the message
    /// title.
    pub remark: Option<&'static str>,
    /// The labels by which a receiver, such as Alertmanager, identifies the monitored item.
    pub labels: BTreeMap<String, String>,
    /// The health checks to include in a message.
    pub checks: Vec<AffectedCheck>,
}

impl AlertObservation {
    /// Returns the observation for a monitored item that no longer exists. It ends the item's alert.
    pub fn for_removed_item() -> AlertObservation {
        let (subject, labels, checks) = Default::default();
        AlertObservation { condition: AlertCondition::Clear, subject, remark: Some("deregistered"), labels, checks }
    }
}

/// The tracker's state for a check, site or rollout that is failing or has an open alert.
struct TrackedSubject {
    observation: AlertObservation,
    /// When the condition last changed.
    changed_at: Instant,
    /// When the current failure began, with any severity.
    failing_since: Instant,
    /// The severity of the subject's open alert; `None` if no alert is open.
    reported: Option<Severity>,
    /// When the next message is due.
    due: Option<Instant>,
}

impl TrackedSubject {
    fn new(now: Instant) -> TrackedSubject {
        TrackedSubject {
            observation: AlertObservation::for_removed_item(),
            changed_at: now,
            failing_since: now,
            reported: None,
            due: None,
        }
    }

    fn is_failing(&self) -> bool {
        matches!(self.observation.condition, AlertCondition::Failing(_))
    }

    fn next_message_at(&self, policy: &AlertPolicy) -> Option<Instant> {
        match (self.observation.condition, self.reported) {
            (AlertCondition::Silenced, _) | (AlertCondition::Clear, None) => None,
            (AlertCondition::Failing(_), None) => Some(self.failing_since + policy.delay),
            (AlertCondition::Failing(severity), Some(reported)) if severity == reported => None,
            (AlertCondition::Failing(severity), Some(reported)) if severity > reported => {
                Some(self.changed_at + policy.delay)
            }
            (AlertCondition::Failing(_) | AlertCondition::Clear, Some(_)) => Some(self.changed_at + policy.flap_window),
        }
    }
}

/// Tracks the monitored checks, sites and rollouts of one notifier, and decides when a message about each is due.
///
/// Each monitored item has a key of at most 256 bytes. The key starts with the name of the alert source.
pub struct AlertTracker {
    policy: AlertPolicy,
    random: SplitMix64,
    entries: BTreeMap<String, TrackedSubject>,
    /// The failure messages that have not been queued yet. Each element is a due time and a key of `entries`.
    failures: BTreeSet<(Instant, String)>,
    /// The recovery messages that have not been queued yet. Each element is a due time and a key of `entries`.
    recoveries: BTreeSet<(Instant, String)>,
    /// The documents that `load_changed_alerts` last saw. It compares them with the current documents to find the
    /// changed alerts.
    last_synced_documents: Documents,
    is_full: bool,
    saved_drops: u64,
    unsaved_drops: u64,
    save_drops_at: Option<Instant>,
}

impl AlertTracker {
    /// Creates a tracker without subjects. `seed` determines the IDs of alerts and messages.
    pub fn new(policy: AlertPolicy, seed: u64) -> AlertTracker {
        AlertTracker {
            policy,
            random: SplitMix64::new(seed),
            entries: BTreeMap::new(),
            failures: BTreeSet::new(),
            recoveries: BTreeSet::new(),
            last_synced_documents: Documents::default(),
            is_full: false,
            saved_drops: 0,
            unsaved_drops: 0,
            save_drops_at: None,
        }
    }

    /// Applies a new policy to the running timers.
    pub fn set_policy(&mut self, policy: AlertPolicy) {
        self.policy = policy;
        for key in self.entries.keys().cloned().collect::<Vec<_>>() {
            self.update(Instant::START, key, |_| {});
        }
    }

    /// Reads the replicated open alerts from `queue`, and updates the tracker with those that have changed since the
    /// last call.
    ///
    /// Returns true if an open alert is new to the tracker, as happens after an election. The tracker then knows
    /// nothing about that alert's check, site or rollout, and assumes that it no longer exists. To correct this, the
    /// caller must call `observe` again for all checks, sites and rollouts.
    pub fn load_changed_alerts(&mut self, now: Instant, queue: &Queue<'_>) -> bool {
        let mut has_unknown = false;
        for key in queue.changed_alerts(&mut self.last_synced_documents) {
            let reported = queue.alert(&key).map(|alert| alert.known.severity);
            has_unknown |= reported.is_some() && !self.entries.contains_key(&key);
            self.update(now, key, |entry| entry.reported = reported);
        }
        let saved = queue.dropped_message_count();
        self.unsaved_drops = self.unsaved_drops.saturating_sub(saved.saturating_sub(self.saved_drops));
        self.saved_drops = saved;
        self.save_drops_at = self.save_drops_at.filter(|_| self.unsaved_drops > 0);
        has_unknown
    }

    /// Records the current condition of a subject.
    pub fn observe(&mut self, now: Instant, key: String, observation: AlertObservation) {
        let is_waiting = |entry: &TrackedSubject| entry.reported.is_none() && entry.due.is_some_and(|due| due <= now);
        if self.is_full
            && observation.condition == AlertCondition::Clear
            && self.entries.get(&key).is_some_and(is_waiting)
        {
            self.unsaved_drops += 1;
            self.save_drops_at.get_or_insert(now + DROPPED_COUNT_SAVE_DELAY);
        }
        self.update(now, key, |entry| {
            if !entry.is_failing() {
                entry.failing_since = now;
            }
            if entry.observation.condition != observation.condition {
                entry.changed_at = now;
            }
            entry.observation = observation;
        });
    }

    /// Returns the operations that add the due messages to the queue, limited to as many messages as fit into one
    /// write.
    pub fn plan_due_messages(&mut self, now: Instant, wall_ms: UnixMs, queue: &Queue<'_>) -> Vec<DocumentOp> {
        let mut batch = WriteBatch::new(*queue);
        self.is_full = batch.length() >= self.policy.queue_size;
        let is_due = |(due, _): &&(Instant, String)| *due <= now;
        for (_, key) in self.recoveries.iter().take_while(is_due).chain(self.failures.iter().take_while(is_due)) {
            let entry = &self.entries[key];
            if !batch.has_capacity() || entry.is_failing() && batch.length() >= self.policy.queue_size {
                break;
            }
            let (alert, notification) = build_next_message(entry, queue.alert(key), (now, wall_ms), &mut self.random);
            batch.push(key, &alert, &QueuedMessage { queued_at_ms: wall_ms, notification });
        }
        batch.finish(self.saved_drops + self.unsaved_drops, self.save_drops_at.is_some_and(|at| at <= now))
    }

    /// Returns when [`AlertTracker::plan_due_messages`] will next produce a write, unless a new observation changes
    /// that time.
    pub fn deadline(&self) -> Option<Instant> {
        let failure = self.failures.first().filter(|_| !self.is_full);
        failure.into_iter().chain(self.recoveries.first()).map(|(due, _)| *due).chain(self.save_drops_at).min()
    }

    /// Adds 1 to the count of dropped messages. Call this when the receiver has rejected a message. The count is saved
    /// without the usual delay, in the same write that removes the message from the queue.
    pub fn count_rejected_message(&mut self, now: Instant) {
        self.unsaved_drops += 1;
        self.save_drops_at = Some(now);
    }

    /// Returns the open alert `key` in the form in which it is sent again. The result includes the latest output of the
    /// alert's checks.
    pub fn build_repeated_alert(&self, queue: &Queue<'_>, key: &str) -> Option<RepeatedAlert> {
        let OpenAlert { id, subject, severity, labels, started_at_ms } = queue.alert(key)?.known;
        let checks = self.entries.get(key).into_iter().flat_map(|entry| &entry.observation.checks);
        let outputs = checks.map(|check| check.output.clone()).collect();
        let title = format!("{}: {subject}", failure_heading(severity));
        Some(RepeatedAlert { alert_id: id, severity, title, labels, started_at_ms, outputs })
    }

    /// The number of recently dropped messages that have not been added to [`Queue::dropped_message_count`] yet.
    pub fn unsaved_dropped_message_count(&self) -> u64 {
        self.unsaved_drops
    }

    /// Changes an entry, and updates the indexes that order the entries by due time.
    fn update(&mut self, now: Instant, key: String, change: impl FnOnce(&mut TrackedSubject)) {
        let mut entry = self.entries.remove(&key).unwrap_or_else(|| TrackedSubject::new(now));
        if let Some(due) = entry.due {
            self.due_times_mut(&entry).remove(&(due, key.clone()));
        }
        change(&mut entry);
        entry.due = entry.next_message_at(&self.policy);
        if let Some(due) = entry.due {
            self.due_times_mut(&entry).insert((due, key.clone()));
        }
        if entry.is_failing() || entry.reported.is_some() {
            self.entries.insert(key, entry);
        }
    }

    fn due_times_mut(&mut self, entry: &TrackedSubject) -> &mut BTreeSet<(Instant, String)> {
        if entry.is_failing() { &mut self.failures } else { &mut self.recoveries }
    }
}

fn failure_heading(severity: Severity) -> &'static str {
    match severity {
        Severity::Warning => "WARNING",
        Severity::Critical => "CRITICAL",
    }
}

/// Returns the message that is due for `entry`, and the state of the alert after that message.
fn build_next_message(
    entry: &TrackedSubject,
    open: Option<DocumentBody<OpenAlert>>,
    (now, wall_ms): (Instant, UnixMs),
    random: &mut SplitMix64,
) -> (DocumentBody<OpenAlert>, Notification) {
    let AlertObservation { condition, subject, remark, labels, checks } = &entry.observation;
    let wall_time = |at: Instant| wall_ms.saturating_sub(now.saturating_since(at).as_millis() as u64);
    let mut new_id = || format!("{:016x}", random.next_u64());
    let previous_severity = open.as_ref().map(|alert| alert.known.severity);
    let mut content = open.unwrap_or_else(|| {
        let subject = subject.clone();
        let labels = labels.clone();
        let started_at_ms = wall_time(entry.failing_since);
        DocumentBody::new(OpenAlert { id: new_id(), subject, severity: Severity::Warning, labels, started_at_ms })
    });
    let alert = &mut content.known;
    let (event, heading) = match condition {
        AlertCondition::Failing(severity) => (Event::Failure, failure_heading(*severity)),
        AlertCondition::Clear | AlertCondition::Silenced => (Event::Recovery, "RESOLVED"),
    };
    if let AlertCondition::Failing(severity) = condition {
        alert.severity = *severity;
    }
    let remark = remark.map(|remark| format!(" ({remark})")).unwrap_or_default();
    let notification = Notification {
        id: new_id(),
        alert_id: alert.id.clone(),
        event,
        severity: alert.severity,
        previous_severity,
        title: format!("{heading}: {}{remark}", alert.subject),
        labels: alert.labels.clone(),
        started_at_ms: alert.started_at_ms,
        // Never report a time before the start of the alert. The clock may have been set back, or another leader may
        // have opened the alert.
        occurred_at_ms: wall_time(entry.changed_at).max(alert.started_at_ms),
        checks: checks.clone(),
    };
    (content, notification)
}
