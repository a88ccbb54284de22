//! Sends the open alerts again, for receivers that forget alerts when they restart.
//!
//! A round sends every open alert once, in batches. The schedule of rounds exists only in the leader's memory, so
//! repeats cause no Raft writes. The plugin's reply sets the interval between rounds. A new leader does not know the
//! interval, and therefore starts a round at once.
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

/// The maximum number of alerts in one run of the plugin. The batch is small so that the run stays within the default
/// CPU limit.
pub(super) const BATCH_ALERTS_MAX: usize = 16;

const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The backoff between rounds until the plugin has returned a repeat interval. The backoff is needed because the first
/// round can fail while the plugin is still loading.
const BACKOFF: Backoff = Backoff::new(INTERVAL_MIN, Duration::from_secs(60));

/// The delay before the next round if the plugin has declined to repeat alerts. The plugin is asked again because it
/// may have been updated in the meantime.
const RETRY_DELAY_AFTER_DECLINE: Duration = Duration::from_secs(600);

/// The result of repeating a batch: the time until the next round, or `None` if the receiver needs no repeats.
pub type RepeatResult = Result<Option<Duration>, DeliveryError>;

/// The schedule on which one notifier repeats its open alerts.
#[derive(Default)]
pub(super) struct RepeatSchedule {
    interval: Option<Duration>,
    /// When the next batch is due. `None` if there are no open alerts, or directly after a reload.
    due: Option<Instant>,
    /// The keys of the alerts that the current round has not sent yet.
    remaining: VecDeque<String>,
    batches_sent: u32,
    is_sending: bool,
    waits_for_queue: bool,
    last_error: String,
}

impl RepeatSchedule {
    /// Returns the batch to send now, if any. `is_idle` must be true only if no message is queued or being sent.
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
            *self = RepeatSchedule { interval: self.interval, ..RepeatSchedule::default() };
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

    /// Records the result of the batch in flight. A failed batch is not retried until the next round, so that it cannot
    /// block the other batches.
    pub(super) fn finish(&mut self, now: Instant, result: RepeatResult) {
        self.is_sending = false;
        if self.due.is_none() {
            // Ignore the result, because the settings were reloaded while the batch was in flight.
            return;
        }
        let retry = match result {
            Ok(interval) => {
                if interval.is_none() {
                    self.remaining.clear();
                }
                self.interval = Some(interval.unwrap_or(RETRY_DELAY_AFTER_DECLINE).max(INTERVAL_MIN));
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
        *self = RepeatSchedule { is_sending: self.is_sending, ..RepeatSchedule::default() };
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
