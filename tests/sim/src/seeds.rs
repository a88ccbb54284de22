//! Selects the seeds of a test, runs them, and prints the command that repeats a failure.
//!
//! | Variable | Seeds |
//! |---|---|
//! | none | the first few, on one core |
//! | `SIM_SEEDS=all` | the test's full range, on all cores |
//! | `SEED=17 SEEDS=100` | 100 seeds from 17, on all cores; the defaults are 0 and 1 |

use std::num::NonZero;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{env, thread};

use crate::log;
use crate::world::Report;

/// The number of seeds within which an injected bug must be detected.
const BUG_DETECTION_SEEDS_MAX: u64 = 40;

/// How many seeds a test runs.
#[derive(Clone, Copy, Debug)]
pub struct Seeds {
    /// The number of seeds in an ordinary test run.
    pub ci: u64,
    /// The number of seeds with `SIM_SEEDS=all`.
    pub all: u64,
}

impl Seeds {
    /// Requires that no seed breaks an invariant.
    ///
    /// # Panics
    /// A seed fails, or an environment variable has an invalid value.
    pub fn assert_all_pass(self, simulate: impl Fn(u64) -> Report + Sync) {
        self.for_each(|seed| {
            let report = simulate(seed);
            report.assert_passed();
            let (hash, lines) = report.digest;
            let last = report.tail.lines().last().unwrap_or_default();
            println!("seed {seed}: {lines} lines, digest {hash:016x}, {}", last.trim());
        });
    }

    /// Requires that two runs of each seed have the same trace.
    ///
    /// # Panics
    /// The traces differ, or an environment variable has an invalid value.
    pub fn assert_repeatable(self, simulate: impl Fn(u64) -> Report + Sync) {
        self.for_each(|seed| {
            let first = simulate(seed);
            let second = simulate(seed);
            assert_eq!(first.digest, second.digest, "the runs differ:\n{}---\n{}", first.tail, second.tail);
        });
    }

    /// Runs `test` once for each seed, and stops at the first panic.
    ///
    /// # Panics
    /// The test panics, or an environment variable has an invalid value.
    pub fn for_each(self, test: impl Fn(u64) + Sync) {
        log::init_logging();
        let (seeds, threads) = self.range_and_thread_count();
        let next = AtomicU64::new(seeds.start);
        let has_failed = AtomicBool::new(false);
        let name = thread::current().name().unwrap_or_default().to_owned();
        let work = || {
            while !has_failed.load(Ordering::Relaxed) {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if !seeds.contains(&seed) {
                    break;
                }
                if catch_unwind(AssertUnwindSafe(|| test(seed))).is_err() {
                    has_failed.store(true, Ordering::Relaxed);
                    eprintln!("seed {seed} failed; repeat it with: LOG=1 SEED={seed} just sim --no-capture {name}");
                }
            }
        };
        thread::scope(|scope| {
            (1..threads).for_each(|_| drop(scope.spawn(work)));
            work();
        });
        assert!(!has_failed.into_inner(), "a seed failed");
    }

    /// Returns the seeds, and the number of threads that run them. An ordinary run uses one thread and leaves the other
    /// cores to other tests.
    fn range_and_thread_count(self) -> (Range<u64>, usize) {
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        match (requested_seeds(), env::var("SIM_SEEDS").unwrap_or_default().as_str()) {
            (Some(seeds), _) => (seeds, cores),
            (None, "all") => (0..self.all, cores),
            (None, "") => (0..self.ci, 1),
            (None, other) => panic!("SIM_SEEDS must be unset or \"all\", not {other:?}"),
        }
    }
}

/// The seeds that `SEED` and `SEEDS` select, if either is set.
///
/// # Panics
/// A value is not a number.
pub fn requested_seeds() -> Option<Range<u64>> {
    let number = |name: &str| {
        let text = env::var(name).ok()?;
        Some(text.parse::<u64>().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")))
    };
    let first = number("SEED");
    let count = number("SEEDS");
    first.or(count)?;
    let first = first.unwrap_or(0);
    Some(first..first + count.unwrap_or(1))
}

/// Runs a simulation with an injected bug, seed by seed, and returns the first failure. The search starts at
/// `likely_seed`, so it ends quickly if that seed still detects the bug.
///
/// # Panics
/// No seed detects the bug.
pub fn expect_simulation_failure(likely_seed: u64, simulate: impl Fn(u64) -> Report) -> String {
    let mut seeds = (likely_seed..BUG_DETECTION_SEEDS_MAX).chain(0..likely_seed);
    let found = seeds.find_map(|seed| Some((seed, simulate(seed).broken.into_iter().next()?)));
    let (seed, failure) = found.expect("a seed detects the injected bug");
    println!("seed {seed}: {failure}");
    failure
}
