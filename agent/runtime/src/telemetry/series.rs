//! One metric series: the current interval, the previous interval and the total since startup.
//!
//! Intervals are numbered by wall time and advance only on a read or write, so an idle agent needs no timer. Each
//! thread writes to its own shard to avoid cache line contention.

use std::sync::atomic::{AtomicUsize, Ordering};

use agent_compat::sort::CompactSort;
use parking_lot::{Mutex, MutexGuard};

/// The number of shards per series. Threads share shards if there are more threads than shards.
const SERIES_SHARDS: usize = 4;

/// The number of recent values that each shard keeps for quantiles.
const QUANTILE_SAMPLES_MAX: usize = 64;

/// Summary statistics for the values of an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Aggregate {
    /// The number of values.
    pub count: u64,
    /// The sum of the values.
    pub sum: f64,
    /// The minimum, or zero if there are no values.
    pub min: f64,
    /// The maximum, or zero if there are no values.
    pub max: f64,
    sum_of_squares: f64,
}

impl Aggregate {
    fn add(&mut self, value: f64) {
        self.min = if self.count == 0 { value } else { self.min.min(value) };
        self.max = if self.count == 0 { value } else { self.max.max(value) };
        self.count += 1;
        self.sum += value;
        self.sum_of_squares += value * value;
    }

    fn merge(&mut self, other: &Aggregate) {
        if other.count == 0 {
            return;
        }
        self.min = if self.count == 0 { other.min } else { self.min.min(other.min) };
        self.max = if self.count == 0 { other.max } else { self.max.max(other.max) };
        self.count += other.count;
        self.sum += other.sum;
        self.sum_of_squares += other.sum_of_squares;
    }

    /// Returns the mean, or zero if there are no values.
    pub fn mean(&self) -> f64 {
        if self.count == 0 { 0.0 } else { self.sum / self.count as f64 }
    }

    /// Returns the sample standard deviation, or zero for fewer than two values.
    pub fn stddev(&self) -> f64 {
        if self.count < 2 {
            return 0.0;
        }
        let count = self.count as f64;
        let variance = (count * self.sum_of_squares - self.sum * self.sum) / (count * (count - 1.0));
        variance.max(0.0).sqrt()
    }
}

/// Totals since startup, with quantiles of the recent values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SeriesTotal {
    /// The number of values.
    pub count: u64,
    /// The sum of the values.
    pub sum: f64,
    /// The 0.5, 0.9 and 0.99 quantiles of the recent values, or NaN if the series is idle.
    pub quantiles: [f64; 3],
}

impl SeriesTotal {
    /// The total of a series with no values.
    pub const EMPTY_TOTAL: SeriesTotal = SeriesTotal { count: 0, sum: 0.0, quantiles: [f64::NAN; 3] };
}

/// The recorded values of one counter or timer. Thread-safe: each call locks a shard for only a few instructions.
pub struct Series([SeriesShard; SERIES_SHARDS]);

/// A shard, aligned to avoid false sharing.
#[repr(align(128))]
struct SeriesShard(Mutex<ShardState>);

impl SeriesShard {
    fn lock(&self) -> MutexGuard<'_, ShardState> {
        self.0.lock()
    }
}

struct ShardState {
    total: Aggregate,
    running: (u64, Aggregate),
    finished: (u64, Aggregate),
    recent: Vec<f32>,
    /// The index to overwrite next once `recent` is full.
    oldest: usize,
    keeps_recent: bool,
}

/// Returns the index of the current thread's shard.
fn thread_shard_index() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static THREAD_SHARD_INDEX: usize = NEXT.fetch_add(1, Ordering::Relaxed) % SERIES_SHARDS;
    }
    THREAD_SHARD_INDEX.with(|own| *own)
}

impl Series {
    /// Creates an empty series. A `timed` series keeps its recent values for quantiles.
    pub fn new(timed: bool) -> Self {
        Series(std::array::from_fn(|_| SeriesShard(Mutex::new(ShardState::new(timed)))))
    }

    /// Records `value` in the aggregation interval with the number `interval`.
    pub fn add(&self, interval: u64, value: f64) {
        let mut values = self.0[thread_shard_index()].lock();
        if values.running.0 != interval {
            values.finished = values.running;
            values.running = (interval, Aggregate::default());
        }
        values.running.1.add(value);
        values.total.add(value);
        if values.keeps_recent {
            values.record_quantile_sample(value as f32);
        }
    }

    /// Returns the aggregated values of one interval. `interval` is an interval number. Only the last two intervals
    /// that have values are available.
    pub fn aggregate_for_interval(&self, interval: u64) -> Option<Aggregate> {
        let mut found = Aggregate::default();
        for part in &self.0 {
            let values = part.lock();
            for (number, aggregate) in [&values.running, &values.finished] {
                if *number == interval {
                    found.merge(aggregate);
                }
            }
        }
        Some(found).filter(|aggregate| aggregate.count > 0)
    }

    /// Returns the totals since startup. `interval` is the number of the current aggregation interval, and determines
    /// which values are recent enough for the quantiles.
    pub fn total(&self, interval: u64) -> SeriesTotal {
        let mut total = Aggregate::default();
        let mut recent: Vec<f32> = Vec::new();
        for part in &self.0 {
            let values = part.lock();
            total.merge(&values.total);
            if values.running.0 + 1 >= interval {
                recent.extend(&values.recent);
            }
        }
        recent.compact_sort_by(f32::total_cmp);
        let quantile = |q: f64| match recent.len() {
            0 => f64::NAN,
            count => f64::from(recent[((count as f64 * q).ceil() as usize).clamp(1, count) - 1]),
        };
        SeriesTotal { count: total.count, sum: total.sum, quantiles: [quantile(0.5), quantile(0.9), quantile(0.99)] }
    }
}

impl ShardState {
    fn new(keeps_recent: bool) -> Self {
        let none = (0, Aggregate::default());
        ShardState { total: none.1, running: none, finished: none, recent: Vec::new(), oldest: 0, keeps_recent }
    }

    fn record_quantile_sample(&mut self, value: f32) {
        if self.recent.len() < QUANTILE_SAMPLES_MAX {
            return self.recent.push(value);
        }
        self.recent[self.oldest] = value;
        self.oldest = (self.oldest + 1) % QUANTILE_SAMPLES_MAX;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_keeps_the_statistics_of_the_previous_time_interval() {
        let series = Series::new(true);
        series.add(7, 2.0);
        series.add(7, 4.0);
        series.add(8, 100.0);
        let seven = series.aggregate_for_interval(7).expect("values came in during it");
        assert_eq!((seven.count, seven.min, seven.max, seven.mean()), (2, 2.0, 4.0, 3.0));
        assert!((seven.stddev() - 2f64.sqrt()).abs() < 1e-12);
        assert_eq!(series.aggregate_for_interval(9), None);
    }

    #[test]
    fn values_from_all_threads_are_merged() {
        let series = Series::new(true);
        series.add(6, 9.0);
        std::thread::scope(|scope| {
            for value in 1..=SERIES_SHARDS * 2 {
                let series = &series;
                scope.spawn(move || series.add(7, value as f64));
            }
        });
        let seven = series.aggregate_for_interval(7).expect("values came in during it");
        assert_eq!((seven.count, seven.min, seven.max, seven.sum), (8, 1.0, 8.0, 36.0));
        assert_eq!(series.total(7).count, 9);
    }

    #[test]
    fn quantiles_are_computed_from_recent_values_and_are_nan_if_there_are_none() {
        let series = Series::new(true);
        for value in 0..200 {
            series.add(7, f64::from(value));
        }
        assert_eq!(series.total(8).quantiles, [167.0, 193.0, 199.0]);
        assert!(series.total(9).quantiles.iter().all(|quantile| quantile.is_nan()));
        assert_eq!(series.total(9).count, 200);
    }
}
