//! A latency histogram.
//!
//! Latencies are counted in nanoseconds. Each range between two consecutive powers of two has 256 buckets, so quantiles
//! are accurate to 0.4%. Recording a sample only increments a counter, so the histogram always takes 70 KiB.

use std::time::Duration;

/// Each range between two consecutive powers of two is divided into `1 << PRECISION_BITS` buckets.
const PRECISION_BITS: u32 = 8;
/// Enough buckets for 2^42 nanoseconds, which is over an hour. Longer latencies go into the last bucket.
const BUCKETS: usize = ((42 - PRECISION_BITS as usize) + 1) << PRECISION_BITS;

/// A latency histogram.
#[derive(Clone, Debug)]
pub struct Histogram {
    counts: Vec<u64>,
    total: u64,
    longest: Duration,
}

impl Histogram {
    /// Creates an empty histogram.
    pub fn new() -> Histogram {
        Histogram { counts: vec![0; BUCKETS], total: 0, longest: Duration::ZERO }
    }

    /// Records one latency.
    pub fn record(&mut self, latency: Duration) {
        let nanoseconds = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.counts[bucket_index(nanoseconds)] += 1;
        self.total += 1;
        self.longest = self.longest.max(latency);
    }

    /// Merges another histogram into this one.
    pub fn add(&mut self, other: &Histogram) {
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
        self.total += other.total;
        self.longest = self.longest.max(other.longest);
    }

    /// Returns the number of samples.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the exact maximum latency.
    pub fn longest(&self) -> Duration {
        self.longest
    }

    /// Returns the latency at the quantile `share` (0 to 1), or zero if there are no samples.
    pub fn quantile(&self, share: f64) -> Duration {
        let wanted = (self.total as f64 * share).ceil().max(1.0) as u64;
        let mut seen = 0;
        for (index, count) in self.counts.iter().enumerate() {
            seen += count;
            if seen >= wanted {
                return Duration::from_nanos(bucket_upper_bound(index)).min(self.longest);
            }
        }
        self.longest
    }
}

/// Returns the bucket index of a latency. Values below `2^PRECISION_BITS` are exact; larger values keep their top
/// `PRECISION_BITS + 1` bits.
fn bucket_index(nanoseconds: u64) -> usize {
    let magnitude = nanoseconds.checked_ilog2().unwrap_or(0);
    let shift = magnitude.saturating_sub(PRECISION_BITS);
    let index = ((shift as usize) << PRECISION_BITS) + (nanoseconds >> shift) as usize;
    index.min(BUCKETS - 1)
}

/// Returns the largest latency in a bucket.
fn bucket_upper_bound(index: usize) -> u64 {
    let index = index as u64;
    let shift = (index >> PRECISION_BITS).saturating_sub(1);
    ((index - (shift << PRECISION_BITS) + 1) << shift) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_rounds_a_latency_up_only_slightly() {
        for nanoseconds in (0..200).chain([1_000, 65_535, 65_536, 1_234_567, 999_999_999, 60_000_000_000]) {
            let top = bucket_upper_bound(bucket_index(nanoseconds));
            assert!(top >= nanoseconds, "{nanoseconds} is above its bucket's {top}");
            assert!(top - nanoseconds <= nanoseconds / 64, "{nanoseconds} is far below its bucket's {top}");
        }
    }

    #[test]
    fn quantiles_are_within_2_percent_of_the_exact_values() {
        let mut histogram = Histogram::new();
        for microseconds in 1..=1000 {
            histogram.record(Duration::from_micros(microseconds));
        }
        let near = |share: f64, microseconds: f64| {
            let found = histogram.quantile(share).as_secs_f64() * 1e6;
            assert!((found / microseconds - 1.0).abs() < 0.02, "{share}: {found} instead of {microseconds}");
        };
        near(0.5, 500.0);
        near(0.99, 990.0);
        near(1.0, 1000.0);
    }

    #[test]
    fn the_quantile_of_an_empty_histogram_is_zero() {
        assert_eq!(Histogram::new().quantile(0.99), Duration::ZERO);
    }
}
