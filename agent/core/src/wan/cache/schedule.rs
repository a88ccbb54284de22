//! Rate-limits the writes of the cache file.

use std::time::Duration;

use crate::Instant;

pub(super) const HOUR: Duration = Duration::from_secs(3600);

/// How long changes are collected before a write.
const WRITE_DEBOUNCE_DELAY: Duration = Duration::from_secs(10);

/// The number of writes in a full budget. The budget regains one write each hour.
const WRITE_BUDGET_MAX: u32 = 10;

/// How soon a change must reach the disk.
#[derive(Clone, Copy, Debug)]
pub(super) enum Urgency {
    /// After [`WRITE_DEBOUNCE_DELAY`], regardless of the budget.
    Required,
    /// After [`WRITE_DEBOUNCE_DELAY`] if the budget allows it, and otherwise within an hour.
    Soon,
    /// Within an hour.
    Hourly,
    /// Only at shutdown.
    Shutdown,
}

#[derive(Debug, Default)]
pub(super) struct WriteSchedule {
    is_dirty: bool,
    deadline: Option<Instant>,
    /// Whether the next write is charged to the budget.
    is_charged: bool,
    /// When the budget is full again.
    full_at: Option<Instant>,
}

impl WriteSchedule {
    pub fn request(&mut self, now: Instant, urgency: Urgency) {
        self.is_dirty = true;
        let delay = match urgency {
            Urgency::Required => WRITE_DEBOUNCE_DELAY,
            Urgency::Soon => {
                self.is_charged = true;
                self.time_until_budget_is_full(now)
                    .saturating_sub(HOUR * (WRITE_BUDGET_MAX - 1))
                    .max(WRITE_DEBOUNCE_DELAY)
            }
            Urgency::Hourly => HOUR,
            Urgency::Shutdown => return,
        };
        self.deadline = self.deadline.into_iter().chain([now + delay]).min();
    }

    fn time_until_budget_is_full(&self, now: Instant) -> Duration {
        self.full_at.map(|at| at.saturating_since(now)).unwrap_or_default()
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Records a write. Returns whether there is anything to write.
    pub fn take_pending_write(&mut self, now: Instant) -> bool {
        if std::mem::take(&mut self.is_charged) {
            self.full_at = Some(now + (self.time_until_budget_is_full(now) + HOUR).min(HOUR * WRITE_BUDGET_MAX));
        }
        self.deadline = None;
        std::mem::take(&mut self.is_dirty)
    }
}
