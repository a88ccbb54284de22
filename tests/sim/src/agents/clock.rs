//! The true time of a simulation.
//!
//! Each agent also has its own clock (see [`super::hosts`]), which can run fast or slow, stop with its process, and
//! show a different wall time.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use agent_core::state::tables::UnixMs;

/// The wall time at which every simulation starts: 2026-01-01T00:00:00Z.
const EPOCH_MS: UnixMs = 1_767_225_600_000;

/// The length of a simulation step, in microseconds. It is the resolution of tokio's timers.
pub const STEP_US: u64 = 1_000;

/// The simulation clock. Cheap to clone.
#[derive(Clone, Default)]
pub struct Clock {
    us: Arc<AtomicU64>,
}

impl Clock {
    /// Returns the microseconds since the simulation started.
    pub fn elapsed_us(&self) -> u64 {
        self.us.load(Ordering::Relaxed)
    }

    /// Advances by one step.
    pub fn advance_one_step(&self) {
        self.advance(1);
    }

    /// Advances by `ms` milliseconds.
    pub fn advance(&self, ms: u64) {
        self.us.fetch_add(ms * STEP_US, Ordering::Relaxed);
    }

    /// Returns the current time plus `time`, in microseconds.
    pub fn deadline_us(&self, time: Duration) -> u64 {
        self.elapsed_us() + u64::try_from(time.as_micros()).expect("worlds last for seconds")
    }
}

/// A host's wall clock. Cheap to clone.
#[derive(Clone)]
pub struct WallClock {
    world: Clock,
    wrong_by_ms: Arc<AtomicI64>,
}

impl WallClock {
    /// Creates a clock with this offset from the true time.
    pub fn new(world: &Clock, wrong_by_ms: i64) -> Self {
        WallClock { world: world.clone(), wrong_by_ms: Arc::new(AtomicI64::new(wrong_by_ms)) }
    }

    /// Sets the offset from the true time.
    pub fn set_offset_ms(&self, wrong_by_ms: i64) {
        self.wrong_by_ms.store(wrong_by_ms, Ordering::Relaxed);
    }
}

impl agent_runtime::env::Clock for WallClock {
    fn wall_ms(&self) -> UnixMs {
        let right = EPOCH_MS + self.world.elapsed_us() / 1_000;
        right.saturating_add_signed(self.wrong_by_ms.load(Ordering::Relaxed))
    }
}
