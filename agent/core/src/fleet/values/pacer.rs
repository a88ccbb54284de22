//! Decides when a site may send a batch of values.
//!
//! A site sends about one batch per sampling interval, regardless of its number of nodes, because the packet overhead
//! is larger than the values themselves. A site that has used up its traffic budget sends less often, and sends only
//! its newest values.

use std::time::Duration;

use super::selection::{ValueRule, ValueSelection};
use crate::Instant;

/// How long the leader waits for samplings from other nodes, so that it can send them in one batch.
const GATHER_DELAY: Duration = Duration::from_millis(500);

/// The number of batches that may be sent ahead of schedule, for example to deliver the first values of new checks.
const EARLY_BATCHES_MAX: u32 = 3;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The period over which a monthly budget is spread: the 31 days of the longest month, plus one day, because a site may
/// spend one day's budget in advance.
const BUDGET_PERIOD: Duration = Duration::from_secs(32 * 24 * 3600);

/// The bytes that a batch costs in addition to its payload: packet headers and acknowledgments.
const BATCH_OVERHEAD_BYTES: usize = 250;

/// A site's use of its uplink for values.
#[derive(Debug, Default)]
pub struct Pacer {
    /// The average time between two batches.
    period: Duration,
    bytes_per_month: u64,
    /// The time up to which the sent batches have used up the send schedule. Each batch that empties the backlog sets
    /// this field to `max(field, now) + period`.
    batches_scheduled_until: Instant,
    /// The time at which the budget, which accrues at a constant rate, will cover all bytes sent so far.
    bytes_paid_until: Instant,
    exhausted_until: Option<Instant>,
}

impl Pacer {
    /// Sets the pace from the intervals and budgets in `selection`. A changed interval or budget takes effect at once.
    pub fn select(&mut self, selection: &ValueSelection) {
        let rules = || selection.0.iter();
        let interval_s = rules().map(|rule| rule.interval_seconds).min().unwrap_or(1);
        let megabytes = match selection.is_empty() {
            true => ValueRule::default().megabytes_per_month.into(),
            false => rules().map(|rule| u64::from(rule.megabytes_per_month)).sum::<u64>(),
        };
        // Make the period 10% shorter than the sampling interval, so that one late batch does not delay all later
        // batches.
        let (period, bytes_per_month) = (Duration::from_secs(interval_s.into()) * 9 / 10, megabytes * 1_000_000);
        if (period, bytes_per_month) != (self.period, self.bytes_per_month) {
            *self = Pacer { period, bytes_per_month, ..Pacer::default() };
        }
    }

    /// When to send a backlog whose oldest sampling was received at `oldest`.
    pub fn due(&self, oldest: Instant) -> Instant {
        let scheduled = self.batches_scheduled_until.since_start().saturating_sub(self.period * EARLY_BATCHES_MAX);
        (oldest + GATHER_DELAY).max(Instant::from_start(scheduled)).max(self.exhausted_until.unwrap_or_default())
    }

    /// Resets the schedule, so that only the traffic budget can delay the next batch.
    pub fn restart_schedule(&mut self) {
        self.batches_scheduled_until = Instant::default();
    }

    /// When sending may resume, if the last batch has used up the budget.
    pub fn exhausted_until(&self) -> Option<Instant> {
        self.exhausted_until
    }

    /// Charges a batch to the budget, and returns the pause that the budget then requires. If the batch did not hold
    /// the whole backlog, the schedule does not advance, so only the budget can delay the rest of the backlog.
    pub fn charge(&mut self, payload_bytes: usize, is_whole_backlog: bool, now: Instant) -> Duration {
        if is_whole_backlog {
            self.batches_scheduled_until = self.batches_scheduled_until.max(now) + self.period;
        }
        let share = (payload_bytes + BATCH_OVERHEAD_BYTES) as f64 / self.bytes_per_month.max(1) as f64;
        self.bytes_paid_until = self.bytes_paid_until.max(now) + BUDGET_PERIOD.mul_f64(share);
        let pause = self.bytes_paid_until.saturating_since(now + DAY);
        self.exhausted_until = (!pause.is_zero()).then(|| now + pause);
        pause
    }
}
