//! The leader's timer for reaping KV tombstones.
//!
//! A tombstone preserves the index of a deletion for blocking queries and can be reaped after [`TOMBSTONE_TTL`]. The
//! timer fires every [`TOMBSTONE_BATCH_INTERVAL`], and only while tombstones exist, so it never wakes an idle leader.
//! Both durations are Consul's defaults.

use std::collections::VecDeque;
use std::time::Duration;

use crate::Instant;
use crate::state::tables::Index;

/// The minimum time for which a tombstone is retained.
pub const TOMBSTONE_TTL: Duration = Duration::from_secs(15 * 60);

/// How long the timer collects KV deletions into one batch. The tombstones of a batch are reaped together,
/// `TOMBSTONE_TTL` after the batch is closed.
pub const TOMBSTONE_BATCH_INTERVAL: Duration = Duration::from_secs(30);

/// The leader's schedule for reaping tombstones.
#[derive(Debug, Default)]
pub struct TombstoneTimer {
    /// The index of the newest KV deletion in the current batch. `None` if no batch is open.
    newest: Option<Index>,
    /// When the current batch of deletions is closed. Its tombstones are then scheduled for removal.
    close_batch_at: Option<Instant>,
    /// The timer groups deletions into batches, one for each `TOMBSTONE_BATCH_INTERVAL`. This queue has an item for
    /// each finished batch: the time to remove its tombstones, and its highest tombstone index.
    reap_deadlines: VecDeque<(Instant, Index)>,
}

/// An event that the leader reports to the timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// Keys have been deleted, and their tombstones still exist. The index is at least as high as the index of the
    /// newest tombstone.
    Deleted(Index),
    /// Time has passed.
    Tick,
}

/// An action for the leader to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Propose reaping the tombstones up to this index.
    Reap(Index),
}

impl TombstoneTimer {
    /// Handles one input and returns the actions that are due.
    pub fn step(&mut self, now: Instant, input: Input) -> Vec<Output> {
        match input {
            Input::Deleted(index) if self.newest_deletion_index() < Some(index) => {
                self.newest = Some(index);
                self.close_batch_at.get_or_insert(now + TOMBSTONE_BATCH_INTERVAL);
            }
            Input::Deleted(_) | Input::Tick => {}
        }
        if self.close_batch_at.is_some_and(|at| at <= now) {
            self.close_batch_at = None;
            self.reap_deadlines.extend(self.newest.take().map(|index| (now + TOMBSTONE_TTL, index)));
        }
        let mut due = None;
        while let Some((at, index)) = self.reap_deadlines.front().copied()
            && at <= now
        {
            self.reap_deadlines.pop_front();
            due = Some(Output::Reap(index));
        }
        due.into_iter().collect()
    }

    /// Returns the time of the next step and the reason for that deadline.
    pub fn deadline(&self) -> Option<(Instant, &'static str)> {
        let note = self.close_batch_at.map(|at| (at, "waiting to schedule the cleanup of deleted keys"));
        let reap = self.reap_deadlines.front().map(|(at, _)| (*at, "waiting to reap tombstones of deleted keys"));
        note.into_iter().chain(reap).min()
    }

    fn newest_deletion_index(&self) -> Option<Index> {
        self.newest.or(self.reap_deadlines.back().map(|(_, index)| *index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instant_at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn the_timer_has_no_deadline_without_tombstones() {
        assert_eq!(TombstoneTimer::default().deadline(), None);
    }

    #[test]
    fn tombstones_are_reaped_in_one_batch_when_their_ttl_expires() {
        let mut timer = TombstoneTimer::default();
        assert_eq!(timer.step(instant_at(0), Input::Deleted(7)), []);
        assert_eq!(timer.step(instant_at(10), Input::Deleted(9)), []);
        assert_eq!(timer.deadline(), Some((instant_at(30), "waiting to schedule the cleanup of deleted keys")));
        assert_eq!(timer.step(instant_at(30), Input::Tick), []);
        assert_eq!(timer.deadline(), Some((instant_at(930), "waiting to reap tombstones of deleted keys")));
        assert_eq!(timer.step(instant_at(929), Input::Deleted(9)), []);
        assert_eq!(timer.step(instant_at(930), Input::Tick), [Output::Reap(9)]);
        assert_eq!(timer.deadline(), None);
    }

    #[test]
    fn tombstones_created_at_different_times_are_reaped_separately() {
        let mut timer = TombstoneTimer::default();
        timer.step(instant_at(0), Input::Deleted(1));
        timer.step(instant_at(30), Input::Tick);
        timer.step(instant_at(100), Input::Deleted(2));
        timer.step(instant_at(130), Input::Tick);
        assert_eq!(timer.step(instant_at(930), Input::Tick), [Output::Reap(1)]);
        assert_eq!(timer.step(instant_at(1030), Input::Tick), [Output::Reap(2)]);
    }
}
