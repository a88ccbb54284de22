//! The messages that carry values from a site to its hub.
//!
//! The site opens a stream with a ping whose [trailer](crate::fleet::trailer) is [`OpenValueStream`]. A hub of version
//! 0.7 treats this ping like any other ping. Each later message consists of a [`BatchHead`] and a batch, and the hub
//! acknowledges it with an empty message. The site sends the name of a series once. After that, a number identifies the
//! series until the stream ends or the site restarts the numbering.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::backlog::{FULL_BATCH_SERIES_BYTES, FULL_BATCH_VALUES};
use super::{AgedSampling, Batch, NODE_SERIES_BYTES_MAX, Sampling, Series};

/// The size limit of an encoded batch, both before and after compression.
pub const BATCH_BYTES_MAX: usize = 512 << 10;

/// The maximum total `Series::cost_bytes` of the series in one batch.
const BATCH_SERIES_BYTES_MAX: usize = FULL_BATCH_SERIES_BYTES + 2 * NODE_SERIES_BYTES_MAX;

/// The maximum number of values in one batch. The limit is high enough that even the largest sampling fits into a batch
/// that is almost full.
const BATCH_VALUES_MAX: usize = 3 * FULL_BATCH_VALUES;

/// The limit on the total `Series::cost_bytes` of the series that have a number on one stream. At this limit, the site
/// restarts the numbering.
const NUMBERED_SERIES_BYTES_MAX: usize = 256 << 10;

/// The trailer of the ping that opens a stream of values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct OpenValueStream {
    /// A random ID of the sending process, whose backlog assigns the sequence numbers.
    pub values_instance: u64,
    /// The highest sequence number that the hub has acknowledged. If the site resends samplings up to this number, the
    /// hub does not forward them by Prometheus remote write.
    #[serde(default)]
    pub acknowledged_sequence: u64,
}

/// The trailer of the hub's response to [`OpenValueStream`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ValueStreamAccepted {
    /// Whether the hub server has no values of the site, as after a restart. The site then repeats its latest values.
    #[serde(default)]
    pub has_no_values: bool,
}

/// The header of a message that contains a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchHead {
    /// Whether the batch is compressed with DEFLATE.
    pub is_compressed: bool,
    /// The pause that the site's budget requires after this batch, in seconds.
    pub pause_s: u32,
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
        if short.get() == Some(value) { short } else { WireValue::Float(value) }
    }

    fn get(self) -> Option<f64> {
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
    /// Whether the numbering restarts with this batch, which invalidates the numbers of all earlier series.
    restarts_numbering: bool,
    /// The series that have no number yet. They get the next unused numbers.
    new_series: Vec<Series>,
    dropped: u64,
    samplings: Vec<WireSampling>,
}

/// The site's end of one stream.
#[derive(Debug, Default)]
pub struct BatchEncoder {
    numbers: BTreeMap<Series, usize>,
    bytes: usize,
}

impl BatchEncoder {
    /// Encodes the next batch of the stream.
    pub fn encode(&mut self, batch: &Batch) -> Vec<u8> {
        let restarts_numbering = self.bytes > NUMBERED_SERIES_BYTES_MAX;
        if restarts_numbering {
            *self = BatchEncoder::default();
        }
        let (mut new_series, mut samplings) = (Vec::new(), Vec::new());
        for &AgedSampling { sequence, age_ms, ref sampling } in &batch.samplings {
            let values = sampling.values.iter();
            let values = values.map(|(series, value)| (self.number(series, &mut new_series), WireValue::new(*value)));
            samplings.push(WireSampling {
                sequence,
                age_ms,
                interval_s: sampling.interval_s,
                values: values.collect(),
            });
        }
        let encoded = WireBatch { restarts_numbering, new_series, dropped: batch.dropped, samplings };
        postcard::to_allocvec(&encoded).expect("plain values can be serialized")
    }

    fn number(&mut self, series: &Series, new_series: &mut Vec<Series>) -> usize {
        let next = self.numbers.len();
        *self.numbers.entry(series.clone()).or_insert_with(|| {
            self.bytes += series.cost_bytes();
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
    Malformed(#[from] postcard::Error),
    /// A value refers to a series by an unknown number.
    #[error("the batch of values refers to an unknown series")]
    UnknownSeries,
    /// The batch exceeds a limit.
    #[error("the batch has too many values or series")]
    TooLarge,
}

/// The hub's end of one stream.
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
        let WireBatch { restarts_numbering, new_series, dropped, samplings } = postcard::from_bytes(bytes)?;
        if restarts_numbering {
            *self = BatchDecoder::default();
        }
        self.bytes += new_series.iter().map(Series::cost_bytes).sum::<usize>();
        let value_count: usize = samplings.iter().map(|sampling| sampling.values.len().max(1)).sum();
        if self.bytes > NUMBERED_SERIES_BYTES_MAX + BATCH_SERIES_BYTES_MAX || value_count > BATCH_VALUES_MAX {
            return Err(BatchError::TooLarge);
        }
        self.series.extend(new_series);
        let samplings: Option<_> = samplings.into_iter().map(|sampling| self.resolve(sampling)).collect();
        Ok(Batch { samplings: samplings.ok_or(BatchError::UnknownSeries)?, dropped })
    }

    fn resolve(&self, WireSampling { sequence, age_ms, interval_s, values }: WireSampling) -> Option<AgedSampling> {
        let values = values.into_iter().map(|(number, value)| Some((self.series.get(number)?.clone(), value.get())));
        Some(AgedSampling {
            sequence,
            age_ms,
            sampling: Sampling { interval_s, values: values.collect::<Option<_>>()? },
        })
    }
}
