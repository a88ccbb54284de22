//! Collects measurements across rounds and prints them as a Markdown table with medians, ranges and ratios.
//!
//! The performance targets are checked separately, in `targets.rs`.

use std::collections::BTreeMap;

use crate::options::SystemKind;

/// A measured quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric {
    /// The name in the table.
    pub name: &'static str,
    /// The unit.
    pub unit: &'static str,
}

const fn metric(name: &'static str, unit: &'static str) -> Metric {
    Metric { name, unit }
}

/// The rate of requests that completed within the window.
pub const RATE: Metric = metric("rate", "/s");
/// The median latency.
pub const P50: Metric = metric("p50", "µs");
/// The 99th percentile latency.
pub const P99: Metric = metric("p99", "µs");
/// The agent's CPU time per request.
pub const CPU_PER_REQUEST: Metric = metric("agent's CPU", "µs each");
/// The load generator's CPU time per request.
pub const GENERATOR_CPU: Metric = metric("generator's CPU", "µs each");
/// The resident memory at the end of the measurement.
pub const RESIDENT_MEMORY: Metric = metric("resident memory", "MiB");
/// The anonymous memory at the end of the measurement.
pub const ANONYMOUS_MEMORY: Metric = metric("anonymous memory", "MiB");
/// The bytes that the agent wrote to disk per request.
pub const WRITTEN_PER_REQUEST: Metric = metric("written", "bytes each");
/// The `fsync` and `fdatasync` calls per request.
pub const SYNCS_PER_REQUEST: Metric = metric("fsyncs", "each");
/// The time from the start of the process, or of a write, to the event that the line names.
pub const TIME: Metric = metric("time", "ms");
/// The disk usage of the data directory.
pub const DISK_USAGE: Metric = metric("on disk", "MiB");
/// The CPU utilization over a period.
pub const CPU_PERCENT: Metric = metric("CPU", "% of a core");
/// The total bytes written to disk over a period.
pub const TOTAL_WRITTEN: Metric = metric("written in all", "KiB");
/// The resident memory per additional item, such as a watcher or a plugin.
pub const MEMORY_PER_ITEM: Metric = metric("memory", "KiB each");
/// The number of connections.
pub const CONNECTION_COUNT: Metric = metric("connections", "in all");
/// The anonymous memory per watcher.
pub const ANONYMOUS_MEMORY_PER_WATCHER: Metric = metric("anonymous memory", "KiB each");
/// The number of clients that failed.
pub const ERRORS: Metric = metric("errors", "clients");
/// The maximum latency.
pub const WORST_LATENCY: Metric = metric("worst latency", "ms");
/// The growth of anonymous memory from start to end.
pub const MEMORY_GROWTH: Metric = metric("anonymous memory's growth", "%");

/// One measured value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Figure {
    /// The scenario, which labels the report line.
    pub line: &'static str,
    /// The measured quantity.
    pub metric: Metric,
    /// The measured value.
    pub value: f64,
}

/// Converts bytes to MiB.
pub fn bytes_to_mib(size_bytes: u64) -> f64 {
    size_bytes as f64 / f64::from(1 << 20)
}

#[derive(Debug)]
struct Row {
    line: &'static str,
    metric: Metric,
    values: BTreeMap<SystemKind, Vec<f64>>,
}

/// All measurements so far, in insertion order.
#[derive(Debug, Default)]
pub struct Report {
    rows: Vec<Row>,
}

impl Report {
    /// Adds a measurement from one round.
    pub fn add(&mut self, kind: SystemKind, figure: Figure) {
        let Figure { line, metric, value } = figure;
        let known = self.rows.iter().position(|row| row.line == line && row.metric == metric);
        let at = known.unwrap_or_else(|| {
            self.rows.push(Row { line, metric, values: BTreeMap::new() });
            self.rows.len() - 1
        });
        self.rows[at].values.entry(kind).or_default().push(value);
    }

    /// Returns the median across rounds, or `None` if there are no measurements.
    pub fn median(&self, line: &str, metric: Metric, kind: SystemKind) -> Option<f64> {
        let row = self.rows.iter().find(|row| row.line == line && row.metric == metric)?;
        row.values.get(&kind).map(|values| median(values))
    }

    /// Prints the rows from index `from` onward as a table. Returns the total number of rows.
    pub fn print_from(&self, from: usize) -> usize {
        println!("\n| line | figure | lictor | Consul | lictor / Consul | limit or etcd |");
        println!("|---|---|---|---|---|---|");
        for row in &self.rows[from..] {
            let cell = |kind| row.values.get(&kind).map_or("–".to_owned(), |values| format_median_and_range(values));
            let median_of = |kind| row.values.get(&kind).map(|values| median(values));
            let ratio = match (median_of(SystemKind::Lictor), median_of(SystemKind::Consul)) {
                (Some(ours), Some(theirs)) if ours < theirs / 10.0 => format!("{:.3}", ours / theirs),
                (Some(ours), Some(theirs)) if theirs > 0.0 => format!("{:.2}", ours / theirs),
                _ => "–".to_owned(),
            };
            let other = if row.values.contains_key(&SystemKind::Etcd) { SystemKind::Etcd } else { SystemKind::Limit };
            let [lictor, consul, limit] = [SystemKind::Lictor, SystemKind::Consul, other].map(cell);
            let Metric { name, unit } = row.metric;
            println!("| {} | {name}, {unit} | {lictor} | {consul} | {ratio} | {limit} |", row.line);
        }
        self.rows.len()
    }
}

/// Returns the median. For an even number of values, this is the mean of the middle two.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 { sorted[middle] } else { (sorted[middle - 1] + sorted[middle]) / 2.0 }
}

/// Formats the median, with the range if the values differ.
fn format_median_and_range(values: &[f64]) -> String {
    let least = values.iter().copied().fold(f64::INFINITY, f64::min);
    let most = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    if least == most {
        return format_number(least);
    }
    format!("{} ({}–{})", format_number(median(values)), format_number(least), format_number(most))
}

/// Formats a number with about 3 or 4 significant digits, separating thousands with spaces.
pub fn format_number(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        large if large >= 1000.0 => {
            let digits = format!("{value:.0}");
            let (first, rest) = digits.split_at(digits.len() % 3);
            let groups = rest.as_bytes().chunks(3).map(|group| String::from_utf8_lossy(group).into_owned());
            std::iter::once(first.to_owned())
                .filter(|first| !first.is_empty())
                .chain(groups)
                .collect::<Vec<_>>()
                .join(" ")
        }
        large if large >= 100.0 => format!("{value:.0}"),
        large if large >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let cases =
            [(0.0, "0"), (0.123, "0.12"), (12.34, "12.3"), (999.4, "999"), (1234.5, "1 234"), (1e6, "1 000 000")];
        for (value, text) in cases {
            assert_eq!(format_number(value), text);
        }
    }

    #[test]
    fn the_median_ignores_one_bad_round() {
        let mut report = Report::default();
        for value in [10.0, 11.0, 900.0] {
            report.add(SystemKind::Lictor, Figure { line: "put", metric: RATE, value });
        }
        assert_eq!(report.median("put", RATE, SystemKind::Lictor), Some(11.0));
        assert_eq!(report.median("put", RATE, SystemKind::Consul), None);
    }
}
