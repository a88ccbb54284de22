//! Encodes metrics as Consul's JSON and in the Prometheus text format.
//!
//! Field order and number formats match Consul 1.8.7.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use agent_compat::sort::CompactSort;
use agent_core::state::tables::UnixMs;
use serde::{Serialize, Serializer};

use super::series::{Aggregate, SeriesTotal};

/// The length of the intervals over which metric values are aggregated, in seconds.
const AGGREGATION_INTERVAL_S: f64 = 10.0;

/// Labels of a series, in order.
pub type Labels = Vec<(Cow<'static, str>, String)>;

/// The current value of a gauge.
#[derive(Clone, Debug, PartialEq)]
pub struct Gauge {
    /// The name, without prefix and host.
    pub name: Cow<'static, str>,
    /// The labels.
    pub labels: Labels,
    /// The value.
    pub value: f64,
}

/// The full name of a series, and its labels.
pub(super) struct SeriesName {
    pub(super) name: String,
    pub(super) labels: Labels,
}

/// The metrics of one aggregation interval, in Consul's JSON format.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct IntervalMetrics {
    timestamp: String,
    gauges: Vec<GaugeView>,
    points: [(); 0],
    counters: Vec<AggregateView>,
    samples: Vec<AggregateView>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct GaugeView {
    name: String,
    #[serde(serialize_with = "serialize_go_number")]
    value: f64,
    labels: BTreeMap<Cow<'static, str>, String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct AggregateView {
    name: String,
    count: u64,
    #[serde(serialize_with = "serialize_go_number")]
    rate: f64,
    #[serde(serialize_with = "serialize_go_number")]
    sum: f64,
    #[serde(serialize_with = "serialize_go_number")]
    min: f64,
    #[serde(serialize_with = "serialize_go_number")]
    max: f64,
    #[serde(serialize_with = "serialize_go_number")]
    mean: f64,
    #[serde(serialize_with = "serialize_go_number")]
    stddev: f64,
    labels: BTreeMap<Cow<'static, str>, String>,
}

/// Serializes a number as Go does: integers have no fraction.
#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands a reference")]
fn serialize_go_number<S: Serializer>(value: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    if value.fract() == 0.0 && value.abs() < 1e15 {
        return serializer.serialize_i64(*value as i64);
    }
    serializer.serialize_f64(*value)
}

/// Builds the metrics report for the aggregation interval that started at `start_ms`.
pub(super) fn build_interval_metrics(
    start_ms: UnixMs,
    gauges: Vec<(SeriesName, f64)>,
    counters: Vec<(SeriesName, Aggregate)>,
    samples: Vec<(SeriesName, Aggregate)>,
) -> IntervalMetrics {
    let gauges = sort_series(gauges).into_iter();
    IntervalMetrics {
        timestamp: format_go_timestamp(start_ms),
        gauges: gauges
            .map(|(SeriesName { name, labels }, value)| GaugeView { name, value, labels: labels.into_iter().collect() })
            .collect(),
        points: [],
        counters: sort_series(counters).into_iter().map(aggregate_view).collect(),
        samples: sort_series(samples).into_iter().map(aggregate_view).collect(),
    }
}

fn aggregate_view((SeriesName { name, labels }, values): (SeriesName, Aggregate)) -> AggregateView {
    AggregateView {
        name,
        count: values.count,
        rate: values.sum / AGGREGATION_INTERVAL_S,
        sum: values.sum,
        min: values.min,
        max: values.max,
        mean: values.mean(),
        stddev: values.stddev(),
        labels: labels.into_iter().collect(),
    }
}

/// Sorts series so that series with the same name are adjacent, as the Prometheus format requires.
fn sort_series<T>(mut series: Vec<(SeriesName, T)>) -> Vec<(SeriesName, T)> {
    series.compact_sort_by(|(a, _), (b, _)| (&a.name, &a.labels).cmp(&(&b.name, &b.labels)));
    series
}

/// Formats a UTC time like Go's default format, to the second.
fn format_go_timestamp(at_ms: UnixMs) -> String {
    let at_ms = i64::try_from(at_ms).unwrap_or(i64::MAX);
    let at = jiff::Timestamp::from_millisecond(at_ms).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
    at.strftime("%Y-%m-%d %H:%M:%S +0000 UTC").to_string()
}

/// Encodes metrics in the Prometheus text format 0.0.4.
pub(super) fn encode_prometheus(
    gauges: Vec<(SeriesName, f64)>,
    counters: Vec<(SeriesName, SeriesTotal)>,
    samples: Vec<(SeriesName, SeriesTotal)>,
) -> String {
    let mut text = PrometheusWriter::default();
    for (shown, value) in sort_series(gauges) {
        let name = text.start_family(&shown.name, "gauge");
        text.write_sample(&name, "", &shown.labels, None, value);
    }
    for (shown, total) in sort_series(counters) {
        let name = text.start_family(&shown.name, "counter");
        text.write_sample(&name, "", &shown.labels, None, total.sum);
    }
    for (shown, total) in sort_series(samples) {
        let name = text.start_family(&shown.name, "summary");
        for (quantile, value) in ["0.5", "0.9", "0.99"].into_iter().zip(total.quantiles) {
            text.write_sample(&name, "", &shown.labels, Some(quantile), value);
        }
        text.write_sample(&name, "_sum", &shown.labels, None, total.sum);
        text.write_sample(&name, "_count", &shown.labels, None, total.count as f64);
    }
    text.text
}

#[derive(Default)]
struct PrometheusWriter {
    text: String,
    family: String,
}

impl PrometheusWriter {
    /// Starts the metric family of `name` unless that family is already current, and returns its Prometheus name.
    fn start_family(&mut self, name: &str, kind: &str) -> String {
        let name: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
        if self.family != name {
            self.family.clone_from(&name);
            // Writing to a String can't fail.
            let _ = write!(self.text, "# HELP {name} {name}\n# TYPE {name} {kind}\n");
        }
        name
    }

    fn write_sample(&mut self, name: &str, suffix: &str, labels: &Labels, quantile: Option<&str>, value: f64) {
        self.text.push_str(name);
        self.text.push_str(suffix);
        let labels = labels.iter().map(|(label, value)| (&**label, value.as_str()));
        for (place, (label, value)) in labels.chain(quantile.map(|quantile| ("quantile", quantile))).enumerate() {
            let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            // Writing to a String can't fail.
            let _ = write!(self.text, "{}{label}=\"{value}\"", if place == 0 { '{' } else { ',' });
        }
        if self.text.ends_with('"') {
            self.text.push('}');
        }
        // Writing to a String can't fail.
        let _ = writeln!(self.text, " {value}");
    }
}
