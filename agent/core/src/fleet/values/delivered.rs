//! The latest values that the hub has acknowledged. The site's leader keeps them so that it can resend them if the hub
//! loses its in-memory values.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Series;
use super::backlog::QueuedSampling;
use super::recent::{SITE_BYTES_MAX, value_freshness_period_ms};
use crate::Instant;

#[derive(Debug)]
struct DeliveredValue {
    sequence: u64,
    received: Instant,
    interval_s: u32,
    value: f64,
}

/// The latest value of each series, except for series that have ended. The total size is limited to the amount that the
/// hub stores for one site.
#[derive(Debug, Default)]
pub(super) struct DeliveredValues {
    values: BTreeMap<Series, DeliveredValue>,
    bytes: usize,
}

impl DeliveredValues {
    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Adds a sampling that is newer than all earlier ones.
    pub(super) fn add(&mut self, QueuedSampling { sequence, received, interval_s, values }: QueuedSampling) {
        for (series, value) in values {
            if self.values.remove(&series).is_some() {
                self.bytes -= series.cost_bytes();
            }
            if let Some(value) = value.filter(|_| self.bytes + series.cost_bytes() <= SITE_BYTES_MAX) {
                self.bytes += series.cost_bytes();
                self.values.insert(series, DeliveredValue { sequence, received, interval_s, value });
            }
        }
    }

    /// Evicts the values that were already stale when the newest value was received, such as the values of a removed
    /// node.
    pub(super) fn remove_stale(&mut self) {
        let Some(newest) = self.values.values().map(|value| value.received).max() else { return };
        self.values.retain(|_, value| {
            newest < value.received + Duration::from_millis(value_freshness_period_ms(value.interval_s))
        });
        self.bytes = self.values.keys().map(Series::cost_bytes).sum();
    }

    /// Returns the values in their original samplings, newest first.
    pub(super) fn into_samplings(self) -> impl Iterator<Item = QueuedSampling> {
        let mut samplings = BTreeMap::new();
        for (series, DeliveredValue { sequence, received, interval_s, value }) in self.values {
            let empty = QueuedSampling { sequence, received, interval_s, values: Vec::new() };
            samplings.entry(sequence).or_insert(empty).values.push((series, Some(value)));
        }
        samplings.into_values().rev()
    }
}
