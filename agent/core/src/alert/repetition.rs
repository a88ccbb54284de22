//! Sends the open alerts again, for receivers that forget alerts when they restart.
//!
//! The schedule exists only in the leader's memory, so repeating writes nothing. The plugin states the interval in its
//! reply. A new leader does not know the interval, and therefore starts with a round.
//!
//! Alerts are repeated only while the queue is empty, and no message is sent during a repeat. A repeat therefore never
//! contradicts a message.

use std::collections::VecDeque;
use std::time::Duration;

use super::queue::Queue;
use super::tracker::Tracker;
use crate::Instant;
use crate::backoff::Backoff;
use crate::plugin::notification::{DeliveryError, RepeatedAlert, Retry};

/// The maximum number of alerts in one run of the plugin, which must stay within the default CPU limit.
pub(super) const BATCH_ALERTS_MAX: usize = 16;

const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Replaces the interval until the plugin has stated one. The first round can fail because the plugin is still loading.
const BACKOFF: Backoff = Backoff::new(INTERVAL_MIN, Duration::from_secs(60));

/// When a plugin that does not repeat alerts is asked again. It may have been updated in the meantime.
const DECLINED_INTERVAL: Duration = Duration::from_secs(600);

/// The result of repeating a batch: the time until the next round, or `None` if the receiver needs no repeats.
pub type RepeatResult = Result<Option<Duration>, DeliveryError>;

/// The schedule on which one notifier repeats its open alerts.
#[derive(Default)]
pub(super) struct Repetition {
    interval: Option<Duration>,
    /// When the next batch is due; `None` without open alerts, and after a reload.
    due: Option<Instant>,
    /// The keys of the alerts that the current round has not sent yet.
    remaining: VecDeque<String>,
    batches_sent: u32,
    is_sending: bool,
    waits_for_queue: bool,
    last_error: String,
}

impl Repetition {
    /// Returns the batch to send now, if any. `is_idle` says that no message is queued or being sent.
    pub(super) fn start(
        &mut self,
        now: Instant,
        is_idle: bool,
        queue: &Queue<'_>,
        tracker: &Tracker,
    ) -> Option<Vec<RepeatedAlert>> {
        self.waits_for_queue = !is_idle;
        if self.is_sending {
            return None;
        }
        if queue.alert_keys("").next().is_none() {
            *self = Repetition { interval: self.interval, ..Repetition::default() };
            return None;
        }
        let due = *self.due.get_or_insert(now + self.interval.unwrap_or_default());
        if !is_idle || now < due {
            return None;
        }
        if self.remaining.is_empty() {
            self.remaining = queue.alert_keys("").map(str::to_owned).collect();
        }
        let keys = std::iter::from_fn(|| self.remaining.pop_front());
        let batch: Vec<_> = keys.filter_map(|key| tracker.repeated_alert(queue, &key)).take(BATCH_ALERTS_MAX).collect();
        if batch.is_empty() {
            self.due = Some(now + self.interval.unwrap_or(BACKOFF.maximum()));
            return None;
        }
        self.is_sending = true;
        Some(batch)
    }

    /// Records the result of the batch in flight. A failed batch waits for the next round, so that it cannot block the
    /// other batches.
    pub(super) fn finish(&mut self, now: Instant, result: RepeatResult) {
        self.is_sending = false;
        if self.due.is_none() {
            // The batch was sent with the settings from before a reload.
            return;
        }
        let retry = match result {
            Ok(interval) => {
                if interval.is_none() {
                    self.remaining.clear();
                }
                self.interval = Some(interval.unwrap_or(DECLINED_INTERVAL).max(INTERVAL_MIN));
                self.last_error.clear();
                None
            }
            Err(DeliveryError { message, retry }) => {
                self.last_error = format!("could not repeat the open alerts: {message}");
                Some(retry)
            }
        };
        let interval = self.interval.unwrap_or(BACKOFF.delay_after_doublings(self.batches_sent));
        self.batches_sent = self.batches_sent.saturating_add(1);
        self.due = Some(match retry {
            None | Some(Retry::Never) if !self.remaining.is_empty() => now,
            None => now + interval,
            Some(retry) => now + interval.max(retry.minimum_delay()),
        });
    }

    /// Starts a new round at once, because the receiver or the interval may have changed.
    pub(super) fn restart(&mut self) {
        *self = Repetition { is_sending: self.is_sending, ..Repetition::default() };
    }

    pub(super) fn is_sending(&self) -> bool {
        self.is_sending
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due.filter(|_| !self.is_sending && !self.waits_for_queue)
    }

    /// The error of the last batch; empty if it succeeded.
    pub(super) fn last_error(&self) -> &str {
        &self.last_error
    }
}
