//! The queue in which a site's leader holds samplings until the hub acknowledges them. A sampling is the set of values
//! that one node measured at one time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use agent_core::Instant;
use agent_core::acl::{Access, Permissions, Resource};

use super::delivered::AcknowledgedValues;
use super::{Batch, NodeValues, SamplingWithAge, Series};

/// The memory limit of the backlog. Beyond it, the oldest values are dropped.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

const QUEUE_ENTRY_OVERHEAD_BYTES: usize = 64;
const BYTES_PER_QUEUED_VALUE: usize = size_of::<(Series, Option<f64>)>();

/// The number of values at which a batch is full. A batch is also full once its distinct series take
/// `FULL_BATCH_SERIES_MEMORY_BYTES` of memory.
///
/// A batch can exceed both limits, because values that a node measured together stay in one batch.
pub(super) const FULL_BATCH_VALUE_COUNT: usize = 2000;
pub(super) const FULL_BATCH_SERIES_MEMORY_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct QueuedSampling {
    pub(super) sequence: u64,
    pub(super) received: Instant,
    pub(super) interval_s: u32,
    pub(super) values: Vec<(Series, Option<f64>)>,
}

/// The queue of measured values that a site has yet to deliver to its hub, oldest first.
#[derive(Debug, Default)]
pub struct ValueBacklog {
    samplings: VecDeque<QueuedSampling>,
    /// The interned series, each with the number of queued values that refer to it.
    series: BTreeMap<Series, usize>,
    bytes: usize,
    last_sequence: u64,
    acknowledged_sequence: u64,
    delivered: AcknowledgedValues,
    dropped: u64,
}

/// Whether a site's `wan.hub_policy` lets the hub read the node, and the service if any, whose check produced `series`.
fn is_visible_to_hub(series: &Series, hub_policy: &Permissions) -> bool {
    hub_policy.allows(Access::Read, Resource::Node(series.label("node").unwrap_or_default()))
        && series.label("service").is_none_or(|service| hub_policy.allows(Access::Read, Resource::Service(service)))
}

impl ValueBacklog {
    /// Queues the values of a node, except those that `hub_policy` hides from the hub.
    pub fn push(&mut self, received: NodeValues, hub_policy: Option<&Permissions>, now: Instant) {
        self.dropped += u64::from(received.dropped);
        for sampling in received.samplings {
            let values = sampling.values.into_iter();
            let visible =
                values.filter(|(series, _)| hub_policy.is_none_or(|policy| is_visible_to_hub(series, policy)));
            let mut values: Vec<_> = visible.map(|(series, value)| (self.intern_series(series), value)).collect();
            values.shrink_to_fit();
            if !values.is_empty() {
                self.last_sequence += 1;
                self.bytes += QUEUE_ENTRY_OVERHEAD_BYTES;
                let (sequence, interval_s) = (self.last_sequence, sampling.interval_s);
                self.samplings.push_back(QueuedSampling { sequence, received: now, interval_s, values });
            }
        }
        while self.bytes > BACKLOG_BYTES_MAX {
            self.dropped += self.remove_oldest().map_or(0, |queued| queued.values.len() as u64);
        }
    }

    /// When the oldest queued values were received. `None` if the backlog is empty.
    pub fn oldest_received_at(&self) -> Option<Instant> {
        self.samplings.front().map(|queued| queued.received)
    }

    /// Returns a batch of the oldest values without removing them, and whether that batch holds the whole backlog.
    pub fn peek_batch(&self, now: Instant) -> (Batch, bool) {
        let mut batch = Batch { samplings: Vec::new(), dropped: self.dropped };
        let (mut distinct, mut series_bytes, mut value_count) = (BTreeSet::new(), 0, 0);
        for QueuedSampling { sequence, received, interval_s, values } in &self.samplings {
            if value_count >= FULL_BATCH_VALUE_COUNT || series_bytes >= FULL_BATCH_SERIES_MEMORY_BYTES {
                return (batch, false);
            }
            for (series, _) in values {
                series_bytes += if distinct.insert(series) { series.memory_bytes() } else { 0 };
            }
            value_count += values.len();
            batch.samplings.push(SamplingWithAge {
                sequence: *sequence,
                age_ms: u64::try_from(now.saturating_since(*received).as_millis()).unwrap_or(u64::MAX),
                sampling: super::Sampling { interval_s: *interval_s, values: values.iter().cloned().collect() },
            });
        }
        (batch, true)
    }

    /// Removes the values of `batch` from the queue, after the hub has received them.
    pub fn acknowledge(&mut self, batch: &Batch) {
        let last = batch.samplings.last().map_or(0, |aged| aged.sequence);
        while self.samplings.front().is_some_and(|queued| queued.sequence <= last)
            && let Some(queued) = self.remove_oldest()
        {
            self.delivered.add(queued);
        }
        self.delivered.remove_stale_values();
        self.acknowledged_sequence = self.acknowledged_sequence.max(last);
        if self.samplings.is_empty() {
            self.samplings.shrink_to_fit();
        }
    }

    /// The highest sequence number that the hub has acknowledged.
    pub fn acknowledged_sequence(&self) -> u64 {
        self.acknowledged_sequence
    }

    /// The hub holds values only in memory, and can lose them even after it has acknowledged them. Returns whether
    /// there are acknowledged values that [`ValueBacklog::requeue_for_resend`] could send again in that case.
    pub fn has_values_to_resend(&self) -> bool {
        !self.delivered.is_empty()
    }

    /// Prepares to resend the latest acknowledged value of each series. A hub needs these values again after it has
    /// lost them, for example in a restart. Each value keeps its original time and sequence number.
    pub fn requeue_for_resend(&mut self) {
        for mut queued in std::mem::take(&mut self.delivered).into_samplings() {
            queued.values =
                queued.values.into_iter().map(|(series, value)| (self.intern_series(series), value)).collect();
            self.bytes += QUEUE_ENTRY_OVERHEAD_BYTES;
            self.samplings.push_front(queued);
        }
    }

    /// Drops everything that is queued.
    pub fn clear(&mut self) {
        *self = ValueBacklog { last_sequence: self.last_sequence, dropped: self.dropped, ..ValueBacklog::default() };
    }

    /// Among the values that were received at or before `until`, keeps only the newest value of each series. Later
    /// values are all kept.
    pub fn drop_superseded_values(&mut self, until: Instant) {
        let (mut newer, mut superseded) = (BTreeSet::new(), Vec::new());
        for queued in self.samplings.iter_mut().rev().filter(|queued| queued.received <= until) {
            superseded.extend(queued.values.extract_if(.., |(series, _)| !newer.insert(series.clone())));
        }
        self.dropped += superseded.len() as u64;
        superseded.iter().for_each(|(series, _)| self.release_interned_series(series));
        let count = self.samplings.len();
        self.samplings.retain(|queued| !queued.values.is_empty());
        self.bytes -= (count - self.samplings.len()) * QUEUE_ENTRY_OVERHEAD_BYTES;
    }

    fn remove_oldest(&mut self) -> Option<QueuedSampling> {
        let queued = self.samplings.pop_front()?;
        self.bytes -= QUEUE_ENTRY_OVERHEAD_BYTES;
        queued.values.iter().for_each(|(series, _)| self.release_interned_series(series));
        Some(queued)
    }

    /// Returns the interned copy of `series`, for a value that is being queued. Increments the reference count of the
    /// series, and adds the value's memory use to `bytes`.
    fn intern_series(&mut self, series: Series) -> Series {
        let entry = self.series.entry(series);
        let shared = entry.key().clone();
        let count = entry.or_default();
        self.bytes += BYTES_PER_QUEUED_VALUE + if *count == 0 { shared.memory_bytes() } else { 0 };
        *count += 1;
        shared
    }

    fn release_interned_series(&mut self, series: &Series) {
        self.bytes -= BYTES_PER_QUEUED_VALUE;
        match self.series.get_mut(series) {
            Some(count) if *count > 1 => *count -= 1,
            _ => self.bytes -= self.series.remove(series).map_or(0, |_| series.memory_bytes()),
        }
    }
}
