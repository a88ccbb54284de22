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

/// The requests completed per second, excluding the warm-up.
pub const RATE: Metric = metric("rate", "/s");
/// The median latency.
pub const P50: Metric = metric("p50", "µs");
/// The 99th percentile latency.
pub const P99: Metric = metric("p99", "µs");
/// The agent's CPU time per request.
pub const CPU_PER_REQUEST: Metric = metric("agent's CPU", "µs each");
/// The load generator's CPU time per request.
pub const LOAD_GENERATOR_CPU: Metric = metric("generator's CPU", "µs each");
/// The resident memory at the end of the measurement.
pub const RESIDENT_MEMORY: Metric = metric("resident memory", "MiB");
/// The anonymous memory at the end of the measurement.
pub const ANONYMOUS_MEMORY: Metric = metric("anonymous memory", "MiB");
/// The bytes that the agent wrote to disk per request.
pub const DISK_BYTES_PER_REQUEST: Metric = metric("written", "bytes each");
/// The `fsync` and `fdatasync` calls per request.
pub const SYNCS_PER_REQUEST: Metric = metric("fsyncs", "each");
/// The time from a process start or a write until a scenario-specific event, such as the election of a leader. The
/// report label names the event.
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
/// How much longer than configured the interval of a check is.
pub const DELAY_PERCENT: Metric = metric("longer interval", "%");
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

/// The values of one metric in one scenario, for every system and round.
#[derive(Debug)]
pub struct Row {
    /// The scenario.
    pub line: &'static str,
    /// The measured quantity.
    pub metric: Metric,
    /// The number of sites, if the benchmark part runs a fleet.
    pub sites: Option<usize>,
    values: BTreeMap<SystemKind, Vec<f64>>,
}

impl Row {
    /// Returns the scenario's name, followed by the fleet size if there is one.
    pub fn label(&self) -> String {
        self.sites.map_or(self.line.to_owned(), |sites| format!("{} ({sites} sites)", self.line))
    }

    /// The value of each round, or `None` if the system was not measured.
    pub fn values(&self, kind: SystemKind) -> Option<&[f64]> {
        self.values.get(&kind).map(Vec::as_slice)
    }

    /// The median across rounds.
    pub fn median(&self, kind: SystemKind) -> Option<f64> {
        self.values(kind).map(median)
    }

    /// The table cell with the median and the range.
    pub fn cell(&self, kind: SystemKind) -> String {
        self.values(kind).map_or("–".to_owned(), format_median_and_range)
    }

    /// The table cell with the ratio of lictor's median to the median of the system `other`.
    pub fn ratio_cell(&self, other: SystemKind) -> String {
        match (self.median(SystemKind::Lictor), self.median(other)) {
            (Some(ours), Some(theirs)) if theirs > 0.0 && ours < theirs / 10.0 => format!("{:.3}", ours / theirs),
            (Some(ours), Some(theirs)) if theirs > 0.0 => format!("{:.2}", ours / theirs),
            _ => "–".to_owned(),
        }
    }
}

/// All measurements so far, in insertion order.
#[derive(Debug, Default)]
pub struct Report {
    rows: Vec<Row>,
}

impl Report {
    /// Adds a measurement from one round.
    pub fn add(&mut self, kind: SystemKind, sites: Option<usize>, figure: Figure) {
        let Figure { line, metric, value } = figure;
        let known = self.rows.iter().position(|row| (row.line, row.metric, row.sites) == (line, metric, sites));
        let at = known.unwrap_or_else(|| {
            self.rows.push(Row { line, metric, sites, values: BTreeMap::new() });
            self.rows.len() - 1
        });
        self.rows[at].values.entry(kind).or_default().push(value);
    }

    /// All rows.
    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    /// Returns the row for this scenario and metric. If the metric was measured at several fleet sizes, returns the row
    /// for the largest fleet.
    pub fn row(&self, line: &str, metric: Metric) -> Option<&Row> {
        self.rows.iter().filter(|row| row.line == line && row.metric == metric).max_by_key(|row| row.sites)
    }

    /// Prints the rows from index `from` onward as a table, with columns for the systems that were measured. Returns
    /// the total number of rows.
    pub fn print_rows_from_index(&self, from: usize) -> usize {
        let rows = &self.rows[from..];
        let mut others = vec![
            (SystemKind::Baseline, "baseline"),
            (SystemKind::Consul, "Consul"),
            (SystemKind::Etcd, "etcd"),
            (SystemKind::Limit, "limit"),
        ];
        others.retain(|(kind, _)| rows.iter().any(|row| row.values(*kind).is_some()));
        let names: String = others.iter().map(|(_, name)| format!(" | {name} | lictor / {name}")).collect();
        let format_row = |row: &Row| {
            let Metric { name, unit } = row.metric;
            let cells: String =
                others.iter().map(|(kind, _)| format!(" | {} | {}", row.cell(*kind), row.ratio_cell(*kind))).collect();
            format!("{} | {name}, {unit} | {}{cells}", row.label(), row.cell(SystemKind::Lictor))
        };
        print_table(&format!("line | figure | lictor{names}"), &rows.iter().map(format_row).collect::<Vec<_>>());
        self.rows.len()
    }
}

/// Prints a Markdown table, unless it has no rows. In `header` and in each row, the cells are separated by ` | `.
pub fn print_table(header: &str, rows: &[String]) {
    if !rows.is_empty() {
        println!("\n| {header} |\n|{}", "---|".repeat(header.split('|').count()));
        rows.iter().for_each(|row| println!("| {row} |"));
    }
}

/// Returns the least and the greatest value.
pub fn range(values: &[f64]) -> (f64, f64) {
    values.iter().fold((f64::INFINITY, f64::NEG_INFINITY), |(least, most), value| (least.min(*value), most.max(*value)))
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
    let (least, most) = range(values);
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
    fn numbers_are_formatted_with_rounding_and_thousands_separators() {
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
            report.add(SystemKind::Lictor, None, Figure { line: "put", metric: RATE, value });
        }
        let row = report.row("put", RATE).unwrap();
        assert_eq!((row.median(SystemKind::Lictor), row.median(SystemKind::Consul)), (Some(11.0), None));
    }
}
