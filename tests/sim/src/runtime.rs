//! Tokio runtimes that make a run repeatable: one thread, a paused clock and seeded randomness.
//!
//! Tokio wakes the receivers of a `watch` channel in a random order. Tokio's random number generator can be seeded only
//! with `--cfg tokio_unstable`, which `.cargo/config.toml` sets.

use tokio::runtime::{Builder, Runtime};

/// Returns a builder for a runtime without I/O, whose clock jumps to the next timer when no task can run.
pub(crate) fn builder(seed: u64) -> Builder {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    seed_scheduler(&mut builder, seed);
    builder
}

/// Builds a runtime from [`builder`] without further options.
pub(crate) fn new(seed: u64) -> Runtime {
    builder(seed).build().expect("a runtime without I/O needs no system resources")
}

/// Runs a simulation that needs only one runtime.
pub fn run_on_virtual_time<T>(seed: u64, world: impl Future<Output = T>) -> T {
    new(seed).block_on(world)
}

#[cfg(tokio_unstable)]
fn seed_scheduler(builder: &mut Builder, seed: u64) {
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
}

/// A fallback that only prints a warning, because the scheduler cannot be seeded without `tokio_unstable`. That flag is
/// missing when `RUSTFLAGS` replaces the flags of `.cargo/config.toml`.
#[cfg(not(tokio_unstable))]
fn seed_scheduler(_: &mut Builder, _: u64) {
    static WARN_ONCE: std::sync::Once = std::sync::Once::new();
    WARN_ONCE.call_once(|| eprintln!("seeds may not repeat: add `--cfg tokio_unstable` to RUSTFLAGS"));
}
