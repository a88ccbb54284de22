//! The environment of a simulated agent: a wall clock that follows virtual time, and seeded randomness.

use std::sync::{Arc, Mutex, PoisonError};

use agent_core::state::tables::UnixMs;
use agent_runtime::env::{Clock, Env, Random};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::network::SimNetwork;

/// The wall time at which every simulation starts: 2026-01-01T00:00:00Z.
const EPOCH_MS: UnixMs = 1_767_225_600_000;

/// Wall time that follows the runtime's (paused) clock.
pub struct SimClock {
    started: tokio::time::Instant,
}

impl Clock for SimClock {
    fn wall_ms(&self) -> UnixMs {
        EPOCH_MS + u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// A seeded random number generator. All callers must draw from the generator in a deterministic order.
#[derive(Clone)]
pub struct SimRandom {
    rng: Arc<Mutex<StdRng>>,
}

impl SimRandom {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        SimRandom { rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))) }
    }

    /// Returns a random number below `end`.
    ///
    /// # Panics
    /// When `end` is zero.
    pub fn below(&self, end: u64) -> u64 {
        self.u64() % end
    }

    /// Returns a random element of `choices`, which must not be empty.
    pub fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Returns true with a probability of `per_mille` in 1,000.
    pub fn chance_per_mille(&self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }
}

impl Random for SimRandom {
    fn u64(&self) -> u64 {
        self.rng.lock().unwrap_or_else(PoisonError::into_inner).next_u64()
    }
}

/// Returns the environment of one agent. `started` is the start of the simulation, so that wall time continues across
/// agent restarts.
pub fn env(started: tokio::time::Instant, random: &SimRandom, network: &SimNetwork) -> Env {
    Env::new(Arc::new(SimClock { started }), Arc::new(random.clone()), Arc::new(network.clone()))
}
