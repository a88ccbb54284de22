//! Stores the recent values of all plugin and script checks in memory, within a fixed budget.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::Instant;
use agent_core::digest::Digest;
use agent_node_rules::health::spec::{CheckKind, CheckSpec};
use agent_node_rules::plugin::history::{CheckMeasurements, History, MetricSample};
use agent_wasm::{Metric, MetricKind};
use parking_lot::Mutex;

use super::CheckRunParameters;
use crate::sync::LocalHandle;

/// The minimum time between two passes that prune the histories. Without it, every check result could trigger a pass.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of series across all checks. With typical names and labels, that many series take 3 to 5 MB.
const SERIES_MAX: usize = 4096;

/// The histories by check ID.
pub struct MetricHistories {
    started: tokio::time::Instant,
    store: Mutex<HistoryStore>,
}

#[derive(Default)]
struct HistoryStore {
    checks: BTreeMap<String, Entry>,
    /// The number of series in `checks`.
    series: usize,
}

struct Entry {
    /// The digest of the check's plugin and config, or of its script command. If someone else registers a different
    /// check under the same ID, the digest differs, so the new check does not expose the old check's values.
    definition: Digest,
    history: History,
}

impl Default for MetricHistories {
    fn default() -> MetricHistories {
        MetricHistories { started: tokio::time::Instant::now(), store: Mutex::default() }
    }
}

impl MetricHistories {
    /// Adds the values of one run of a plugin check.
    pub(super) fn record(&self, run: &CheckRunParameters<'_>, metrics: &[Metric]) {
        self.add_run(run.check, definition_digest(run), metrics);
    }

    /// Adds the values of one run of a script check.
    pub(super) fn record_script_metrics(&self, check: &str, args: &[String], metrics: &[Metric]) {
        self.add_run(check, script_digest(args), metrics);
    }

    fn add_run(&self, check: &str, definition: Digest, metrics: &[Metric]) {
        let HistoryStore { checks, series } = &mut *self.store.lock();
        let previous = checks.remove(check);
        *series -= previous.as_ref().map_or(0, |entry| entry.history.series_count());
        let previous = previous.filter(|entry| entry.definition == definition);
        let mut history = previous.map(|entry| entry.history).unwrap_or_default();
        let samples = metrics.iter().map(|Metric { name, kind, value, labels }| MetricSample {
            name,
            labels,
            is_counter: *kind == MetricKind::Counter,
            value: *value,
        });
        history.record(self.now(), samples, SERIES_MAX.saturating_sub(*series + history.series_count()));
        if history.series_count() > 0 {
            *series += history.series_count();
            checks.insert(check.to_owned(), Entry { definition, history });
        }
    }

    /// Returns the recent values that a check has measured. Ignores values from an earlier definition of the check.
    pub fn measurements_for_check(&self, spec: &CheckSpec) -> CheckMeasurements {
        match &spec.kind {
            CheckKind::Script { args } => self.lookup(&spec.id, script_digest(args)),
            _ => CheckRunParameters::from_spec(spec)
                .map(|run| self.measurements_for_plugin_run(&run))
                .unwrap_or_default(),
        }
    }

    /// The values that a plugin check has measured with its current plugin and config.
    pub fn measurements_for_plugin_run(&self, run: &CheckRunParameters<'_>) -> CheckMeasurements {
        self.lookup(run.check, definition_digest(run))
    }

    fn lookup(&self, check: &str, definition: Digest) -> CheckMeasurements {
        let store = self.store.lock();
        let entry = store.checks.get(check).filter(|entry| entry.definition == definition);
        entry.map(|entry| entry.history.measurements(self.now())).unwrap_or_default()
    }

    /// Drops the histories of deregistered checks, for as long as the future is polled.
    pub async fn prune(&self, local: &LocalHandle) {
        let mut version = 0;
        loop {
            let view = local.wait_for_view_change(version).await;
            version = view.version;
            self.retain_registered_checks(|check| view.checks.contains_key(check));
            drop(view);
            tokio::time::sleep(PRUNE_INTERVAL).await;
        }
    }

    fn retain_registered_checks(&self, is_registered: impl Fn(&str) -> bool) {
        let HistoryStore { checks, series } = &mut *self.store.lock();
        checks.retain(|check, _| is_registered(check));
        *series = checks.values().map(|entry| entry.history.series_count()).sum();
    }

    fn now(&self) -> Instant {
        Instant::from_start(self.started.elapsed())
    }
}

fn definition_digest(run: &CheckRunParameters<'_>) -> Digest {
    Digest::of_chunks([run.plugin.as_bytes(), b"\0", run.config.as_bytes()])
}

/// The digest of a script check's command.
///
/// It cannot collide with the digest of a plugin check. The input here starts with a NUL byte, whereas the input for a
/// plugin check starts with the plugin's name, which is never empty.
fn script_digest(args: &[String]) -> Digest {
    Digest::of_chunks(args.iter().flat_map(|arg| [b"\0".as_slice(), arg.as_bytes()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_run<'a>(check: &'a str, config: &'a str) -> CheckRunParameters<'a> {
        CheckRunParameters {
            plugin: "ping",
            check,
            config,
            timeout: None,
            output_bytes_max: None,
            permit: Box::leak(Box::default()),
            tls: None,
        }
    }

    fn metrics() -> [Metric; 2] {
        ["rtt", "loss"].map(|name| Metric {
            name: name.into(),
            kind: MetricKind::Gauge,
            value: 1.0,
            labels: Vec::new(),
        })
    }

    #[test]
    fn a_changed_check_definition_starts_with_an_empty_history() {
        let histories = MetricHistories::default();
        histories.record(&sample_run("a", "old"), &metrics());
        assert_eq!(histories.measurements_for_plugin_run(&sample_run("a", "new")), CheckMeasurements::default());
        histories.record(&sample_run("a", "new"), &metrics());
        assert_eq!(histories.measurements_for_plugin_run(&sample_run("a", "new")).ages_seconds.len(), 1);
    }

    #[test]
    fn new_series_are_dropped_while_the_series_limit_is_reached() {
        let histories = MetricHistories::default();
        for number in 0..SERIES_MAX / 2 {
            histories.record(&sample_run(&number.to_string(), ""), &metrics());
        }
        histories.record(&sample_run("late", ""), &metrics());
        histories.record(&sample_run("0", ""), &metrics());
        assert_eq!(histories.measurements_for_plugin_run(&sample_run("late", "")).series.len(), 0);
        assert_eq!(histories.measurements_for_plugin_run(&sample_run("0", "")).series[1].values.len(), 2);
        histories.retain_registered_checks(|check| check != "0");
        histories.record(&sample_run("late", ""), &metrics());
        assert_eq!(histories.measurements_for_plugin_run(&sample_run("late", "")).series.len(), 2);
    }
}
