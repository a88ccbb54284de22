//! A node owns its values until the hub has acknowledged them, and gives them to each new leader again.
//!
//! The node numbers all its values, including those that it drops. The leader counts the numbers that it never gets.

use std::collections::VecDeque;
use std::time::Duration;

use agent_core::Instant;
use agent_core::encoding;
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

use super::clock::HubClock;
use super::saved::{SavedBacklog, SavedSampling, SavedTime};
use super::series_pool::{SeriesPool, Values};
use super::{MESSAGE_SERIES_BYTES_MAX, NodeValues, Sampling, Series};

/// How long the delivery must stall before it counts as an outage. This is also the shortest time between two saves.
const OUTAGE_DURATION_MIN: Duration = Duration::from_secs(15);

/// A larger file is saved less often, so that a long outage writes at most 22 MB a day.
const SAVED_BYTES_PER_SECOND_MAX: u64 = 256;

/// A small correction of the clock must not put a sampling before its predecessor.
const REORDERING_MS_MAX: u64 = 2000;

/// The message in which a node sends its measured values to the site's leader.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeOffer {
    /// The hub that the values are for; empty if the node has not learned it yet.
    pub(super) hub: String,
    /// Identifies the numbering of the values.
    pub(super) instance: u64,
    /// The hub knows the values before this number.
    pub(super) delivered: u64,
    /// The offer covers the numbers from this one up to `end`.
    pub(super) start: u64,
    pub(super) end: u64,
    /// Each sampling, with its time at the hub and the number that follows its last value.
    pub(super) samplings: Vec<(Sampling, UnixMs, u64)>,
}

impl NodeOffer {
    /// Encodes the offer. It follows an empty [`NodeValues`], where a leader of version 0.11 expects it.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&(NodeValues::default(), self)).expect("plain values can be serialized")
    }

    /// Decodes what [`NodeOffer::encode`] returns.
    pub fn decode(bytes: &[u8]) -> Option<NodeOffer> {
        let (_, offer): (NodeValues, NodeOffer) = encoding::from_bytes(bytes).ok()?;
        Some(offer)
    }

    /// Whether all series belong to `node` and stay within the size limit.
    pub fn is_valid_for(&self, node: &str) -> bool {
        let series = || self.samplings.iter().flat_map(|(sampling, ..)| sampling.values.keys());
        series().all(|series| series.label("node") == Some(node))
            && series().map(Series::memory_bytes).sum::<usize>() <= MESSAGE_SERIES_BYTES_MAX
    }
}

/// The leader's response to a [`NodeOffer`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeReceipt {
    /// The hub that the leader sends values to.
    pub hub: String,
    /// The time at the hub, once the leader knows it.
    pub hub_ms: Option<UnixMs>,
    /// The leader has the values before this number.
    pub queued: u64,
    /// The node may forget the values before this number.
    pub delivered: u64,
    /// Whether the leader waits for the hub or the receiver, and not just for the time of its next batch.
    pub is_stalled: bool,
}

/// What to do with the node's file.
#[derive(Debug, PartialEq, Eq)]
pub enum FileUpdate {
    /// Replace the content.
    Write(Vec<u8>),
    /// Delete the file.
    Remove,
}

#[derive(Debug)]
struct OwnedSampling {
    end: u64,
    time: SavedTime,
    interval_s: u32,
    values: Values,
}

/// The values of one node that the hub has not acknowledged, oldest first.
#[derive(Debug, Default)]
pub struct NodeBacklog {
    hub: String,
    instance: u64,
    clock: HubClock,
    samplings: VecDeque<OwnedSampling>,
    pool: SeriesPool,
    last_time_ms: UnixMs,
    /// The values before this number are from the file.
    loaded: u64,
    delivered: u64,
    queued: u64,
    end: u64,
    stalled_since: Option<Instant>,
    /// The values before this number are in the file; `None` if there is no file.
    saved: Option<u64>,
    next_save: Instant,
}

impl NodeBacklog {
    /// Creates the backlog of a new process. `instance` must be random.
    pub fn new(instance: u64, clock: HubClock, file: Option<&[u8]>) -> NodeBacklog {
        // A damaged file held at least one value, which counts as dropped.
        let mut backlog = NodeBacklog { instance, clock, end: file.is_some().into(), ..NodeBacklog::default() };
        if let Some(saved) = file.and_then(SavedBacklog::decode) {
            (backlog.hub, backlog.end) = (saved.hub.clone(), saved.dropped.min(u32::MAX.into()));
            saved.samplings.iter().for_each(|it| backlog.append(it.time, it.interval_s, saved.values_of(it)));
        }
        NodeBacklog { loaded: backlog.end, saved: file.map(|_| backlog.end), ..backlog }
    }

    /// Adds the values that the node has just sampled.
    pub fn push(&mut self, sampled: NodeValues, now: Instant) {
        self.end += u64::from(sampled.dropped);
        for Sampling { interval_s, values } in sampled.samplings {
            // Distinct times let the hub recognize a sampling that another leader repeats.
            let time_ms = self.clock.time_at(now);
            let is_reordered = self.last_time_ms.checked_sub(time_ms).is_some_and(|ms| ms < REORDERING_MS_MAX);
            self.last_time_ms = if is_reordered { self.last_time_ms + 1 } else { time_ms };
            let time = SavedTime { time_ms: self.last_time_ms, is_guess: !self.clock.is_known() };
            self.append(time, interval_s, values.into_iter().collect());
        }
    }

    fn append(&mut self, time: SavedTime, interval_s: u32, values: Values) {
        self.end += values.len() as u64;
        self.samplings.push_back(OwnedSampling { end: self.end, time, interval_s, values: self.pool.add(values) });
        while self.pool.is_overfull(self.samplings.len())
            && let Some(oldest) = self.samplings.pop_front()
        {
            self.pool.release(&oldest.values);
        }
    }

    /// Whether the hub has answered for all values.
    pub fn is_empty(&self) -> bool {
        self.delivered == self.end
    }

    /// Returns the next message for the leader. Without new values, it only asks for a receipt.
    pub fn next_message(&self) -> NodeOffer {
        let NodeBacklog { instance, delivered, queued: start, .. } = *self;
        let mut offer =
            NodeOffer { hub: self.hub.clone(), instance, delivered, start, end: start, samplings: Vec::new() };
        let sampling =
            |it: &OwnedSampling| Sampling { interval_s: it.interval_s, values: it.values.iter().cloned().collect() };
        if self.clock.is_known() {
            let mut bytes = 0;
            offer.end = self.end;
            for owned in self.samplings.range(self.samplings.partition_point(|owned| owned.end <= start)..) {
                bytes += owned.values.iter().map(|(series, _)| series.memory_bytes()).sum::<usize>();
                if let Some((.., end)) = offer.samplings.last().filter(|_| bytes > MESSAGE_SERIES_BYTES_MAX / 2) {
                    offer.end = *end;
                    break;
                }
                offer.samplings.push((sampling(owned), owned.time.time_ms, owned.end));
            }
        }
        offer
    }

    /// Records the response to the message that was sent at `asked`. Returns whether the next message should follow at
    /// once.
    pub fn record_response(&mut self, receipt: NodeReceipt, asked: Instant, now: Instant) -> bool {
        let NodeReceipt { hub, hub_ms, queued, delivered, is_stalled } = receipt;
        if !hub.is_empty() && self.hub != hub && !std::mem::replace(&mut self.hub, hub).is_empty() {
            self.acknowledge(self.end);
        }
        let before = (self.queued, self.clock.is_known());
        hub_ms.into_iter().for_each(|hub_ms| self.set_clock(hub_ms, asked, now));
        self.acknowledge(delivered);
        self.queued = queued.clamp(self.delivered, self.end);
        self.stalled_since = self.stalled_since.or(Some(asked)).filter(|_| is_stalled && !self.is_empty());
        self.queued < self.end && before != (self.queued, self.clock.is_known())
    }

    /// Records that the message that was sent at `asked` has reached no leader.
    pub fn record_failure(&mut self, asked: Instant) {
        self.stalled_since.get_or_insert(asked);
    }

    fn acknowledge(&mut self, number: u64) {
        if number > self.delivered {
            (self.delivered, self.stalled_since) = (number.min(self.end), None);
            self.queued = self.queued.max(self.delivered);
            let count = self.samplings.partition_point(|owned| owned.end <= number);
            self.samplings.drain(..count).for_each(|owned| self.pool.release(&owned.values));
            self.samplings.shrink_to(2 * self.samplings.len());
        }
    }

    /// The first time from the hub also corrects the guessed times, and drops the values that cannot be dated.
    fn set_clock(&mut self, hub_ms: UnixMs, asked: Instant, now: Instant) {
        let was_known = self.clock.is_known();
        self.clock.follow(hub_ms, asked, now);
        let Some(error_ms) = self.clock.first_error_ms.filter(|_| !was_known) else { return };
        self.last_time_ms = self.last_time_ms.saturating_add_signed(error_ms);
        self.samplings.retain_mut(|owned| {
            let own = (owned.end > self.loaded).then(|| owned.time.time_ms.saturating_add_signed(error_ms));
            let dated = own.or_else(|| owned.time.at_hub(error_ms, hub_ms));
            match dated {
                Some(time_ms) => owned.time = SavedTime { time_ms, is_guess: false },
                None => self.pool.release(&owned.values),
            }
            dated.is_some()
        });
    }

    /// Returns what the file needs. It is written only during an outage, or if the agent `is_stopping`.
    pub fn take_file_update(&mut self, now: Instant, is_stopping: bool) -> Option<FileUpdate> {
        let is_due = self.stalled_since.is_some_and(|since| now >= self.next_save.max(since + OUTAGE_DURATION_MIN));
        if self.is_empty() || !(is_stopping || is_due && self.saved != Some(self.end)) {
            return self.saved.take_if(|saved| *saved <= self.delivered).map(|_| FileUpdate::Remove);
        }
        let series = self.pool.series();
        let save = |&OwnedSampling { time, interval_s, ref values, .. }: &OwnedSampling| {
            let values = values.iter().map(|(own, value)| (series.partition_point(|other| other < own), *value));
            SavedSampling { time, interval_s, values: values.collect() }
        };
        let samplings = Vec::from_iter(self.samplings.iter().map(save));
        let count: u64 = samplings.iter().map(|saved| saved.values.len() as u64).sum();
        let dropped = (self.end - self.delivered).saturating_sub(count);
        let bytes = SavedBacklog { hub: self.hub.clone(), dropped, series, samplings }.encode();
        let pause = Duration::from_secs(bytes.len() as u64 / SAVED_BYTES_PER_SECOND_MAX).max(OUTAGE_DURATION_MIN);
        (self.saved, self.next_save) = (Some(self.end), now + pause);
        Some(FileUpdate::Write(bytes))
    }
}
