//! How far the values of a site are delivered: to the remote write receiver if there is one, and otherwise to the hub.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::labels::Labels;
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

use super::recent::RecentValues;
use super::remote_write::{AttemptOutcome, PendingWrite, PendingWrites, WriteRequest};
use super::series::exported_site_labels;
use super::{ReceivedBatch, SamplingWithAge};

/// A sampling that is overdue by no more than this leaves no gap, however short its interval is.
const GAP_TOLERANCE_MS_MIN: u64 = 2000;

/// A position in a site's sequence of samplings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    pub time_ms: UnixMs,
    pub instance: u64,
    pub sequence: u64,
}

#[derive(PartialEq, Eq)]
pub(super) enum Arrival {
    /// The sampling gets this time.
    New(UnixMs),
    Repeated,
    /// Newer values came first, and Prometheus accepts samples only in order.
    Late,
}

impl Position {
    /// Moves past a sampling. `is_known` recognizes by its time a sampling that an earlier leader has sent.
    /// `node_ms` is the time of the last sampling of the same node.
    pub fn advance(
        &mut self,
        received: &ReceivedBatch,
        aged: &SamplingWithAge,
        node_ms: UnixMs,
        is_known: impl Fn(UnixMs) -> bool,
    ) -> Arrival {
        let stream = received.stream;
        let time_ms = received.sent_ms.saturating_sub(aged.age_ms);
        if self.instance == stream.values_instance && aged.sequence <= self.sequence {
            return Arrival::Repeated;
        }
        (self.instance, self.sequence) = (stream.values_instance, aged.sequence);
        if time_ms <= node_ms {
            return if is_known(time_ms) { Arrival::Repeated } else { Arrival::Late };
        }
        self.time_ms = self.time_ms.max(time_ms);
        Arrival::New(time_ms)
    }
}

/// The time up to which the values of each node of a site are delivered.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct NodeTimes(BTreeMap<String, UnixMs>);

impl NodeTimes {
    const NODES_MAX: usize = 256;

    fn record(&mut self, node: &str, time_ms: UnixMs) {
        let known = self.0.entry(node.to_owned()).or_default();
        *known = time_ms.max(*known);
        if self.0.len() > Self::NODES_MAX {
            let oldest_ms = self.0.values().min().copied();
            self.0.retain(|_, time_ms| Some(*time_ms) != oldest_ms);
        }
    }

    pub fn merge(&mut self, other: &NodeTimes) {
        other.0.iter().for_each(|(node, time_ms)| self.record(node, *time_ms));
    }
}

/// The state of a site's delivery. Hub servers exchange it, so it gains no field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    pub(super) position: Position,
    /// No hub server reads this. It keeps the postcard layout.
    unused: UnixMs,
    /// When the next sampling is due, unless the last one only ended series.
    due_ms: Option<UnixMs>,
    /// The site's labels in the last sample that was forwarded.
    labels: Option<Arc<Labels>>,
    /// The number of values that came too late.
    pub(super) late: u64,
    /// The total time for which the site's values are missing.
    pub(super) gap_ms: u64,
}

impl Delivery {
    pub(super) fn time_ms(&self) -> UnixMs {
        self.position.time_ms
    }

    /// Continues at `position`, without counting the time in between as a gap.
    pub(super) fn skip_to(&mut self, position: Position) {
        (self.position, self.due_ms) = (position, None);
    }

    /// Moves past a sampling, and returns its time if it must be forwarded.
    fn advance(
        &mut self,
        (recent, nodes): (&RecentValues, &mut NodeTimes),
        received: &ReceivedBatch,
        aged: &SamplingWithAge,
    ) -> Option<UnixMs> {
        let sampling = &aged.sampling;
        let is_resent = aged.sequence <= received.stream.acknowledged_sequence;
        let is_known = |time_ms| {
            is_resent
                || recent.has_sampling_at(sampling, time_ms)
                // A node that was off repeats its file, which may be older than the values that the hub still has.
                || recent.times_of(sampling).is_none_or(|(first_ms, _)| time_ms < first_ms)
        };
        let arrival =
            self.position.advance(received, aged, nodes.0.get(sampling.node()).copied().unwrap_or(0), is_known);
        self.late += if arrival == Arrival::Late { sampling.values.len() as u64 } else { 0 };
        let Arrival::New(time_ms) = arrival else { return None };
        nodes.record(sampling.node(), time_ms);
        if time_ms == self.time_ms() {
            let interval_ms = u64::from(sampling.interval_s) * 1000;
            let overdue_ms =
                self.due_ms.filter(|_| !is_resent).map_or(0, |due_ms| self.time_ms().saturating_sub(due_ms));
            self.gap_ms += if overdue_ms > GAP_TOLERANCE_MS_MIN.max(interval_ms / 2) { overdue_ms } else { 0 };
            self.due_ms = sampling.values.values().any(Option::is_some).then(|| self.time_ms() + interval_ms);
        }
        (!is_resent).then_some(time_ms)
    }
}

impl RecentValues {
    /// Counts a batch as delivered, at a hub without remote write.
    pub fn deliver_locally(&mut self, received: &ReceivedBatch) {
        let mut next = self.delivery.clone();
        let mut nodes = std::mem::take(&mut self.delivered_nodes);
        received.batch.samplings.iter().for_each(|aged| _ = next.advance((self, &mut nodes), received, aged));
        (self.delivery, self.delivered_nodes) = (next, nodes);
    }

    /// Encodes the samplings of a batch that the receiver lacks, as far as `pending` has room. Does nothing while
    /// an earlier batch is pending.
    pub fn forward(&mut self, site: &str, labels: &Labels, received: &ReceivedBatch, pending: &mut PendingWrites) {
        if pending.has_site(site) {
            return;
        }
        let labels = Arc::new(exported_site_labels(site, labels));
        let mut room = pending.room_bytes();
        let mut next = self.delivery.clone();
        let mut writes = Vec::<PendingWrite>::new();
        let mut nodes = self.delivered_nodes.clone();
        for aged in &received.batch.samplings {
            let Some(time_ms) = next.advance((self, &mut nodes), received, aged) else {
                writes.last_mut().map_or(&mut self.delivery, |write| &mut write.delivery).clone_from(&next);
                continue;
            };
            let former = next.labels.replace(Arc::clone(&labels)).filter(|former| *former != labels);
            let mut request = former.map(|former| self.stale_markers(&former, next.time_ms() + 1)).unwrap_or_default();
            aged.sampling.values.iter().for_each(|(series, value)| request.append(&labels, series, time_ms, *value));
            request.samples = aged.sampling.values.len() as u64;
            request.body.shrink_to_fit();
            room = room.saturating_sub(request.body.len());
            writes.push(PendingWrite {
                delivery: next.clone(),
                sampling: (aged.sampling.node().to_owned(), time_ms),
                request,
            });
            if room == 0 {
                break;
            }
        }
        writes.into_iter().for_each(|write| pending.push(site, write));
    }

    /// Records that the receiver has accepted or rejected `write`.
    pub fn finish_write(&mut self, write: PendingWrite, outcome: AttemptOutcome) {
        self.count_dropped(if outcome == AttemptOutcome::Rejected { write.request.samples } else { 0 });
        self.delivered_nodes.record(&write.sampling.0, write.sampling.1);
        (self.delivery, self.is_forwarded_here) = (write.delivery, true);
    }

    /// Returns the stale markers for a removed site, if this server was the last to forward its values.
    pub fn into_last_write(self, now_ms: UnixMs) -> Option<PendingWrite> {
        let time_ms = now_ms.max(self.newest_ms() + 1);
        let request = self.stale_markers(self.delivery.labels.as_ref().filter(|_| self.is_forwarded_here)?, time_ms);
        let delivery = Delivery { position: Position { time_ms, ..Position::default() }, ..Delivery::default() };
        (!self.is_empty()).then_some(PendingWrite { delivery, sampling: Default::default(), request })
    }

    fn stale_markers(&self, labels: &Labels, time_ms: UnixMs) -> WriteRequest {
        let mut request = WriteRequest::default();
        self.all_series().for_each(|series| request.append(labels, series, time_ms, None));
        request
    }

    /// The sequence number up to which the samplings of a site's leader `instance` are delivered.
    pub fn delivered_sequence(&self, instance: u64) -> u64 {
        if self.delivery.position.instance == instance { self.delivery.position.sequence } else { 0 }
    }
}
