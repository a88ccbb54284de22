//! Interleaves loads in 100 ms time slices.
//!
//! The latency of a single write consists mostly of waiting for the disk and waiting for threads to wake. On a shared
//! machine, both waiting times vary from second to second by more than the differences between the agents. All agents
//! therefore run at the same time, and each agent receives load briefly while the others are idle.

use std::io;
use std::sync::Barrier;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::load::{LoadOutcome, LoadPlan};

/// The duration of the measurement in each time slice, excluding the warm-up.
const TIME_SLICE: Duration = Duration::from_millis(100);
/// The warm-up before each time slice, because an idle agent has cold caches.
const WARM_UP: Duration = Duration::from_millis(20);

/// Coordinates threads that take turns generating load.
#[derive(Debug)]
pub struct LoadScheduler {
    runners: usize,
    joined: AtomicUsize,
    turn: Barrier,
}

impl LoadScheduler {
    /// Creates a scheduler for `runners` threads. Each thread must call [`LoadScheduler::run`] the same number of
    /// times.
    pub fn new(runners: usize) -> LoadScheduler {
        LoadScheduler { runners, joined: AtomicUsize::new(0), turn: Barrier::new(runners) }
    }

    /// Runs `load` in time slices that add up to `length`. The threads that call this method take turns, so only one
    /// load runs at a time. `load` receives the index of the slice.
    ///
    /// # Errors
    /// Returns the first error from `load`. The other threads continue.
    pub fn run(
        &self,
        length: Duration,
        load: impl Fn(LoadPlan, u64) -> io::Result<LoadOutcome>,
    ) -> io::Result<LoadOutcome> {
        let place = self.joined.fetch_add(1, Ordering::Relaxed) % self.runners;
        let plan = LoadPlan { clients: 1, warm_up: WARM_UP, length: TIME_SLICE };
        let mut sum: Option<io::Result<LoadOutcome>> = None;
        self.turn.wait();
        for number in 0..length.div_duration_f64(TIME_SLICE).ceil() as u64 {
            for turn in 0..self.runners {
                if turn == place {
                    sum = Some(match sum.take() {
                        Some(Ok(before)) => load(plan, number).map(|outcome| before.merge_with_later_outcome(outcome)),
                        Some(error) => error,
                        None => load(plan, number),
                    });
                }
                self.turn.wait();
            }
        }
        sum.unwrap_or_else(|| Err(io::Error::other("the time is too short for a turn")))
    }
}
