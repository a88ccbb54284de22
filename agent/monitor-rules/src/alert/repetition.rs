//! Sends the open alerts again, for receivers that forget alerts when they restart.
//!
//! A round sends every open alert once, in batches. The schedule of rounds exists only in the leader's memory, so
//! repeats cause no Raft writes. The plugin's reply sets the interval between rounds. A new leader does not know the
//! interval, and therefore starts a round at once.
//!
//! A batch is sent only while the message queue is empty, and newly queued messages wait until that batch has been
//! sent. A repeated alert therefore never contradicts a queued message, such as a recovery.

use std::collections::VecDeque;
use std::time::Duration;

use agent_core::Instant;
use agent_core::backoff::Backoff;
use agent_node_rules::plugin::notification::{DeliveryError, RepeatedAlert, RetryTiming};

use super::queue::Queue;
use super::tracker::AlertTracker;

/// The maximum number of alerts in one run of the notifier's plugin. The batch is small so that the run stays within
/// the default CPU limit.
pub(super) const BATCH_ALERTS_MAX: usize = 16;

const REPEAT_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The delay between rounds while the repeat interval is unknown. The interval comes from the plugin's first successful
/// reply. Earlier attempts can fail, for example because the plugin is still loading.
const BACKOFF: Backoff = Backoff::new(REPEAT_INTERVAL_MIN, Duration::from_secs(60));

/// How long to wait after the plugin replies that its receiver needs no repeated alerts. The plugin is then asked
/// again, because it may have been updated in the meantime.
const PLUGIN_RECHECK_DELAY: Duration = Duration::from_secs(600);

/// The plugin's reply to a batch of repeated alerts: how often to repeat the open alerts, or `None` if the receiver
/// needs no repeats.
pub type RepeatAlertsResult = Result<Option<Duration>, DeliveryError>;

/// The schedule on which one notifier repeats its open alerts.
#[derive(Default)]
pub(super) struct RepeatSchedule {
    interval: Option<Duration>,
    /// When to send the next batch of open alerts. `None` if there are no open alerts, or directly after a reload.
    due: Option<Instant>,
    /// The keys of the alerts that are still to be sent in the current round. A round sends every open alert once.
    remaining: VecDeque<String>,
    batches_sent: u32,
    is_sending: bool,
    waits_for_queue: bool,
    last_error: String,
}

impl RepeatSchedule {
    /// Returns the batch of open alerts to send now, if any. `is_idle` means that the notifier has no message that is
    /// queued or being sent.
    pub(super) fn start_batch(
        &mut self,
        now: Instant,
        is_idle: bool,
        queue: &Queue<'_>,
        tracker: &AlertTracker,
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
        let batch: Vec<_> =
            keys.filter_map(|key| tracker.build_repeated_alert(queue, &key)).take(BATCH_ALERTS_MAX).collect();
        if batch.is_empty() {
            self.due = Some(now + self.interval.unwrap_or(BACKOFF.maximum()));
            return None;
        }
        self.is_sending = true;
        Some(batch)
    }

    /// Records the result of sending a batch of open alerts.
    ///
    /// If the batch failed, its alerts are skipped until all open alerts are due to be repeated again. A batch that
    /// always fails therefore cannot keep the remaining batches from being sent.
    pub(super) fn finish_batch(&mut self, now: Instant, result: RepeatAlertsResult) {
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
                self.interval = Some(interval.unwrap_or(PLUGIN_RECHECK_DELAY).max(REPEAT_INTERVAL_MIN));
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
            None | Some(RetryTiming::Never) if !self.remaining.is_empty() => now,
            None => now + interval,
            Some(retry) => now + interval.max(retry.minimum_delay()),
        });
    }

    /// Resets the schedule, so that all open alerts are sent again at once. New settings may have changed the alerts'
    /// receiver or the repeat interval.
    pub(super) fn restart(&mut self) {
        *self = RepeatSchedule { is_sending: self.is_sending, ..RepeatSchedule::default() };
    }

    pub(super) fn has_batch_in_flight(&self) -> bool {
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
