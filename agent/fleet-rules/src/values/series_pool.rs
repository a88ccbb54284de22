//! Shares the series of queued values, and measures the memory of a queue.

use std::collections::BTreeMap;

use super::Series;

/// The memory limit of a queue. Beyond it, the oldest values are dropped.
const QUEUE_BYTES_MAX: usize = 1 << 20;

const QUEUE_ENTRY_OVERHEAD_BYTES: usize = 64;
const BYTES_PER_QUEUED_VALUE: usize = size_of::<(Series, Option<f64>)>();

/// The values of one queued sampling.
pub(super) type Values = Vec<(Series, Option<f64>)>;

#[derive(Debug, Default)]
pub(super) struct SeriesPool {
    /// The number of queued values of each series.
    counts: BTreeMap<Series, usize>,
    bytes: usize,
}

impl SeriesPool {
    /// Accounts for values that are being queued, and returns them with shared series.
    pub fn add(&mut self, values: impl IntoIterator<Item = (Series, Option<f64>)>) -> Values {
        let share = |(series, value)| {
            let entry = self.counts.entry(series);
            let shared = entry.key().clone();
            let count = entry.or_default();
            self.bytes += BYTES_PER_QUEUED_VALUE + if *count == 0 { shared.memory_bytes() } else { 0 };
            *count += 1;
            (shared, value)
        };
        let mut values: Values = values.into_iter().map(share).collect();
        values.shrink_to_fit();
        values
    }

    /// Accounts for values that have left the queue.
    pub fn release(&mut self, values: &Values) {
        for (series, _) in values {
            self.bytes -= BYTES_PER_QUEUED_VALUE;
            match self.counts.get_mut(series) {
                Some(count) if *count > 1 => *count -= 1,
                _ => self.bytes -= self.counts.remove(series).map_or(0, |_| series.memory_bytes()),
            }
        }
    }

    /// Whether a queue of this many samplings is over its limit.
    pub fn is_overfull(&self, samplings: usize) -> bool {
        self.bytes + samplings * QUEUE_ENTRY_OVERHEAD_BYTES > QUEUE_BYTES_MAX
    }

    /// The queued series, sorted.
    pub fn series(&self) -> Vec<Series> {
        self.counts.keys().cloned().collect()
    }
}
