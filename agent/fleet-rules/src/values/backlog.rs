//! The queue in which a site's leader holds samplings until the hub acknowledges them. A sampling is the set of values
//! that one node measured at one time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use agent_compat::sort::CompactSort;
use agent_core::Instant;
use agent_core::acl::{Access, Permissions, Resource};
use agent_core::state::State;
use agent_core::state::document::OPS_MAX;
use agent_core::state::tables::UnixMs;
use agent_core::state::tables::{Collection, DocumentOp};

use super::clock::HubClock;
use super::delivered::AcknowledgedValues;
use super::node_backlog::{NodeOffer, NodeReceipt};
use super::saved::SavedBacklog;
use super::series_pool::{SeriesPool, Values};
use super::wire::BatchPurpose;
use super::{Batch, SamplingWithAge, Series};

/// The documents in which leaders of version 0.9 have left their queues.
const SAVED_ID_PREFIX: &str = "value-backlog/";

/// The number of values at which a batch is full. A batch is also full once its distinct series take
/// `FULL_BATCH_SERIES_MEMORY_BYTES` of memory.
///
/// A batch can exceed both limits, because values that a node measured together stay in one batch.
pub(super) const FULL_BATCH_VALUE_COUNT: usize = 2000;
pub(super) const FULL_BATCH_SERIES_MEMORY_BYTES: usize = 64 << 10;

/// How far the values of a node have come, in the numbers of its [`NodeOffer`].
#[derive(Clone, Copy, Debug, Default)]
struct NodeProgress {
    instance: u64,
    queued: u64,
    delivered: u64,
}

#[derive(Debug)]
pub(super) struct QueuedSampling {
    pub(super) sequence: u64,
    pub(super) received: Instant,
    /// The time at the hub.
    pub(super) time_ms: UnixMs,
    /// The node's number after the last value, or zero.
    pub(super) end: u64,
    pub(super) interval_s: u32,
    pub(super) values: Values,
}

impl QueuedSampling {
    fn node(&self) -> &str {
        self.values.first().and_then(|(series, _)| series.label("node")).unwrap_or_default()
    }
}

/// The queue of measured values that a site has yet to deliver to its hub, oldest first.
#[derive(Debug, Default)]
pub struct ValueBacklog {
    samplings: VecDeque<QueuedSampling>,
    pool: SeriesPool,
    nodes: BTreeMap<String, NodeProgress>,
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
    /// The last sequence number at the time of the adoption.
    adopted_sequence: u64,
    /// The hub may know the sequence numbers up to this one.
    sent_sequence: u64,
    /// Dates the values.
    pub clock: HubClock,
}

/// Whether a site's `wan.hub_policy` lets the hub read the node, and the service if any, whose check produced `series`.
fn is_visible_to_hub(series: &Series, hub_policy: &Permissions) -> bool {
    hub_policy.allows(Access::Read, Resource::Node(series.label("node").unwrap_or_default()))
        && series.label("service").is_none_or(|service| hub_policy.allows(Access::Read, Resource::Service(service)))
}

fn visible_values(sampling: super::Sampling, hub_policy: Option<&Permissions>) -> Values {
    let values = sampling.values.into_iter();
    values.filter(|(series, _)| hub_policy.is_none_or(|policy| is_visible_to_hub(series, policy))).collect()
}

impl ValueBacklog {
    /// Queues the values that `node` offers for `hub`, unless earlier ones are missing. Omits those that `hub_policy`
    /// hides from the hub. The caller must set [`NodeReceipt::is_stalled`].
    pub fn accept(
        &mut self,
        (hub, node): (&str, &str),
        offer: NodeOffer,
        hub_policy: Option<&Permissions>,
        now: Instant,
    ) -> NodeReceipt {
        let known = self.nodes.get(node).copied().filter(|known| known.instance == offer.instance);
        let mut progress = known.unwrap_or(NodeProgress { instance: offer.instance, ..NodeProgress::default() });
        progress.queued = progress.queued.max(offer.delivered);
        // A restarted node has new numbers, and repeats the values in its file.
        let mut times = BTreeSet::new();
        for queued in self.samplings.iter_mut().filter(|queued| queued.node() == node) {
            queued.end = known.map_or(0, |_| queued.end);
            times.insert(queued.time_ms);
        }
        let first = progress.queued;
        if !hub.is_empty() && offer.hub == hub && (offer.start..offer.end).contains(&first) {
            let mut missing = (offer.end - first).min(u32::MAX.into());
            for (sampling, time_ms, end) in offer.samplings.into_iter().filter(|(.., end)| *end > first) {
                missing = missing.saturating_sub(sampling.values.len() as u64);
                let interval_s = sampling.interval_s;
                let values = visible_values(sampling, hub_policy);
                if !values.is_empty() && times.insert(time_ms) {
                    self.append(QueuedSampling { sequence: 0, received: now, time_ms, end, interval_s, values });
                }
            }
            (self.dropped, progress.queued) = (self.dropped + missing, offer.end);
        }
        // A count of dropped values travels only with other values.
        if times.is_empty() && (self.dropped == self.reported_dropped || self.samplings.is_empty()) {
            progress.delivered = progress.queued;
        }
        self.nodes.insert(node.to_owned(), progress);
        let NodeProgress { queued, delivered, .. } = progress;
        let hub_ms = self.clock.is_known().then(|| self.clock.time_at(now));
        NodeReceipt { hub: hub.to_owned(), hub_ms, queued, delivered, is_stalled: false }
    }

    /// Adds what leaders of version 0.9 have saved for `hub`. The hub's time must be known.
    pub fn adopt_saved(&mut self, state: &State, hub: &str, now: Instant) {
        let documents =
            || state.documents_with_id_prefix(Collection::Applied, SAVED_ID_PREFIX).map(|(_, document)| document);
        let known = std::mem::replace(&mut self.adopted, documents().map(|document| document.id.clone()).collect());
        let new = documents().filter(|document| !known.contains(&document.id));
        for saved in
            new.filter_map(|document| SavedBacklog::decode(document.text.as_bytes())).filter(|it| it.hub == hub)
        {
            self.dropped += saved.dropped;
            for sampling in &saved.samplings {
                let interval_s = sampling.interval_s;
                let values = saved.values_of(sampling);
                match sampling.time.at_hub(self.clock.first_error_ms.unwrap_or(0), self.clock.time_at(now)) {
                    None => self.dropped += values.len() as u64,
                    Some(time_ms) => {
                        self.append(QueuedSampling { sequence: 0, received: now, time_ms, end: 0, interval_s, values })
                    }
                }
            }
            self.adopted_sequence = self.last_sequence;
        }
    }

    /// Returns the write that deletes the adopted backlogs, once the hub has their values.
    pub fn ops_to_delete_delivered(&self) -> Vec<DocumentOp> {
        let ids = self.adopted.iter().filter(|_| self.acknowledged_sequence >= self.adopted_sequence).take(OPS_MAX);
        ids.cloned().map(|id| DocumentOp::Delete { collection: Collection::Applied, id, cas: None }).collect()
    }

    /// Returns what [`ValueBacklog::peek_batch`] does, after sorting the unsent samplings. The hub drops values that
    /// follow newer ones of the same node, and adopted values are queued behind newer ones.
    pub fn start_batch(&mut self, purpose: BatchPurpose, now: Instant) -> (Batch, bool) {
        let first = self.samplings.partition_point(|queued| queued.sequence <= self.sent_sequence);
        let mut unsent: Vec<QueuedSampling> = self.samplings.drain(first..).collect();
        let sequences: Vec<u64> = unsent.iter().map(|queued| queued.sequence).collect();
        unsent.compact_sort_by_key(|queued| queued.time_ms);
        self.samplings
            .extend(unsent.into_iter().zip(sequences).map(|(queued, sequence)| QueuedSampling { sequence, ..queued }));
        let (batch, is_whole_backlog) = self.peek_batch(purpose, now);
        self.sent_sequence = self.sent_sequence.max(batch.samplings.last().map_or(0, |aged| aged.sequence));
        (batch, is_whole_backlog)
    }

    /// Queues `sampling` under the next sequence number.
    pub(super) fn append(&mut self, mut sampling: QueuedSampling) {
        if sampling.values.is_empty() {
            return;
        }
        self.last_sequence += 1;
        (sampling.sequence, sampling.values) = (self.last_sequence, self.pool.add(sampling.values));
        self.samplings.push_back(sampling);
        while self.pool.is_overfull(self.samplings.len()) {
            self.dropped += self.remove_oldest().map_or(0, |queued| queued.values.len() as u64);
        }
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
        let mut distinct = BTreeSet::new();
        let mut series_bytes = 0;
        let mut value_count = 0;
        for QueuedSampling { sequence, time_ms, interval_s, values, .. } in self.samplings_for(purpose) {
            if value_count >= FULL_BATCH_VALUE_COUNT || series_bytes >= FULL_BATCH_SERIES_MEMORY_BYTES {
                return (batch, false);
            }
            for (series, _) in values {
                series_bytes += if distinct.insert(series) { series.memory_bytes() } else { 0 };
            }
            value_count += values.len();
            batch.samplings.push(SamplingWithAge {
                sequence: *sequence,
                age_ms: self.clock.time_at(now).saturating_sub(*time_ms),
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
            if let Some(progress) = self.nodes.get_mut(queued.node()) {
                progress.delivered = progress.delivered.max(queued.end);
            }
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
            queued.values = self.pool.add(queued.values);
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
        let mut newer = BTreeSet::new();
        let mut superseded = Vec::new();
        for queued in self.samplings.iter_mut().rev().filter(|queued| queued.received <= until) {
            superseded.extend(queued.values.extract_if(.., |(series, _)| !newer.insert(series.clone())));
        }
        self.dropped += superseded.len() as u64;
        self.pool.release(&superseded);
        self.samplings.retain(|queued| !queued.values.is_empty());
    }

    fn remove_oldest(&mut self) -> Option<QueuedSampling> {
        self.samplings.pop_front().inspect(|queued| self.pool.release(&queued.values))
    }
}
