//! The messages that carry measured values from a site to its hub.
//!
//! The site opens a stream by sending a ping message. It appends [`ValueStreamRequest`] to that ping as a JSON
//! [trailer](agent_core::trailer).
//!
//! Each later message consists of a [`BatchHead`], a [`BatchTiming`] and a batch. The hub answers with a [`Receipt`].
//!
//! The site sends the name of a series once. After that, a number identifies the series until the stream ends or the
//! site restarts the numbering.

use std::collections::BTreeMap;

use agent_core::encoding::{self, DecodeError};
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

use super::backlog::{FULL_BATCH_SERIES_MEMORY_BYTES, FULL_BATCH_VALUE_COUNT};
use super::{Batch, NODE_SERIES_MEMORY_BYTES_MAX, Sampling, SamplingWithAge, Series};

/// The size limit of an encoded batch, both before and after compression.
pub const BATCH_BYTES_MAX: usize = 512 << 10;

/// The maximum total `Series::memory_bytes` of the series in one batch.
const SERIES_BYTES_PER_BATCH_MAX: usize = FULL_BATCH_SERIES_MEMORY_BYTES + 2 * NODE_SERIES_MEMORY_BYTES_MAX;

/// The maximum number of values in one batch.
///
/// A site adds whole `Sampling`s to a batch until it has `FULL_BATCH_VALUE_COUNT` values, so the last one can overshoot
/// that number. This limit leaves enough room for the largest possible `Sampling`.
const BATCH_VALUES_MAX: usize = 3 * FULL_BATCH_VALUE_COUNT;

/// Both ends of a stream keep a table that maps numbers to series. When the total `Series::memory_bytes` in that table
/// exceeds this limit, the site restarts the numbering.
const SERIES_TABLE_BYTES_MAX: usize = 256 << 10;

/// A site's request to open a stream of values. The site sends it as JSON at the end of a ping message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ValueStreamRequest {
    /// A random ID of the sending process. Each process has its own sequence numbers.
    pub values_instance: u64,
    /// The highest sequence number that the hub has acknowledged so far. The site may resend values up to this number,
    /// for example to a restarted hub. The hub does not forward those values to Prometheus a second time.
    pub acknowledged_sequence: u64,
    /// Always true. A hub of version 0.11 otherwise sends no [`Receipt`].
    #[serde(default)]
    wants_receipts: bool,
    /// Always true. A hub of version 0.11 otherwise drops the values that follow newer ones of another node.
    #[serde(default)]
    is_ordered_by_node: bool,
}

impl ValueStreamRequest {
    /// Creates the request.
    pub fn new(values_instance: u64, acknowledged_sequence: u64) -> ValueStreamRequest {
        ValueStreamRequest { values_instance, acknowledged_sequence, wants_receipts: true, is_ordered_by_node: true }
    }
}

/// The hub's response to [`ValueStreamRequest`]. The hub appends it as JSON to its reply to the site's ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ValueStreamResponse {
    /// Whether the hub server has no values of the site, as after a restart. The site then repeats its latest values.
    pub has_no_values: bool,
    /// The hub's time.
    pub time_ms: UnixMs,
    /// Always true. A site of version 0.11 otherwise delays its first batch.
    #[serde(default)]
    is_ordered_by_node: bool,
}

impl ValueStreamResponse {
    /// Creates the response.
    pub fn new(has_no_values: bool, time_ms: UnixMs) -> ValueStreamResponse {
        ValueStreamResponse { has_no_values, time_ms, is_ordered_by_node: true }
    }
}

/// The header of a message that contains a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchHead {
    /// Whether the batch is compressed with DEFLATE.
    pub is_compressed: bool,
    /// No hub reads this. It keeps the postcard layout.
    unused: u32,
}

impl BatchHead {
    /// Creates the header.
    pub fn new(is_compressed: bool) -> BatchHead {
        BatchHead { is_compressed, unused: 0 }
    }
}

/// What the hub does with a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchPurpose {
    /// The batch has the site's oldest values, which the hub shows and forwards.
    Delivery,
    /// An earlier batch waits for the receiver. The hub only shows these values, and the site sends them again later.
    Preview,
}

/// The second header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchTiming {
    /// The site's estimate of the hub's time, to which the ages refer.
    pub sent_ms: UnixMs,
    /// Whether it is the batch's turn.
    pub purpose: BatchPurpose,
}

/// The hub's answer to a batch. If `next` is a preview, another receipt follows when the receiver has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// False in the receipt that follows.
    pub is_answer: bool,
    /// The site may forget its samplings up to this one.
    pub delivered_sequence: u64,
    /// What the site sends next.
    pub next: BatchPurpose,
    /// When the batch arrived, if that differs from [`BatchTiming::sent_ms`].
    pub arrival_ms: Option<UnixMs>,
}

/// An encoded value. Most measurements have few decimal places, so they fit into `Thousandths` and take 2 to 4 bytes
/// instead of 9.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum WireValue {
    Ended,
    Thousandths(i64),
    Float(f64),
}

impl WireValue {
    fn new(value: Option<f64>) -> WireValue {
        let Some(value) = value else { return WireValue::Ended };
        let short = WireValue::Thousandths((value * 1000.0).round() as i64);
        if short.to_f64() == Some(value) { short } else { WireValue::Float(value) }
    }

    fn to_f64(self) -> Option<f64> {
        match self {
            WireValue::Ended => None,
            WireValue::Thousandths(count) => Some(count as f64 / 1000.0),
            WireValue::Float(value) => value.is_finite().then_some(value),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct WireSampling {
    sequence: u64,
    age_ms: u64,
    interval_s: u32,
    values: Vec<(usize, WireValue)>,
}

#[derive(Serialize, Deserialize)]
struct WireBatch {
    /// Whether this batch restarts the series numbers at zero. All earlier series numbers on the stream become invalid.
    restarts_numbering: bool,
    /// The series that have no number on this stream yet. They get the next unused numbers. Values refer to their
    /// series by number.
    new_series: Vec<Series>,
    dropped: u64,
    samplings: Vec<WireSampling>,
}

/// Encodes the batches that a site sends on one stream of values.
#[derive(Debug, Default)]
pub struct BatchEncoder {
    numbers: BTreeMap<Series, usize>,
    bytes: usize,
}

impl BatchEncoder {
    /// Encodes the next batch of the stream.
    pub fn encode(&mut self, batch: &Batch) -> Vec<u8> {
        let restarts_numbering = self.bytes > SERIES_TABLE_BYTES_MAX;
        if restarts_numbering {
            *self = BatchEncoder::default();
        }
        let mut new_series = Vec::new();
        let mut samplings = Vec::new();
        for &SamplingWithAge { sequence, age_ms, ref sampling } in &batch.samplings {
            let values = sampling.values.iter();
            let values =
                values.map(|(series, value)| (self.intern_series(series, &mut new_series), WireValue::new(*value)));
            samplings.push(WireSampling {
                sequence,
                age_ms,
                interval_s: sampling.interval_s,
                values: values.collect(),
            });
        }
        let encoded = WireBatch { restarts_numbering, new_series, dropped: batch.dropped, samplings };
        postcard::to_vec(&encoded).expect("plain values can be serialized")
    }

    fn intern_series(&mut self, series: &Series, new_series: &mut Vec<Series>) -> usize {
        let next = self.numbers.len();
        *self.numbers.entry(series.clone()).or_insert_with(|| {
            self.bytes += series.memory_bytes();
            new_series.push(series.clone());
            next
        })
    }
}

/// Why the hub rejects a batch.
#[derive(Debug, thiserror::Error)]
pub enum BatchError {
    /// The batch or one of its series cannot be decoded.
    #[error("the batch of values is malformed: {0}")]
    Malformed(#[from] DecodeError),
    /// A value refers to a series by an unknown number.
    #[error("the batch of values refers to an unknown series")]
    UnknownSeries,
    /// The batch exceeds a limit.
    #[error("the batch has too many values or series")]
    TooLarge,
}

/// Decodes the batches that the hub receives on one stream of values.
#[derive(Debug, Default)]
pub struct BatchDecoder {
    series: Vec<Series>,
    bytes: usize,
}

impl BatchDecoder {
    /// Decodes the next batch of the stream.
    ///
    /// # Errors
    /// [`BatchError`]. The stream cannot be used afterwards.
    pub fn decode(&mut self, bytes: &[u8]) -> Result<Batch, BatchError> {
        let WireBatch { restarts_numbering, new_series, dropped, samplings } = encoding::from_bytes(bytes)?;
        if restarts_numbering {
            *self = BatchDecoder::default();
        }
        self.bytes += new_series.iter().map(Series::memory_bytes).sum::<usize>();
        let value_count: usize = samplings.iter().map(|sampling| sampling.values.len().max(1)).sum();
        if self.bytes > SERIES_TABLE_BYTES_MAX + SERIES_BYTES_PER_BATCH_MAX || value_count > BATCH_VALUES_MAX {
            return Err(BatchError::TooLarge);
        }
        self.series.extend(new_series);
        let samplings: Option<_> = samplings.into_iter().map(|sampling| self.decode_sampling(sampling)).collect();
        Ok(Batch { samplings: samplings.ok_or(BatchError::UnknownSeries)?, dropped })
    }

    fn decode_sampling(
        &self,
        WireSampling { sequence, age_ms, interval_s, values }: WireSampling,
    ) -> Option<SamplingWithAge> {
        let values = values.into_iter().map(|(number, value)| Some((self.series.get(number)?.clone(), value.to_f64())));
        Some(SamplingWithAge {
            sequence,
            age_ms,
            sampling: Sampling { interval_s, values: values.collect::<Option<_>>()? },
        })
    }
}
