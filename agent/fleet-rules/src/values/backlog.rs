//! The queue in which a site's leader holds samplings until the hub acknowledges them. A sampling is the set of values
//! that one node measured at one time.

mod saved;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use agent_core::Instant;
use agent_core::acl::{Access, Permissions, Resource};
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

use super::clock::HubClock;
use super::delivered::AcknowledgedValues;
use super::wire::BatchPurpose;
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SavedTime {
    time_ms: UnixMs,
    /// Whether the time is from the site's own clock, because that leader never reached the hub.
    is_guess: bool,
}

#[derive(Debug)]
pub(super) struct QueuedSampling {
    pub(super) sequence: u64,
    pub(super) received: Instant,
    /// The time of values that an earlier leader has received.
    pub(super) saved: Option<SavedTime>,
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
    /// The highest sequence number that the hub has received, and shows in its scrape.
    shown_sequence: u64,
    /// The part of `dropped` that the hub knows of.
    reported_dropped: u64,
    /// The IDs of the saved backlogs that this one includes.
    adopted: BTreeSet<String>,
    /// Whether adopted values have yet to be merged with this leader's, which needs the hub's time.
    needs_sorting: bool,
    /// Dates the values.
    pub clock: HubClock,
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
            // Distinct times let the hub recognize a sampling that another leader repeats.
            let received = self
                .samplings
                .back()
                .filter(|last| last.saved.is_none())
                .map_or(now, |last| now.max(last.received + Duration::from_millis(1)));
            self.append(QueuedSampling {
                sequence: 0,
                received,
                saved: None,
                interval_s: sampling.interval_s,
                values: visible.collect(),
            });
        }
    }

    /// Queues `sampling` under the next sequence number.
    fn append(&mut self, mut sampling: QueuedSampling) {
        if sampling.values.is_empty() {
            return;
        }
        sampling.values.iter_mut().for_each(|(series, _)| *series = self.intern_series(series.clone()));
        sampling.values.shrink_to_fit();
        self.last_sequence += 1;
        self.bytes += QUEUE_ENTRY_OVERHEAD_BYTES;
        self.samplings.push_back(QueuedSampling { sequence: self.last_sequence, ..sampling });
        while self.bytes > BACKLOG_BYTES_MAX {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        self.dropped += self.remove_oldest().map_or(0, |queued| queued.values.len() as u64);
    }

    fn time_of(&self, queued: &QueuedSampling) -> SavedTime {
        let own = || SavedTime {
            time_ms: self.clock.time_at(queued.received),
            is_guess: self.clock.first_error_ms.is_none(),
        };
        queued.saved.unwrap_or_else(own)
    }

    fn samplings_for(&self, purpose: BatchPurpose) -> impl Iterator<Item = &QueuedSampling> {
        let after = if purpose == BatchPurpose::Preview { self.shown_sequence } else { 0 };
        self.samplings.range(self.samplings.partition_point(|queued| queued.sequence <= after)..)
    }

    /// When the oldest values of the next batch were received. `None` if there is nothing to send.
    pub fn oldest_received_at(&self, purpose: BatchPurpose) -> Option<Instant> {
        self.samplings_for(purpose).next().map(|queued| queued.received)
    }

    /// Returns a batch of the oldest values without removing them, and whether that batch holds the whole backlog.
    pub fn peek_batch(&self, purpose: BatchPurpose, now: Instant) -> (Batch, bool) {
        let mut batch = Batch { samplings: Vec::new(), dropped: self.dropped };
        let (mut distinct, mut series_bytes, mut value_count) = (BTreeSet::new(), 0, 0);
        for queued @ QueuedSampling { sequence, interval_s, values, .. } in self.samplings_for(purpose) {
            if value_count >= FULL_BATCH_VALUE_COUNT || series_bytes >= FULL_BATCH_SERIES_MEMORY_BYTES {
                return (batch, false);
            }
            for (series, _) in values {
                series_bytes += if distinct.insert(series) { series.memory_bytes() } else { 0 };
            }
            value_count += values.len();
            batch.samplings.push(SamplingWithAge {
                sequence: *sequence,
                age_ms: self.clock.time_at(now).saturating_sub(self.time_of(queued).time_ms),
                sampling: super::Sampling { interval_s: *interval_s, values: values.iter().cloned().collect() },
            });
        }
        (batch, true)
    }

    /// Records that the hub has received `batch`. Its values stay queued until they are acknowledged.
    pub fn record_receipt(&mut self, batch: &Batch) {
        self.shown_sequence = self.shown_sequence.max(batch.samplings.last().map_or(0, |aged| aged.sequence));
        self.reported_dropped = batch.dropped;
    }

    /// Removes the values up to `sequence`, which the hub has delivered.
    pub fn acknowledge(&mut self, sequence: u64) {
        let last = sequence.min(self.last_sequence);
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
        self.shown_sequence = 0;
        for mut queued in std::mem::take(&mut self.delivered).into_samplings() {
            queued.values =
                queued.values.into_iter().map(|(series, value)| (self.intern_series(series), value)).collect();
            self.bytes += QUEUE_ENTRY_OVERHEAD_BYTES;
            self.samplings.push_front(queued);
        }
    }

    /// Forgets everything except the clock. Sequence numbers start again, so the sender needs a new instance ID.
    pub fn clear(&mut self) {
        *self = ValueBacklog { clock: self.clock, ..ValueBacklog::default() };
    }

    /// Among the values that were received at or before `until`, keeps only the newest value of each series. Later
    /// values are all kept.
    pub fn drop_superseded_values(&mut self, until: Instant) {
        let (mut newer, mut superseded) = (BTreeSet::new(), Vec::new());
        for queued in self.samplings.iter_mut().rev().filter(|queued| queued.received <= until) {
            superseded.extend(queued.values.extract_if(.., |(series, _)| !newer.insert(series.clone())));
        }
        self.count_as_dropped(&superseded);
    }

    /// Accounts for `values`, which the caller has taken out of their samplings.
    fn count_as_dropped(&mut self, values: &[(Series, Option<f64>)]) {
        self.dropped += values.len() as u64;
        values.iter().for_each(|(series, _)| self.release_interned_series(series));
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
