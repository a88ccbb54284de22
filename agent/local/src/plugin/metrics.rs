//! Stores the metrics that plugin and script checks report, for `/v1/agent/metrics`.

use std::collections::BTreeMap;

use agent_wasm::{Metric, MetricKind};
use parking_lot::Mutex;

/// The current value of a metric series.
#[derive(Clone, Debug, PartialEq)]
pub struct PluginMetric {
    /// The metric name: `plugin.check.` followed by the name that the plugin reported.
    pub name: String,
    /// The `plugin` and `check` labels, followed by the plugin's own labels.
    pub labels: Vec<(String, String)>,
    /// The latest value of a gauge, or a counter's total since the agent started.
    pub value: f64,
}

impl PluginMetric {
    /// The ID of the check that reported the metric.
    pub fn check_id(&self) -> Option<&str> {
        self.labels.iter().find(|(label, _)| label == "check").map(|(_, check)| check.as_str())
    }

    /// The name that the check gave the metric.
    pub fn reported_name(&self) -> &str {
        self.name.strip_prefix("plugin.check.").unwrap_or(&self.name)
    }
}

/// Name and labels of a series.
type Series = (String, Vec<(String, String)>);

/// The reported metrics, by check.
#[derive(Default)]
pub(super) struct ReportedMetrics(Mutex<BTreeMap<String, CheckMetrics>>);

/// The metrics of one check.
type CheckMetrics = BTreeMap<Series, (MetricKind, f64)>;

/// The maximum number of series per check. The limit bounds cardinality when a plugin keeps reporting new labels.
const SERIES_MAX: usize = 256;

impl ReportedMetrics {
    /// Records the values of one run. A gauge that the run did not report is removed, because its value is outdated.
    pub(super) fn record_run(&self, plugin: &str, check: &str, metrics: Vec<Metric>) {
        let mut kept = self.0.lock();
        if metrics.is_empty() && !kept.contains_key(check) {
            return;
        }
        let series = kept.entry(check.to_owned()).or_default();
        series.retain(|_, (kind, _)| *kind == MetricKind::Counter);
        for Metric { name, kind, value, labels } in metrics {
            let mut all = vec![("plugin".to_owned(), plugin.to_owned()), ("check".to_owned(), check.to_owned())];
            all.extend(labels);
            let key = (format!("plugin.check.{name}"), all);
            if series.len() >= SERIES_MAX && !series.contains_key(&key) {
                continue;
            }
            match kind {
                MetricKind::Gauge => {
                    series.insert(key, (kind, value));
                }
                MetricKind::Counter => series.entry(key).or_insert((kind, 0.0)).1 += value.max(0.0),
            }
        }
    }

    /// Returns the series of the checks for which `current` is true, and drops the series of all other checks.
    pub(super) fn prune_and_list_series(&self, current: impl Fn(&str) -> bool) -> Vec<PluginMetric> {
        let mut kept = self.0.lock();
        kept.retain(|check, _| current(check));
        let series = kept.values().flatten();
        series
            .map(|((name, labels), (_, value))| PluginMetric {
                name: name.clone(),
                labels: labels.clone(),
                value: *value,
            })
            .collect()
    }

    /// Drops the series of removed checks once they outnumber the `registered` checks, which bounds their memory even if
    /// metrics are never read.
    pub(super) fn prune_if_mostly_removed(&self, registered: usize, current: impl Fn(&str) -> bool) {
        let mut kept = self.0.lock();
        if kept.len() > 2 * registered {
            kept.retain(|check, _| current(check));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metric(name: &str, kind: MetricKind, value: f64) -> Metric {
        Metric { name: name.to_owned(), kind, value, labels: vec![("unit".to_owned(), "a".to_owned())] }
    }

    #[test]
    fn a_gauge_keeps_the_latest_value_and_a_counter_accumulates_values() {
        let kept = ReportedMetrics::default();
        for value in [2.0, 5.0] {
            let metrics = vec![metric("depth", MetricKind::Gauge, value), metric("seen", MetricKind::Counter, value)];
            kept.record_run("redis", "cache", metrics);
        }
        let shown = kept.prune_and_list_series(|_| true);
        let values: Vec<_> = shown.iter().map(|series| (series.name.as_str(), series.value)).collect();
        assert_eq!(values, [("plugin.check.depth", 5.0), ("plugin.check.seen", 7.0)]);
        let labels = [("plugin", "redis"), ("check", "cache"), ("unit", "a")];
        assert_eq!(shown[0].labels, labels.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }

    #[test]
    fn a_gauge_is_removed_if_the_latest_plugin_run_omits_it() {
        let kept = ReportedMetrics::default();
        let metrics = vec![metric("rtt", MetricKind::Gauge, 2.0), metric("sent", MetricKind::Counter, 3.0)];
        kept.record_run("ping", "router", metrics);
        kept.record_run("ping", "router", Vec::new());
        let names: Vec<_> = kept.prune_and_list_series(|_| true).into_iter().map(|series| series.name).collect();
        assert_eq!(names, ["plugin.check.sent"]);
    }

    #[test]
    fn every_registered_check_keeps_its_metrics() {
        let kept = ReportedMetrics::default();
        for number in 0..5000 {
            kept.record_run("redis", &format!("job-{number}"), vec![metric("depth", MetricKind::Gauge, 2.0)]);
            kept.prune_if_mostly_removed(number + 1, |_| true);
        }
        assert_eq!(kept.prune_and_list_series(|_| true).len(), 5000);

        kept.prune_if_mostly_removed(1, |check| check == "job-7");
        assert_eq!(kept.prune_and_list_series(|_| true).len(), 1);
    }

    #[test]
    fn metrics_of_a_removed_check_are_dropped() {
        let kept = ReportedMetrics::default();
        kept.record_run("redis", "cache", vec![metric("depth", MetricKind::Gauge, 1.0)]);
        assert_eq!(kept.prune_and_list_series(|check| check != "cache"), []);
        assert_eq!(kept.prune_and_list_series(|_| true), []);
    }
}
