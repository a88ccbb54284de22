//! Rate-limits the writes of the cache file.

use std::time::Duration;

use crate::Instant;

pub(super) const HOUR: Duration = Duration::from_secs(3600);

/// How long changes are collected before a write.
const DELAY: Duration = Duration::from_secs(10);

/// The number of writes in a full budget. The budget regains one write each hour.
const BURST: u32 = 10;

/// How soon a change must reach the disk.
#[derive(Clone, Copy, Debug)]
pub(super) enum Urgency {
    /// After [`DELAY`], regardless of the budget.
    Required,
    /// After [`DELAY`] if the budget allows it, and otherwise within an hour.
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
            Urgency::Required => DELAY,
            Urgency::Soon => {
                self.is_charged = true;
                self.debt(now).saturating_sub(HOUR * (BURST - 1)).max(DELAY)
            }
            Urgency::Hourly => HOUR,
            Urgency::Shutdown => return,
        };
        self.deadline = self.deadline.into_iter().chain([now + delay]).min();
    }

    fn debt(&self, now: Instant) -> Duration {
        self.full_at.map(|at| at.saturating_since(now)).unwrap_or_default()
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Records a write. Returns whether there is anything to write.
    pub fn take(&mut self, now: Instant) -> bool {
        if std::mem::take(&mut self.is_charged) {
            self.full_at = Some(now + (self.debt(now) + HOUR).min(HOUR * BURST));
        }
        self.deadline = None;
        std::mem::take(&mut self.is_dirty)
    }
}
