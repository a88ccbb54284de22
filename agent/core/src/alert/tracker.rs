//! Decides when to send a message about a change in a subject's condition. A subject is the thing that an alert
//! monitors.
//!
//! A worse condition is reported after [`Policy::delay`]. A better condition is reported only after it has stayed the
//! same for [`Policy::flap_window`]. While a subject is flapping, its reported condition can therefore only get worse,
//! so at most 2 messages are sent. Once the subject is stable, at most 1 more message reports the final condition.
//!
//! A full queue accepts only recovery messages, so that every reported failure is followed by a recovery message. Other
//! messages wait in the tracker. If a failure ends while its message is still waiting, the message is counted as
//! dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::queue::{Batch, OpenAlert, Queue, QueuedMessage};
use super::settings::Policy;
use crate::Instant;
use crate::plugin::notification::{AffectedCheck, Event, Notification, RepeatedAlert, Severity};
use crate::split_mix::SplitMix64;
use crate::state::document::Content;
use crate::state::tables::{DocumentOp, Documents, UnixMs};

/// How long the count of dropped messages may stay unsaved. The delay limits how often the count is written while the
/// queue is full.
const DROP_COUNT_SAVE_DELAY: Duration = Duration::from_secs(60);

/// The condition of an alert's subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The subject is failing.
    Failing(Severity),
    /// The subject is healthy, or is not monitored anymore.
    Clear,
    /// No message is queued for the subject. An open alert stays open.
    Silenced,
}

/// The state of one subject, as reported by an alert source. The source limits the size of all strings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The current condition.
    pub condition: Condition,
    /// The description of the subject for the title of a message.
    pub subject: String,
    /// Why the condition became `Clear` although the subject did not recover, for example "deregistered".
    pub remark: Option<&'static str>,
    /// The labels that identify the subject for the receiver.
    pub labels: BTreeMap<String, String>,
    /// The health checks to include in a message.
    pub checks: Vec<AffectedCheck>,
}

impl Observation {
    /// Returns the observation of a subject that no longer exists.
    pub fn removed() -> Observation {
        let (subject, labels, checks) = Default::default();
        Observation { condition: Condition::Clear, subject, remark: Some("deregistered"), labels, checks }
    }
}

/// A subject that is failing or has an open alert.
struct Entry {
    observation: Observation,
    /// When the condition last changed.
    changed_at: Instant,
    /// When the subject started to fail, with any severity.
    failing_since: Instant,
    /// The severity of the subject's open alert; `None` if no alert is open.
    reported: Option<Severity>,
    /// When the next message is due.
    due: Option<Instant>,
}

impl Entry {
    fn new(now: Instant) -> Entry {
        Entry { observation: Observation::removed(), changed_at: now, failing_since: now, reported: None, due: None }
    }

    fn is_failing(&self) -> bool {
        matches!(self.observation.condition, Condition::Failing(_))
    }

    fn next_message_at(&self, policy: &Policy) -> Option<Instant> {
        match (self.observation.condition, self.reported) {
            (Condition::Silenced, _) | (Condition::Clear, None) => None,
            (Condition::Failing(_), None) => Some(self.failing_since + policy.delay),
            (Condition::Failing(severity), Some(reported)) if severity == reported => None,
            (Condition::Failing(severity), Some(reported)) if severity > reported => {
                Some(self.changed_at + policy.delay)
            }
            (Condition::Failing(_) | Condition::Clear, Some(_)) => Some(self.changed_at + policy.flap_window),
        }
    }
}

/// The message timers of one notifier. Each subject is identified by a key of at most 256 bytes. The key starts with
/// the name of the alert source.
pub struct Tracker {
    policy: Policy,
    random: SplitMix64,
    entries: BTreeMap<String, Entry>,
    /// The entries with a pending failure message, by due time.
    failures: BTreeSet<(Instant, String)>,
    /// The entries with a pending recovery message, by due time.
    recoveries: BTreeSet<(Instant, String)>,
    /// The documents from which `Entry::reported` was read.
    known: Documents,
    is_full: bool,
    saved_drops: u64,
    unsaved_drops: u64,
    save_drops_at: Option<Instant>,
}

impl Tracker {
    /// Creates a tracker without subjects. `seed` determines the IDs of alerts and messages.
    pub fn new(policy: Policy, seed: u64) -> Tracker {
        Tracker {
            policy,
            random: SplitMix64::new(seed),
            entries: BTreeMap::new(),
            failures: BTreeSet::new(),
            recoveries: BTreeSet::new(),
            known: Documents::default(),
            is_full: false,
            saved_drops: 0,
            unsaved_drops: 0,
            save_drops_at: None,
        }
    }

    /// Applies a new policy to the running timers.
    pub fn set_policy(&mut self, policy: Policy) {
        self.policy = policy;
        for key in self.entries.keys().cloned().collect::<Vec<_>>() {
            self.update(Instant::START, key, |_| {});
        }
    }

    /// Updates the entries from the open alerts that have changed in `queue`. Returns true if an open alert has a
    /// subject that the tracker does not know, for example after an election. The alert sources must then report all
    /// their subjects again. A subject that no source reports counts as removed.
    pub fn sync_open_alerts(&mut self, now: Instant, queue: &Queue<'_>) -> bool {
        let mut has_unknown = false;
        for key in queue.changed_alerts(&mut self.known) {
            let reported = queue.alert(&key).map(|alert| alert.known.severity);
            has_unknown |= reported.is_some() && !self.entries.contains_key(&key);
            self.update(now, key, |entry| entry.reported = reported);
        }
        let saved = queue.dropped_failure_count();
        self.unsaved_drops = self.unsaved_drops.saturating_sub(saved.saturating_sub(self.saved_drops));
        self.saved_drops = saved;
        self.save_drops_at = self.save_drops_at.filter(|_| self.unsaved_drops > 0);
        has_unknown
    }

    /// Records the current condition of a subject.
    pub fn observe(&mut self, now: Instant, key: String, observation: Observation) {
        let is_waiting = |entry: &Entry| entry.reported.is_none() && entry.due.is_some_and(|due| due <= now);
        if self.is_full && observation.condition == Condition::Clear && self.entries.get(&key).is_some_and(is_waiting) {
            self.unsaved_drops += 1;
            self.save_drops_at.get_or_insert(now + DROP_COUNT_SAVE_DELAY);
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
    pub fn plan(&mut self, now: Instant, wall_ms: UnixMs, queue: &Queue<'_>) -> Vec<DocumentOp> {
        let mut batch = Batch::new(*queue);
        self.is_full = batch.length() >= self.policy.queue_size;
        let is_due = |(due, _): &&(Instant, String)| *due <= now;
        for (_, key) in self.recoveries.iter().take_while(is_due).chain(self.failures.iter().take_while(is_due)) {
            let entry = &self.entries[key];
            if !batch.has_capacity() || entry.is_failing() && batch.length() >= self.policy.queue_size {
                break;
            }
            let (alert, notification) = build_due_message(entry, queue.alert(key), (now, wall_ms), &mut self.random);
            batch.push(key, &alert, &QueuedMessage { queued_at_ms: wall_ms, notification });
        }
        batch.finish(self.saved_drops + self.unsaved_drops, self.save_drops_at.is_some_and(|at| at <= now))
    }

    /// Returns when [`Tracker::plan`] will next produce a write, unless a subject changes earlier.
    pub fn deadline(&self) -> Option<Instant> {
        let failure = self.failures.first().filter(|_| !self.is_full);
        failure.into_iter().chain(self.recoveries.first()).map(|(due, _)| *due).chain(self.save_drops_at).min()
    }

    /// Counts a message that the receiver has rejected. The count is saved by the next write, which also removes the
    /// message from the queue.
    pub fn count_rejection(&mut self, now: Instant) {
        self.unsaved_drops += 1;
        self.save_drops_at = Some(now);
    }

    /// Returns the open alert with this key, with the current output of its checks.
    pub fn repeated_alert(&self, queue: &Queue<'_>, key: &str) -> Option<RepeatedAlert> {
        let OpenAlert { id, subject, severity, labels, started_at_ms } = queue.alert(key)?.known;
        let checks = self.entries.get(key).into_iter().flat_map(|entry| &entry.observation.checks);
        let outputs = checks.map(|check| check.output.clone()).collect();
        let title = format!("{}: {subject}", failure_heading(severity));
        Some(RepeatedAlert { alert_id: id, severity, title, labels, started_at_ms, outputs })
    }

    /// The number of dropped messages that [`Queue::dropped_failure_count`] does not include yet.
    pub fn unsaved_drops(&self) -> u64 {
        self.unsaved_drops
    }

    /// Changes an entry, and updates the indexes that order the entries by due time.
    fn update(&mut self, now: Instant, key: String, change: impl FnOnce(&mut Entry)) {
        let mut entry = self.entries.remove(&key).unwrap_or_else(|| Entry::new(now));
        if let Some(due) = entry.due {
            self.due_time_index_for(&entry).remove(&(due, key.clone()));
        }
        change(&mut entry);
        entry.due = entry.next_message_at(&self.policy);
        if let Some(due) = entry.due {
            self.due_time_index_for(&entry).insert((due, key.clone()));
        }
        if entry.is_failing() || entry.reported.is_some() {
            self.entries.insert(key, entry);
        }
    }

    fn due_time_index_for(&mut self, entry: &Entry) -> &mut BTreeSet<(Instant, String)> {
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
fn build_due_message(
    entry: &Entry,
    open: Option<Content<OpenAlert>>,
    (now, wall_ms): (Instant, UnixMs),
    random: &mut SplitMix64,
) -> (Content<OpenAlert>, Notification) {
    let Observation { condition, subject, remark, labels, checks } = &entry.observation;
    let wall_time = |at: Instant| wall_ms.saturating_sub(now.saturating_since(at).as_millis() as u64);
    let mut new_id = || format!("{:016x}", random.next_u64());
    let previous_severity = open.as_ref().map(|alert| alert.known.severity);
    let mut content = open.unwrap_or_else(|| {
        let (subject, labels, started_at_ms) = (subject.clone(), labels.clone(), wall_time(entry.failing_since));
        Content::new(OpenAlert { id: new_id(), subject, severity: Severity::Warning, labels, started_at_ms })
    });
    let alert = &mut content.known;
    let (event, heading) = match condition {
        Condition::Failing(severity) => (Event::Failure, failure_heading(*severity)),
        Condition::Clear | Condition::Silenced => (Event::Recovery, "RESOLVED"),
    };
    if let Condition::Failing(severity) = condition {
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
