//! The latest values that the hub has acknowledged. The site's leader keeps them so that it can resend them if the hub
//! loses its in-memory values.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::Instant;
use agent_core::state::tables::UnixMs;

use super::Series;
use super::backlog::QueuedSampling;
use super::recent::{SITE_MEMORY_BYTES_MAX, stale_after_ms};

#[derive(Debug)]
struct AcknowledgedValue {
    sequence: u64,
    received: Instant,
    time_ms: UnixMs,
    interval_s: u32,
    value: f64,
}

/// For each series, the latest value that the hub has acknowledged. A series is removed once the node reports the end
/// of that series. This cache has the same size limit as the hub has for one site's values (`SITE_MEMORY_BYTES_MAX`).
#[derive(Debug, Default)]
pub(super) struct AcknowledgedValues {
    values: BTreeMap<Series, AcknowledgedValue>,
    bytes: usize,
}

impl AcknowledgedValues {
    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Stores values that the hub has just acknowledged. They must be newer than all values that were added before.
    pub(super) fn add(
        &mut self,
        QueuedSampling { sequence, received, time_ms, interval_s, values, .. }: QueuedSampling,
    ) {
        for (series, value) in values {
            if self.values.remove(&series).is_some() {
                self.bytes -= series.memory_bytes();
            }
            if let Some(value) = value.filter(|_| self.bytes + series.memory_bytes() <= SITE_MEMORY_BYTES_MAX) {
                self.bytes += series.memory_bytes();
                self.values.insert(series, AcknowledgedValue { sequence, received, time_ms, interval_s, value });
            }
        }
    }

    /// Evicts stale values, such as those of a removed node. A value's age is measured against the newest value in this
    /// cache, not against the clock.
    pub(super) fn remove_stale_values(&mut self) {
        let Some(newest) = self.values.values().map(|value| value.received).max() else { return };
        self.values
            .retain(|_, value| newest < value.received + Duration::from_millis(stale_after_ms(value.interval_s)));
        self.bytes = self.values.keys().map(Series::memory_bytes).sum();
    }

    /// Converts the values back into queue entries, newest first. Values that a node measured together end up in the
    /// same entry.
    pub(super) fn into_samplings(self) -> impl Iterator<Item = QueuedSampling> {
        let mut samplings = BTreeMap::new();
        for (series, AcknowledgedValue { sequence, received, time_ms, interval_s, value }) in self.values {
            let empty = QueuedSampling { sequence, received, time_ms, end: 0, interval_s, values: Vec::new() };
            samplings.entry(sequence).or_insert(empty).values.push((series, Some(value)));
        }
        samplings.into_values().rev()
    }
}
