//! The encoding of Prometheus remote write 1.0.

use std::collections::BTreeMap;

use agent_core::labels::Labels;
use agent_core::state::tables::UnixMs;

use super::Series;

/// The NaN with which Prometheus marks the end of a series.
const STALE_MARKER_BITS: u64 = 0x7ff0_0000_0000_0002;

/// A `WriteRequest` in the protobuf encoding, before compression. Two encoded requests can be concatenated to form one
/// request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteRequest {
    /// The protobuf-encoded request body, uncompressed.
    pub body: Vec<u8>,
    /// The number of samples.
    pub samples: u64,
}

fn put_varint(output: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        output.push(number as u8 | 0x80);
        number >>= 7;
    }
    output.push(number as u8);
}

/// Appends a length-delimited protobuf field.
fn put_field(output: &mut Vec<u8>, field: u8, content: &[u8]) {
    output.push((field << 3) | 2);
    put_varint(output, content.len() as u64);
    output.extend_from_slice(content);
}

/// Encodes a `TimeSeries` with one sample.
fn encode_time_series(labels: &BTreeMap<&str, &str>, time_ms: UnixMs, value: Option<f64>) -> Vec<u8> {
    const SAMPLE_VALUE_TAG: u8 = (1 << 3) | 1;
    const SAMPLE_TIMESTAMP_TAG: u8 = 2 << 3;
    let mut series = Vec::new();
    for (name, text) in labels {
        let mut label = Vec::new();
        put_field(&mut label, 1, name.as_bytes());
        put_field(&mut label, 2, text.as_bytes());
        put_field(&mut series, 1, &label);
    }
    let mut sample = vec![SAMPLE_VALUE_TAG];
    sample.extend(value.map_or(STALE_MARKER_BITS, f64::to_bits).to_le_bytes());
    sample.push(SAMPLE_TIMESTAMP_TAG);
    put_varint(&mut sample, time_ms);
    put_field(&mut series, 2, &sample);
    series
}

impl WriteRequest {
    /// Appends a sample, or a stale marker if `value` is `None`. The caller counts it.
    pub(super) fn append(&mut self, site_labels: &Labels, series: &Series, time_ms: UnixMs, value: Option<f64>) {
        let name = series.exported_name();
        let of_site = site_labels.iter().map(|(label, text)| (label.as_str(), text.as_str()));
        let labels = of_site.chain(series.labels()).chain([("__name__", name.as_str())]).collect();
        put_field(&mut self.body, 1, &encode_time_series(&labels, time_ms, value));
    }
}
