//! A server that stops, or stops leading, writes its backlog to Raft. The next leader adopts it, and deletes the
//! document only after the delivery, so that a power cut does not lose it. A running leader writes nothing.

use agent_core::Instant;
use agent_core::fleet::clients::application::Base64;
use agent_core::state::State;
use agent_core::state::document::{OPS_MAX, TEXT_BYTES_MAX};
use agent_core::state::tables::{Collection, Document, DocumentOp, UnixMs};
use serde::{Deserialize, Serialize};

use super::{QueuedSampling, SavedTime, ValueBacklog};
use crate::values::Series;

const ID_PREFIX: &str = "value-backlog/";

/// If the site's clock was this wrong at the leader's start, then earlier leaders' guesses are worthless.
const GUESS_ERROR_MS_MAX: u64 = 60_000;

/// The start of 2020. An earlier time is from a clock that was never set.
const PLAUSIBLE_TIME_MIN_MS: UnixMs = 1_577_836_800_000;

/// The document. A later format gets another variant.
#[derive(Serialize, Deserialize)]
enum Stored {
    V1(Base64),
}

#[derive(Serialize, Deserialize)]
struct SavedBacklog {
    hub: String,
    /// The dropped values that the hub does not know of.
    dropped: u64,
    series: Vec<Series>,
    samplings: Vec<SavedSampling>,
}

#[derive(Serialize, Deserialize)]
struct SavedSampling {
    time: SavedTime,
    interval_s: u32,
    /// Each value, with the position of its series.
    values: Vec<(usize, Option<f64>)>,
}

fn decode(text: &str) -> Option<SavedBacklog> {
    let Stored::V1(Base64(bytes)) = serde_json::from_str(text).ok()?;
    postcard::from_bytes(&bytes).ok()
}

impl ValueBacklog {
    /// Returns the write that leaves this backlog to the next leader. It is empty if there is nothing to leave.
    pub fn ops_to_save(&mut self, hub: &str, instance: u64) -> Vec<DocumentOp> {
        self.acknowledge(self.acknowledged_sequence);
        let mut ops = self.ops_to_delete_adopted();
        while !self.samplings.is_empty() || self.dropped > self.reported_dropped {
            let text = self.encode(hub);
            if text.len() <= TEXT_BYTES_MAX {
                let id = format!("{ID_PREFIX}{instance:x}-{}", self.last_sequence);
                let document = Box::new(Document::new(Collection::Applied, &id, text.into()));
                ops.push(DocumentOp::Put { document, cas: None });
                break;
            }
            (0..=self.samplings.len() / 8).for_each(|_| self.drop_oldest());
        }
        ops
    }

    fn encode(&self, hub: &str) -> String {
        let series: Vec<Series> = self.series.keys().cloned().collect();
        let save = |queued: &QueuedSampling| {
            let values = queued.values.iter().map(|(own, value)| (series.partition_point(|other| other < own), *value));
            SavedSampling { time: self.time_of(queued), interval_s: queued.interval_s, values: values.collect() }
        };
        let samplings = self.samplings.iter().map(save).collect();
        let saved =
            SavedBacklog { hub: hub.to_owned(), dropped: self.dropped - self.reported_dropped, series, samplings };
        let bytes = postcard::to_allocvec(&saved).expect("plain values can be serialized");
        serde_json::to_string(&Stored::V1(Base64(bytes))).expect("a string can be serialized")
    }

    /// Adds the backlogs for `hub` that earlier leaders have saved.
    pub fn adopt_saved(&mut self, state: &State, hub: &str, now: Instant) {
        let documents = || state.documents_with_id_prefix(Collection::Applied, ID_PREFIX).map(|(_, document)| document);
        let known = std::mem::replace(&mut self.adopted, documents().map(|document| document.id.clone()).collect());
        let new =
            documents().filter(|document| !known.contains(&document.id)).filter_map(|document| decode(&document.text));
        let mut all = Vec::new();
        for SavedBacklog { dropped, series, samplings, .. } in new.filter(|saved| saved.hub == hub) {
            self.dropped += dropped;
            for SavedSampling { time, interval_s, values } in samplings {
                let values =
                    values.into_iter().filter_map(|(number, value)| Some((series.get(number)?.clone(), value)));
                all.push(QueuedSampling {
                    sequence: 0,
                    received: now,
                    saved: Some(time),
                    interval_s,
                    values: values.collect(),
                });
            }
        }
        if all.is_empty() {
            return;
        }
        self.acknowledge(self.acknowledged_sequence);
        all.extend(std::iter::from_fn(|| self.remove_oldest()));
        all.sort_by_key(|queued| (queued.saved.is_none(), queued.saved));
        // Two leaders may have adopted and saved the same values.
        all.dedup_by(|one, other| one.saved.is_some() && (one.saved, &one.values) == (other.saved, &other.values));
        all.into_iter().for_each(|queued| self.append(queued));
        self.needs_sorting = true;
    }

    /// Corrects the times that earlier leaders have guessed, and drops the values whose time cannot be known. Must
    /// precede each batch.
    pub fn settle_saved_times(&mut self, now: Instant) {
        let (mut undated, latest_ms) = (Vec::new(), self.clock.time_at(now).saturating_add(GUESS_ERROR_MS_MAX));
        for queued in &mut self.samplings {
            let Some(time) = &mut queued.saved else { continue };
            let error_ms = self.clock.first_error_ms.filter(|_| std::mem::take(&mut time.is_guess)).unwrap_or(0);
            time.time_ms = time.time_ms.saturating_add_signed(error_ms);
            if error_ms.unsigned_abs() > GUESS_ERROR_MS_MAX
                || !(PLAUSIBLE_TIME_MIN_MS..=latest_ms).contains(&time.time_ms)
            {
                undated.append(&mut queued.values);
            }
        }
        self.count_as_dropped(&undated);
        if std::mem::take(&mut self.needs_sorting) {
            self.sort_unsent_by_time();
        }
    }

    /// The hub drops values that follow newer ones. An adoption has renumbered every unacknowledged sampling, so the
    /// hub knows none of the sequence numbers that they exchange here.
    fn sort_unsent_by_time(&mut self) {
        let first = self.samplings.partition_point(|queued| queued.sequence <= self.acknowledged_sequence);
        let mut unsent: Vec<QueuedSampling> = self.samplings.drain(first..).collect();
        let sequences: Vec<u64> = unsent.iter().map(|queued| queued.sequence).collect();
        unsent.sort_by_key(|queued| self.time_of(queued).time_ms);
        self.samplings
            .extend(unsent.into_iter().zip(sequences).map(|(queued, sequence)| QueuedSampling { sequence, ..queued }));
    }

    /// Returns the write that deletes the adopted backlogs, once the hub has their values and knows of their losses.
    pub fn ops_to_delete_delivered(&self) -> Vec<DocumentOp> {
        let is_needed =
            || self.dropped > self.reported_dropped || self.samplings.iter().any(|queued| queued.saved.is_some());
        if self.adopted.is_empty() || is_needed() { Vec::new() } else { self.ops_to_delete_adopted() }
    }

    fn ops_to_delete_adopted(&self) -> Vec<DocumentOp> {
        let ids = self.adopted.iter().take(OPS_MAX - 1).cloned();
        ids.map(|id| DocumentOp::Delete { collection: Collection::Applied, id, cas: None }).collect()
    }
}
