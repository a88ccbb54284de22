//! Decides when a site may send a batch of values.
//!
//! A site sends about one batch per sampling interval, regardless of its number of nodes, because the packet overhead
//! is larger than the values themselves. A site that has used up its traffic budget sends less often, and sends only
//! its newest values.

use std::time::Duration;

use agent_core::Instant;
use agent_fleet_records::values::{ValueRule, ValueSelection};

/// How long the leader waits for values from other nodes, so that it can send them in one batch.
const BATCHING_DELAY: Duration = Duration::from_millis(500);

/// How many extra batches of values may be sent on top of the regular rate, for example to deliver the first values of
/// new checks.
const BURST_BATCHES_MAX: u32 = 3;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The period over which a monthly budget is spread: the 31 days of the longest month, plus one day, because a site may
/// spend one day's budget in advance.
const BUDGET_PERIOD: Duration = Duration::from_secs(32 * 24 * 3600);

/// The bytes that a batch costs in addition to its payload: packet headers and acknowledgments.
const BATCH_OVERHEAD_BYTES: usize = 250;

/// Returns the budget that an interval needs, even for a single value.
pub fn minimum_megabytes_per_month(interval_s: u32) -> u64 {
    const SMALLEST_PAYLOAD_BYTES: usize = 16;
    let batches = BUDGET_PERIOD.as_secs() / u64::from(interval_s.max(1));
    (batches * (BATCH_OVERHEAD_BYTES + SMALLEST_PAYLOAD_BYTES) as u64).div_ceil(1_000_000)
}

/// Limits how often a site sends batches of values, and how many bytes they use per month.
#[derive(Debug, Default)]
pub struct BatchPacer {
    /// The average time between two batches.
    period: Duration,
    bytes_per_month: u64,
    /// When the next batch would be due if the site sent exactly one batch per `period`. A few batches may be sent
    /// ahead of this time (`BURST_BATCHES_MAX`).
    ///
    /// Each batch that empties the backlog moves this time one `period` later. A time in the past is first moved up to
    /// the present, so an idle site does not save up extra batches.
    next_regular_batch_at: Instant,
    /// The time up to which the site has already spent its traffic budget.
    ///
    /// The monthly budget is spread evenly over the month, so bytes can be converted into time. For example, a batch
    /// that uses one hour's share of the budget moves this time one hour later.
    bytes_paid_until: Instant,
    exhausted_until: Option<Instant>,
}

impl BatchPacer {
    /// Sets the batch rate and the traffic budget from the rules in `selection`. A changed interval or budget takes
    /// effect at once.
    pub fn configure(&mut self, selection: &ValueSelection) {
        let rules = || selection.0.iter();
        let interval_s = rules().map(|rule| rule.interval_seconds).min().unwrap_or(1);
        let megabytes = match selection.is_empty() {
            true => ValueRule::default().megabytes_per_month.into(),
            false => rules().map(|rule| u64::from(rule.megabytes_per_month)).sum::<u64>(),
        };
        // Make the time between batches 10% shorter than the sampling interval. The site can then catch up after a late
        // batch, instead of sending all later batches late too.
        let period = Duration::from_secs(interval_s.into()) * 9 / 10;
        let bytes_per_month = megabytes * 1_000_000;
        if (period, bytes_per_month) != (self.period, self.bytes_per_month) {
            *self = BatchPacer { period, bytes_per_month, ..BatchPacer::default() };
        }
    }

    /// When to send the next batch, if the oldest queued values were received at `oldest`.
    pub fn next_batch_at(&self, oldest: Instant) -> Instant {
        let scheduled = self.next_regular_batch_at.since_start().saturating_sub(self.period * BURST_BATCHES_MAX);
        let paused_until = self.exhausted_until.unwrap_or_default();
        (oldest + BATCHING_DELAY).max(Instant::from_start(scheduled)).max(paused_until)
    }

    /// Forgets when the earlier batches were sent, so that the limit of one batch per `period` does not delay the next
    /// batch. The traffic budget is not reset, and can still delay it.
    pub fn restart_schedule(&mut self) {
        self.next_regular_batch_at = Instant::default();
    }

    /// When sending may resume, if the last batch has used up the budget.
    pub fn budget_exhausted_until(&self) -> Option<Instant> {
        self.exhausted_until
    }

    /// Records a sent batch, after which the site may have to pause to stay within its traffic budget.
    ///
    /// A site normally sends one batch per `period`, but a large backlog needs several batches. Only the batch that
    /// empties the backlog (`is_whole_backlog`) counts toward that rate, so the others can be sent without waiting. All
    /// batches count against the traffic budget.
    pub fn record_sent_batch(&mut self, payload_bytes: usize, is_whole_backlog: bool, now: Instant) {
        if is_whole_backlog {
            self.next_regular_batch_at = self.next_regular_batch_at.max(now) + self.period;
        }
        let share = (payload_bytes + BATCH_OVERHEAD_BYTES) as f64 / self.bytes_per_month.max(1) as f64;
        self.bytes_paid_until = self.bytes_paid_until.max(now) + BUDGET_PERIOD.mul_f64(share);
        let pause = self.bytes_paid_until.saturating_since(now + DAY);
        self.exhausted_until = (!pause.is_zero()).then(|| now + pause);
    }
}
