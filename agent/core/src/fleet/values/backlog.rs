//! The queue in which a site's leader holds samplings until the hub acknowledges them. A sampling is the set of values
//! that one node measured at one time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::delivered::DeliveredValues;
use super::{AgedSampling, Batch, NodeValues, Series};
use crate::Instant;
use crate::acl::{Access, Permissions, Resource};

/// The memory limit. Beyond it, the oldest samplings are dropped.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

const SAMPLING_OVERHEAD_BYTES: usize = 64;
const VALUE_BYTES: usize = size_of::<(Series, Option<f64>)>();

/// A batch is full once it has `FULL_BATCH_VALUES` values, or once its distinct series take `FULL_BATCH_SERIES_BYTES`
/// of memory in total. The last sampling that is added may take the batch beyond these limits.
pub(super) const FULL_BATCH_VALUES: usize = 2000;
pub(super) const FULL_BATCH_SERIES_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct QueuedSampling {
    pub(super) sequence: u64,
    pub(super) received: Instant,
    pub(super) interval_s: u32,
    pub(super) values: Vec<(Series, Option<f64>)>,
}

/// The queue of a site's samplings, oldest first.
#[derive(Debug, Default)]
pub struct Backlog {
    samplings: VecDeque<QueuedSampling>,
    /// The shared copy of each queued series, with the number of queued values in that series.
    series: BTreeMap<Series, usize>,
    bytes: usize,
    last_sequence: u64,
    acknowledged_sequence: u64,
    delivered: DeliveredValues,
    dropped: u64,
}

/// Whether a site's `wan.hub_policy` lets the hub read the check that a series belongs to.
fn is_visible(series: &Series, hub_policy: &Permissions) -> bool {
    hub_policy.allows(Access::Read, Resource::Node(series.label("node").unwrap_or_default()))
        && series.label("service").is_none_or(|service| hub_policy.allows(Access::Read, Resource::Service(service)))
}

impl Backlog {
    /// Queues the values of a node, except those that `hub_policy` hides from the hub.
    pub fn push(&mut self, received: NodeValues, hub_policy: Option<&Permissions>, now: Instant) {
        self.dropped += u64::from(received.dropped);
        for sampling in received.samplings {
            let values = sampling.values.into_iter();
            let visible = values.filter(|(series, _)| hub_policy.is_none_or(|policy| is_visible(series, policy)));
            let mut values: Vec<_> = visible.map(|(series, value)| (self.acquire(series), value)).collect();
            values.shrink_to_fit();
            if !values.is_empty() {
                self.last_sequence += 1;
                self.bytes += SAMPLING_OVERHEAD_BYTES;
                let (sequence, interval_s) = (self.last_sequence, sampling.interval_s);
                self.samplings.push_back(QueuedSampling { sequence, received: now, interval_s, values });
            }
        }
        while self.bytes > BACKLOG_BYTES_MAX {
            self.dropped += self.remove_oldest().map_or(0, |queued| queued.values.len() as u64);
        }
    }

    /// When the oldest sampling was received; `None` if the backlog is empty.
    pub fn oldest(&self) -> Option<Instant> {
        self.samplings.front().map(|queued| queued.received)
    }

    /// Returns a batch of the oldest samplings without removing them. The flag is true if the batch holds the whole
    /// backlog.
    pub fn batch(&self, now: Instant) -> (Batch, bool) {
        let mut batch = Batch { samplings: Vec::new(), dropped: self.dropped };
        let (mut distinct, mut series_bytes, mut value_count) = (BTreeSet::new(), 0, 0);
        for QueuedSampling { sequence, received, interval_s, values } in &self.samplings {
            if value_count >= FULL_BATCH_VALUES || series_bytes >= FULL_BATCH_SERIES_BYTES {
                return (batch, false);
            }
            for (series, _) in values {
                series_bytes += if distinct.insert(series) { series.cost_bytes() } else { 0 };
            }
            value_count += values.len();
            batch.samplings.push(AgedSampling {
                sequence: *sequence,
                age_ms: u64::try_from(now.saturating_since(*received).as_millis()).unwrap_or(u64::MAX),
                sampling: super::Sampling { interval_s: *interval_s, values: values.iter().cloned().collect() },
            });
        }
        (batch, true)
    }

    /// Removes the samplings of a batch that the hub has received.
    pub fn acknowledge(&mut self, batch: &Batch) {
        let last = batch.samplings.last().map_or(0, |aged| aged.sequence);
        while self.samplings.front().is_some_and(|queued| queued.sequence <= last)
            && let Some(queued) = self.remove_oldest()
        {
            self.delivered.add(queued);
        }
        self.delivered.remove_stale();
        self.acknowledged_sequence = self.acknowledged_sequence.max(last);
        if self.samplings.is_empty() {
            self.samplings.shrink_to_fit();
        }
    }

    /// The highest sequence number that the hub has acknowledged.
    pub fn acknowledged_sequence(&self) -> u64 {
        self.acknowledged_sequence
    }

    /// Whether [`Backlog::requeue_delivered`] would queue anything.
    pub fn has_delivered(&self) -> bool {
        !self.delivered.is_empty()
    }

    /// Queues the latest acknowledged value of each series again, with its original time and sequence number.
    pub fn requeue_delivered(&mut self) {
        for mut queued in std::mem::take(&mut self.delivered).into_samplings() {
            queued.values = queued.values.into_iter().map(|(series, value)| (self.acquire(series), value)).collect();
            self.bytes += SAMPLING_OVERHEAD_BYTES;
            self.samplings.push_front(queued);
        }
    }

    /// Drops everything that is queued.
    pub fn clear(&mut self) {
        *self = Backlog { last_sequence: self.last_sequence, dropped: self.dropped, ..Backlog::default() };
    }

    /// Among the values that were received at or before `until`, keeps only the newest value of each series. Later
    /// values are all kept.
    pub fn drop_superseded_values(&mut self, until: Instant) {
        let (mut newer, mut superseded) = (BTreeSet::new(), Vec::new());
        for queued in self.samplings.iter_mut().rev().filter(|queued| queued.received <= until) {
            superseded.extend(queued.values.extract_if(.., |(series, _)| !newer.insert(series.clone())));
        }
        self.dropped += superseded.len() as u64;
        superseded.iter().for_each(|(series, _)| self.release(series));
        let count = self.samplings.len();
        self.samplings.retain(|queued| !queued.values.is_empty());
        self.bytes -= (count - self.samplings.len()) * SAMPLING_OVERHEAD_BYTES;
    }

    fn remove_oldest(&mut self) -> Option<QueuedSampling> {
        let queued = self.samplings.pop_front()?;
        self.bytes -= SAMPLING_OVERHEAD_BYTES;
        queued.values.iter().for_each(|(series, _)| self.release(series));
        Some(queued)
    }

    /// Counts a new value, and returns the shared copy of its series.
    fn acquire(&mut self, series: Series) -> Series {
        let entry = self.series.entry(series);
        let shared = entry.key().clone();
        let count = entry.or_default();
        self.bytes += VALUE_BYTES + if *count == 0 { shared.cost_bytes() } else { 0 };
        *count += 1;
        shared
    }

    fn release(&mut self, series: &Series) {
        self.bytes -= VALUE_BYTES;
        match self.series.get_mut(series) {
            Some(count) if *count > 1 => *count -= 1,
            _ => self.bytes -= self.series.remove(series).map_or(0, |_| series.cost_bytes()),
        }
    }
}
