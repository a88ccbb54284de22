//! Rate-limits the writes of the cache file.

use std::time::Duration;

use agent_core::Instant;

pub(super) const HOUR: Duration = Duration::from_secs(3600);

/// How long changes are collected before a write.
const WRITE_DEBOUNCE_DELAY: Duration = Duration::from_secs(10);

/// How many writes with `WriteUrgency::Soon` can happen in quick succession. Each such write uses up one unit of this
/// budget, and one unit is restored every hour.
const WRITE_BUDGET_MAX: u32 = 10;

/// How soon a change must reach the disk.
#[derive(Clone, Copy, Debug)]
pub(super) enum WriteUrgency {
    /// Write after [`WRITE_DEBOUNCE_DELAY`], ignoring the rate limit.
    Required,
    /// Write after [`WRITE_DEBOUNCE_DELAY`] if the rate limit allows it, and otherwise within an hour.
    Soon,
    /// Write within an hour.
    Hourly,
    /// Write at shutdown, unless another change causes an earlier write.
    AtShutdown,
}

#[derive(Debug, Default)]
pub(super) struct WriteSchedule {
    is_dirty: bool,
    deadline: Option<Instant>,
    /// Whether the next disk write counts against the rate limit, which allows a burst of `WRITE_BUDGET_MAX` writes.
    counts_against_budget: bool,
    /// When the rate limit will again allow a full burst of `WRITE_BUDGET_MAX` writes.
    budget_refilled_at: Option<Instant>,
}

impl WriteSchedule {
    pub fn request_write(&mut self, now: Instant, urgency: WriteUrgency) {
        self.is_dirty = true;
        let delay = match urgency {
            WriteUrgency::Required => WRITE_DEBOUNCE_DELAY,
            WriteUrgency::Soon => {
                self.counts_against_budget = true;
                self.time_until_budget_refilled(now)
                    .saturating_sub(HOUR * (WRITE_BUDGET_MAX - 1))
                    .max(WRITE_DEBOUNCE_DELAY)
            }
            WriteUrgency::Hourly => HOUR,
            WriteUrgency::AtShutdown => return,
        };
        self.deadline = self.deadline.into_iter().chain([now + delay]).min();
    }

    fn time_until_budget_refilled(&self, now: Instant) -> Duration {
        self.budget_refilled_at.map(|at| at.saturating_since(now)).unwrap_or_default()
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns whether there are unsaved changes. If so, the caller must write them: this method already marks them as
    /// saved at `now`.
    pub fn take_pending_write(&mut self, now: Instant) -> bool {
        if std::mem::take(&mut self.counts_against_budget) {
            self.budget_refilled_at =
                Some(now + (self.time_until_budget_refilled(now) + HOUR).min(HOUR * WRITE_BUDGET_MAX));
        }
        self.deadline = None;
        std::mem::take(&mut self.is_dirty)
    }
}
