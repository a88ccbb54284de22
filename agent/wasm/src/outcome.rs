//! The result and resource usage of a run.

use std::time::Duration;

pub use agent_node_rules::plugin::render::{File, RenderRequest};

/// The result and resource usage of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct RunReport<T> {
    /// The result.
    pub result: T,
    /// The resource usage, reported even if the run failed.
    pub usage: ResourceUsage,
    /// The data that a renderer read, sorted and deduplicated, with at most [`crate::CATALOG_READS_MAX`] entries. Empty
    /// for checks.
    pub reads: Vec<crate::catalog::DataDependency>,
    /// Up to 8 operations that were denied during the run. Each entry is a phrase such as "was not allowed to resolve
    /// db.example". A run can succeed despite denials.
    pub denied: Vec<String>,
}

/// The resource usage of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// The CPU time of the guest, including host calls in the same task.
    pub cpu: Duration,
    /// The elapsed wall time.
    pub wall: Duration,
    /// The peak linear memory size.
    pub memory_bytes_peak: u64,
    /// The number of log lines that were dropped because the run exceeded its limit of 64 lines.
    pub log_lines_dropped: u64,
}

/// The result of a health check.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckOutcome {
    /// The check status.
    pub status: Status,
    /// The human-readable output, truncated to `limits.output_bytes`.
    pub output: String,
    /// The check's valid metrics, at most 32.
    pub metrics: Vec<Metric>,
    /// Sentences that explain which metrics violate the rules in `wit/check.wit`.
    pub metric_errors: Vec<String>,
}

pub use agent_core::state::tables::Status;

/// A value that a check measured.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    /// The metric name: 1 to 64 characters of `a-z`, `0-9` and `_`.
    pub name: String,
    /// The metric type.
    pub kind: MetricKind,
    /// The value, which is always finite.
    pub value: f64,
    /// At most 8 labels, each a pair of name and value. A name or value is at most 128 bytes long. Names use `a-z`,
    /// `0-9` and `_`.
    pub labels: Vec<(String, String)>,
}

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// A value that goes up and down.
    Gauge,
    /// An increment since the last run.
    Counter,
}
