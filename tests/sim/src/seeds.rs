//! Selects the seeds of a test, and runs them on virtual time.

use std::future::Future;
use std::ops::Range;

/// The first `subset` seeds, or the first `all` with `SIM_SEEDS=all`.
///
/// # Panics
/// `SIM_SEEDS` has another value.
pub fn selected(subset: u64, all: u64) -> Range<u64> {
    match std::env::var("SIM_SEEDS").unwrap_or_default().as_str() {
        "" => 0..subset,
        "all" => 0..all,
        other => panic!("SIM_SEEDS must be unset or \"all\", not {other:?}"),
    }
}

/// Runs `world` on one thread with a paused clock that jumps to the next timer when nothing else can run.
///
/// # Panics
/// When the runtime cannot be built, and when `world` panics.
pub fn on_virtual_time<T>(world: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime without I/O asks nothing of the system").block_on(world)
}
