//! Schedules check runs.
//!
//! The first run starts at a random time within the interval. Each later run starts one interval after the previous run
//! ended, aligned to a shared tick. A check has at most one run in flight, and results of canceled runs are discarded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_core::Instant;
use agent_core::state::tables::CheckId;

use crate::local::RunId;

/// The tick to which runs are aligned, so that many runs start in one process wakeup. On a mostly idle machine, a
/// wakeup costs several times as much as a short check. No run is shifted by more than half a tick.
const SCHEDULER_TICK: Duration = Duration::from_millis(100);

/// The shortest check interval for which runs are aligned to `SCHEDULER_TICK`.
const TICK_ALIGNED_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Phase {
    Waiting { until: Instant },
    Running { run: RunId },
}

#[derive(Clone, Copy, Debug)]
struct ScheduledCheck {
    interval: Duration,
    phase: Phase,
}

/// The schedule of all periodic checks.
#[derive(Debug, Default)]
pub struct Schedule {
    entries: BTreeMap<CheckId, ScheduledCheck>,
    waiting: BTreeSet<(Instant, CheckId)>,
    last_run: RunId,
}

impl Schedule {
    /// Schedules or reschedules a check. The first run starts after the delay `stagger`. If the check has a run in
    /// flight, cancels that run and returns its ID.
    pub fn start(&mut self, now: Instant, id: &str, interval: Duration, stagger: Duration) -> Option<RunId> {
        let called_off = self.stop(id);
        let until = align_to_tick(now + stagger, interval);
        self.waiting.insert((until, id.to_owned()));
        self.entries.insert(id.to_owned(), ScheduledCheck { interval, phase: Phase::Waiting { until } });
        called_off
    }

    /// Unschedules a check. If the check has a run in flight, cancels that run and returns its ID.
    pub fn stop(&mut self, id: &str) -> Option<RunId> {
        match self.entries.remove(id)?.phase {
            Phase::Waiting { until } => {
                self.waiting.remove(&(until, id.to_owned()));
                None
            }
            Phase::Running { run } => Some(run),
        }
    }

    /// Returns the next due check, which counts as running until [`Schedule::finish_run`].
    pub fn start_next_due_check(&mut self, now: Instant) -> Option<(CheckId, RunId)> {
        if self.waiting.first().is_none_or(|(at, _)| *at > now) {
            return None;
        }
        let (_, id) = self.waiting.pop_first()?;
        self.last_run += 1;
        let run = self.last_run;
        let entry = self.entries.get_mut(&id).expect("a waiting check has an entry");
        entry.phase = Phase::Running { run };
        Some((id, run))
    }

    /// Records the end of a run and schedules the next. Returns false if the run was canceled, so its result must be
    /// discarded.
    pub fn finish_run(&mut self, now: Instant, id: &str, run: RunId) -> bool {
        let Some(entry) = self.entries.get_mut(id) else { return false };
        match entry.phase {
            Phase::Running { run: current } if current == run => {
                let until = align_to_tick(now + entry.interval, entry.interval);
                entry.phase = Phase::Waiting { until };
                self.waiting.insert((until, id.to_owned()));
                true
            }
            Phase::Running { .. } | Phase::Waiting { .. } => false,
        }
    }

    /// Whether the check is still waiting for the result of `run`.
    pub fn is_current_run(&self, id: &str, run: RunId) -> bool {
        self.entries
            .get(id)
            .is_some_and(|entry| matches!(entry.phase, Phase::Running { run: current } if current == run))
    }

    /// When the next check is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.waiting.first().map(|(at, _)| *at)
    }
}

/// Rounds `at` to the nearest multiple of `SCHEDULER_TICK`. Leaves `at` unchanged if `interval` is below
/// `TICK_ALIGNED_INTERVAL_MIN`, because rounding would distort such a short interval.
fn align_to_tick(at: Instant, interval: Duration) -> Instant {
    if interval < TICK_ALIGNED_INTERVAL_MIN {
        return at;
    }
    let since_start = at.since_start() + SCHEDULER_TICK / 2;
    let over = since_start.as_nanos() % SCHEDULER_TICK.as_nanos();
    Instant::from_start(
        since_start
            - Duration::from_nanos(u64::try_from(over).expect("the remainder of a scheduler tick fits in 64 bits")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn instant_at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn the_interval_is_measured_from_the_end_of_the_previous_run() {
        let mut schedule = Schedule::default();
        schedule.start(instant_at(0), "web", 10 * SECOND, 3 * SECOND);
        assert_eq!(schedule.start_next_due_check(instant_at(2)), None);
        let (id, run) = schedule.start_next_due_check(instant_at(3)).unwrap();
        assert_eq!(schedule.deadline(), None, "one run at a time");
        assert!(schedule.finish_run(instant_at(9), &id, run));
        assert_eq!(schedule.deadline(), Some(instant_at(19)));
    }

    #[test]
    fn checks_run_on_the_same_tick_if_they_are_due_at_nearly_the_same_time() {
        let ms = |ms| Instant::from_start(Duration::from_millis(ms));
        let mut schedule = Schedule::default();
        schedule.start(instant_at(0), "a", SECOND, Duration::from_millis(260));
        schedule.start(instant_at(0), "b", SECOND, Duration::from_millis(340));
        schedule.start(instant_at(0), "often", SECOND / 2, Duration::from_millis(333));
        assert_eq!(schedule.deadline(), Some(ms(300)));
        let a = schedule.start_next_due_check(ms(300)).unwrap();
        let b = schedule.start_next_due_check(ms(300)).unwrap();
        assert_eq!(schedule.start_next_due_check(ms(333)).unwrap().0, "often");
        assert!(schedule.finish_run(ms(304), &a.0, a.1) && schedule.finish_run(ms(349), &b.0, b.1));
        assert_eq!(schedule.deadline(), Some(ms(1300)));
        assert!(schedule.start_next_due_check(ms(1300)).is_some() && schedule.start_next_due_check(ms(1300)).is_some());
    }

    #[test]
    fn the_result_of_a_canceled_run_is_discarded() {
        let mut schedule = Schedule::default();
        schedule.start(instant_at(0), "web", 10 * SECOND, Duration::ZERO);
        let (_, run) = schedule.start_next_due_check(instant_at(0)).unwrap();
        assert_eq!(schedule.start(instant_at(1), "web", 10 * SECOND, SECOND), Some(run));
        assert!(!schedule.finish_run(instant_at(1), "web", run));
        assert_eq!(schedule.deadline(), Some(instant_at(2)));
        assert_eq!(schedule.stop("web"), None);
        assert_eq!(schedule.start_next_due_check(instant_at(60)), None);
    }
}
