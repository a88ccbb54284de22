//! Encodes the current values of sites in the Prometheus text format.
//!
//! The samples have no timestamps, so Prometheus records each value as if it was measured at the time of the scrape.
//! This has two advantages. A graph has no gaps, even if the values are measured minutes apart. And Prometheus ends a
//! series as soon as it is missing from a scrape, which it does not do for samples with timestamps.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use agent_core::labels::Labels;
use agent_core::state::tables::UnixMs;

use super::recent::RecentValues;
use super::series::exported_site_labels;

const DROPPED_VALUES_METRIC_NAME: &str = "lictor_values_dropped_total";
const GAP_METRIC_NAME: &str = "lictor_values_gap_seconds_total";

/// The response to a Prometheus scrape, built one site at a time.
#[derive(Debug, Default)]
pub struct Exposition {
    /// The output lines, grouped by metric, because the format requires all lines of a metric to be adjacent.
    families: BTreeMap<String, String>,
}

impl Exposition {
    /// Adds the current values of a site.
    pub fn add_site(&mut self, site: &str, labels: &Labels, values: &RecentValues, now_ms: UnixMs) {
        let site_labels = exported_site_labels(site, labels);
        let site_labels = || site_labels.iter().map(|(label, value)| (label.as_str(), value.as_str()));
        for (series, value) in values.current(now_ms) {
            self.add_sample(&series.exported_name(), site_labels().chain(series.labels()), value);
        }
        self.add_sample(DROPPED_VALUES_METRIC_NAME, site_labels(), values.dropped_value_count() as f64);
        self.add_sample(GAP_METRIC_NAME, site_labels(), values.gap_seconds() as f64);
    }

    fn add_sample<'a>(&mut self, name: &str, labels: impl Iterator<Item = (&'a str, &'a str)>, value: f64) {
        let lines = self.families.entry(name.to_owned()).or_default();
        lines.push_str(name);
        for (position, (label, text)) in labels.enumerate() {
            let text = text.replace('\\', "\\\\").replace('"', "\\\"");
            // Writing to a `String` cannot fail.
            let _ = write!(lines, "{}{label}=\"{text}\"", if position == 0 { '{' } else { ',' });
        }
        let _ = writeln!(lines, "}} {value}");
    }

    /// Returns the text.
    pub fn finish(self) -> String {
        self.families.into_values().collect()
    }
}
