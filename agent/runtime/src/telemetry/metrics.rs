//! The metrics registry of one agent.
//!
//! Every series has a fixed slot. Recording a value therefore needs no lookup, and takes no lock that another series
//! uses. The memory for a series is allocated when its first value is recorded. `/v1/agent/metrics` reports the last
//! complete 10-second interval; the Prometheus format reports totals since startup. Gauges are not stored here: the
//! caller passes them in when it reads the metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use hyper::Method;
use tokio::sync::mpsc;

use super::collector::StatsdMeasurement;
use super::exposition::{self, Gauge, IntervalMetrics, Labels, SeriesName};
use super::names::{COUNTERS, Counter, HTTP_TIMER_NAME, NamingConfig, TIMERS, Timer};
use super::series::{Series, SeriesTotal};
use crate::env::Clock;

/// The length of the intervals over which metric values are aggregated, in milliseconds.
const AGGREGATION_INTERVAL_MS: u64 = 10_000;

/// The values of the `method` label. The last value covers all other methods, since clients can send arbitrary methods.
const METHODS: [&str; 8] = ["GET", "PUT", "POST", "DELETE", "HEAD", "OPTIONS", "PATCH", "OTHER"];

/// The capacity of the queue to the collectors. Excess values are dropped.
pub(super) const COLLECTOR_QUEUE_MAX: usize = 1 << 14;

/// A series index and a value.
pub(super) type SeriesValue = (usize, f64);

/// The metrics of one agent. Shared by reference.
pub struct Metrics {
    clock: Arc<dyn Clock>,
    naming: ArcSwap<NamingConfig>,
    /// The HTTP API route names, by route index.
    routes: &'static [&'static str],
    /// The slots of all series: first the counters, then the timers, then one slot for each combination of HTTP route
    /// and method.
    places: Box<[OnceLock<Box<Series>>]>,
    /// The number of the aggregation interval in which the agent started. Intervals are counted from the Unix epoch.
    first: u64,
    /// The number of blocking queries in flight.
    blocking: AtomicU64,
    /// Sends every recorded value to the collectors. Unset if there are no collectors.
    collector_tx: OnceLock<mpsc::Sender<SeriesValue>>,
}

/// A guard that counts a blocking query as in flight until dropped.
pub struct BlockingQueryGuard<'a>(&'a AtomicU64);

impl Drop for BlockingQueryGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Metrics {
    /// Creates an empty registry. [`Metrics::record_http_request`] takes an index into the route names in `routes`.
    pub fn new(clock: Arc<dyn Clock>, naming: NamingConfig, routes: &'static [&'static str]) -> Self {
        let count = COUNTERS.len() + TIMERS.len() + routes.len() * METHODS.len();
        let places = (0..count).map(|_| OnceLock::new()).collect();
        let first = clock.wall_ms() / AGGREGATION_INTERVAL_MS;
        let naming = ArcSwap::from_pointee(naming);
        Metrics { clock, naming, routes, places, first, blocking: AtomicU64::new(0), collector_tx: OnceLock::new() }
    }

    /// Replaces the prefix filters that select which metrics are reported.
    pub fn set_filters(&self, allow: Vec<String>, block: Vec<String>) {
        let naming = NamingConfig { allow, block, ..NamingConfig::clone(&self.naming.load()) };
        self.naming.store(Arc::new(naming));
    }

    /// Increments a counter.
    pub fn increment(&self, counter: Counter) {
        self.record_value(counter as usize, false, 1.0);
    }

    /// Counts a client read as both an RPC and a query.
    pub fn count_read_request(&self) {
        let interval = self.clock.wall_ms() / AGGREGATION_INTERVAL_MS;
        for counter in [Counter::Rpc, Counter::Query] {
            self.get_or_create_series(counter as usize, false).add(interval, 1.0);
            self.forward_to_collectors(counter as usize, 1.0);
        }
    }

    /// Records a duration in milliseconds.
    pub fn record_duration(&self, timer: Timer, ms: f64) {
        self.record_value(COUNTERS.len() + timer as usize, true, ms);
    }

    /// Records the duration of an HTTP API request in milliseconds. `route` is an index into the names passed to
    /// [`Metrics::new`].
    pub fn record_http_request(&self, method: &Method, route: usize, ms: f64) {
        let other = METHODS.len() - 1;
        let method = METHODS.iter().position(|name| *name == method.as_str()).unwrap_or(other);
        self.record_value(COUNTERS.len() + TIMERS.len() + route * METHODS.len() + method, true, ms);
    }

    /// Returns how many durations a timer has recorded.
    pub fn count_of(&self, timer: Timer) -> u64 {
        let now = self.clock.wall_ms() / AGGREGATION_INTERVAL_MS;
        self.places[COUNTERS.len() + timer as usize].get().map_or(0, |series| series.total(now).count)
    }

    /// Counts a blocking query until the returned guard is dropped.
    pub fn track_blocking_query(&self) -> BlockingQueryGuard<'_> {
        self.blocking.fetch_add(1, Ordering::Relaxed);
        BlockingQueryGuard(&self.blocking)
    }

    /// Returns the number of blocking queries in flight.
    pub fn blocking_query_count(&self) -> u64 {
        self.blocking.load(Ordering::Relaxed)
    }

    /// Returns the metrics of the last complete interval, for `/v1/agent/metrics`. During the agent's first interval,
    /// returns that incomplete interval instead.
    pub fn last_complete_interval(&self, gauges: &[Gauge]) -> IntervalMetrics {
        let now = self.clock.wall_ms() / AGGREGATION_INTERVAL_MS;
        let interval = if now <= self.first { now } else { now - 1 };
        let shown = |range: std::ops::Range<usize>| {
            let values = self.series_to_report(range);
            values.filter_map(|(shown, series)| Some((shown, series.aggregate_for_interval(interval)?))).collect()
        };
        exposition::build_interval_metrics(
            interval * AGGREGATION_INTERVAL_MS,
            self.reported_gauges(gauges),
            shown(0..COUNTERS.len()),
            shown(COUNTERS.len()..self.places.len()),
        )
    }

    /// Renders the totals since startup in the Prometheus text format 0.0.4. Unused counters and timers are reported as
    /// zero, because Prometheus's `increase()` function would otherwise miss the first value of a new series.
    pub fn render_prometheus(&self, gauges: &[Gauge]) -> String {
        let now = self.clock.wall_ms() / AGGREGATION_INTERVAL_MS;
        let naming = self.naming.load();
        let total = |place: usize| {
            let total = match self.places[place].get() {
                Some(series) => series.total(now),
                None if place < COUNTERS.len() + TIMERS.len() => SeriesTotal::EMPTY_TOTAL,
                None => return None,
            };
            let (name, labels) = self.series_name_and_labels(place);
            Some((SeriesName { name: naming.counter_or_timer_name(name)?, labels }, total))
        };
        let shown = |range: std::ops::Range<usize>| range.filter_map(total).collect();
        exposition::encode_prometheus(
            self.reported_gauges(gauges),
            shown(0..COUNTERS.len()),
            shown(COUNTERS.len()..self.places.len()),
        )
    }

    fn record_value(&self, place: usize, timed: bool, value: f64) {
        self.get_or_create_series(place, timed).add(self.clock.wall_ms() / AGGREGATION_INTERVAL_MS, value);
        self.forward_to_collectors(place, value);
    }

    fn forward_to_collectors(&self, place: usize, value: f64) {
        if let Some(receiver) = self.collector_tx.get() {
            // Drop the value if the queue is full, so that a slow collector never blocks the caller.
            let _ = receiver.try_send((place, value));
        }
    }

    /// Subscribes to all future values, for collectors. Call this only once.
    pub(super) fn subscribe_to_values(&self) -> mpsc::Receiver<SeriesValue> {
        let (receiver, received) = mpsc::channel(COLLECTOR_QUEUE_MAX);
        // Only the first call's channel is stored, so a second subscriber receives nothing.
        let _ = self.collector_tx.set(receiver);
        received
    }

    /// Converts recorded values to statsd measurements. The increments of each counter are summed into one measurement.
    /// Each timer value becomes its own measurement.
    pub(super) fn to_measurements(&self, received: impl Iterator<Item = SeriesValue>) -> Vec<StatsdMeasurement> {
        let mut sums = [0.0; COUNTERS.len()];
        let mut measures = Vec::new();
        let measure = |place, value, unit| {
            let (name, labels) = self.series_name_and_labels(place);
            StatsdMeasurement { name: name.to_owned(), labels, value, unit }
        };
        for (place, value) in received {
            match sums.get_mut(place) {
                Some(sum) => *sum += value,
                None => measures.push(measure(place, value, "ms")),
            }
        }
        let counted = sums.into_iter().enumerate().filter(|(_, sum)| *sum > 0.0);
        measures.extend(counted.map(|(place, sum)| measure(place, sum, "c")));
        measures
    }

    /// Returns the current naming configuration.
    pub(super) fn naming_config(&self) -> Arc<NamingConfig> {
        self.naming.load_full()
    }

    fn get_or_create_series(&self, place: usize, timed: bool) -> &Series {
        self.places[place].get_or_init(|| Box::new(Series::new(timed)))
    }

    fn reported_gauges(&self, gauges: &[Gauge]) -> Vec<(SeriesName, f64)> {
        let naming = self.naming.load();
        let named = |gauge: &Gauge| {
            Some((SeriesName { name: naming.gauge_name(&gauge.name)?, labels: gauge.labels.clone() }, gauge.value))
        };
        gauges.iter().filter_map(named).collect()
    }

    /// Returns the series in this slot range that have values and pass the filters, with their full names.
    fn series_to_report(&self, range: std::ops::Range<usize>) -> impl Iterator<Item = (SeriesName, &Series)> {
        let naming = self.naming.load_full();
        range.filter_map(move |place| {
            let series = self.places[place].get()?;
            let (name, labels) = self.series_name_and_labels(place);
            Some((SeriesName { name: naming.counter_or_timer_name(name)?, labels }, &**series))
        })
    }

    /// Returns the name and labels of the series in a slot.
    fn series_name_and_labels(&self, place: usize) -> (&'static str, Labels) {
        if let Some((_, name)) = COUNTERS.get(place) {
            return (name, Labels::new());
        }
        let place = place - COUNTERS.len();
        if let Some((timer, name)) = TIMERS.get(place) {
            let by_node = matches!(timer, Timer::DnsDomainQuery | Timer::DnsPtrQuery);
            let labels = by_node.then(|| ("node".into(), self.naming.load().node.clone()));
            return (name, labels.into_iter().collect());
        }
        let place = place - TIMERS.len();
        let route = self.routes[place / METHODS.len()];
        let method = METHODS[place % METHODS.len()];
        (HTTP_TIMER_NAME, vec![("method".into(), method.to_owned()), ("path".into(), route.to_owned())])
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use agent_core::state::tables::UnixMs;

    struct FixedClock(AtomicU64);

    impl Clock for FixedClock {
        fn wall_ms(&self) -> UnixMs {
            self.0.load(Ordering::Relaxed)
        }
    }

    fn metrics_at(now_ms: u64) -> (Arc<FixedClock>, Metrics) {
        let clock = Arc::new(FixedClock(AtomicU64::new(now_ms)));
        let naming = NamingConfig { host: "box".to_owned(), node: "n\"1".to_owned(), ..NamingConfig::default() };
        (Arc::clone(&clock), Metrics::new(clock, naming, &["unknown", "/v1/kv/"]))
    }

    fn json_of(metrics: &Metrics) -> Value {
        serde_json::to_value(metrics.last_complete_interval(&[])).expect("metrics are JSON")
    }

    #[test]
    fn json_metrics_cover_only_the_last_complete_aggregation_interval() {
        let (clock, metrics) = metrics_at(1_000_000);
        metrics.record_duration(Timer::KvsApply, 2.0);
        metrics.record_duration(Timer::KvsApply, 4.0);
        assert_eq!(json_of(&metrics)["Samples"][0]["Count"], 2, "the first interval is shown while it runs");
        clock.0.store(1_010_000, Ordering::Relaxed);
        metrics.record_duration(Timer::KvsApply, 100.0);
        let shown = json_of(&metrics);
        assert_eq!(shown["Timestamp"], "1970-01-01 00:16:40 +0000 UTC");
        assert_eq!((&shown["Samples"][0]["Sum"], &shown["Samples"][0]["Mean"]), (&json!(6), &json!(3)));
        clock.0.store(1_060_000, Ordering::Relaxed);
        assert_eq!(json_of(&metrics)["Samples"], json!([]), "nothing happened lately");
    }

    #[test]
    fn the_json_output_matches_consuls_field_order_and_number_format() {
        let (_, metrics) = metrics_at(1_000_000);
        metrics.increment(Counter::RaftApply);
        let gauge = Gauge { name: "raft.applied_index".into(), labels: Vec::new(), value: 7.0 };
        let text = serde_json::to_string(&metrics.last_complete_interval(&[gauge])).expect("metrics are JSON");
        let expected = concat!(
            r#"{"Timestamp":"1970-01-01 00:16:40 +0000 UTC","#,
            r#""Gauges":[{"Name":"consul.box.raft.applied_index","Value":7,"Labels":{}}],"Points":[],"#,
            r#""Counters":[{"Name":"consul.raft.apply","Count":1,"Rate":0.1,"Sum":1,"Min":1,"Max":1,"Mean":1,"#,
            r#""Stddev":0,"Labels":{}}],"Samples":[]}"#,
        );
        assert_eq!(text, expected);
    }

    #[test]
    fn prometheus_output_has_help_and_type_lines_and_escaped_labels() {
        let (_, metrics) = metrics_at(1_000_000);
        metrics.increment(Counter::RaftApply);
        metrics.increment(Counter::RaftApply);
        metrics.record_duration(Timer::DnsPtrQuery, 0.5);
        let allowed = ["consul.box", "consul.raft.apply", "consul.raft.state.leader", "consul.dns.ptr"];
        metrics.set_filters(allowed.map(str::to_owned).into(), vec!["consul".to_owned()]);
        let gauge =
            Gauge { name: "state.nodes".into(), labels: vec![("datacenter".into(), "dc1".to_owned())], value: 3.0 };
        let expected = concat!(
            "# HELP consul_box_state_nodes consul_box_state_nodes\n# TYPE consul_box_state_nodes gauge\n",
            "consul_box_state_nodes{datacenter=\"dc1\"} 3\n",
            "# HELP consul_raft_apply consul_raft_apply\n# TYPE consul_raft_apply counter\nconsul_raft_apply 2\n",
            "# HELP consul_raft_state_leader consul_raft_state_leader\n# TYPE consul_raft_state_leader counter\n",
            "consul_raft_state_leader 0\n",
            "# HELP consul_dns_ptr_query consul_dns_ptr_query\n# TYPE consul_dns_ptr_query summary\n",
            "consul_dns_ptr_query{node=\"n\\\"1\",quantile=\"0.5\"} 0.5\n",
            "consul_dns_ptr_query{node=\"n\\\"1\",quantile=\"0.9\"} 0.5\n",
            "consul_dns_ptr_query{node=\"n\\\"1\",quantile=\"0.99\"} 0.5\n",
            "consul_dns_ptr_query_sum{node=\"n\\\"1\"} 0.5\nconsul_dns_ptr_query_count{node=\"n\\\"1\"} 1\n",
        );
        assert_eq!(metrics.render_prometheus(&[gauge]), expected);
    }

    #[test]
    fn unknown_http_methods_share_one_series() {
        let (_, metrics) = metrics_at(1_000_000);
        for method in ["GET", "BREW", "WHEN"] {
            metrics.record_http_request(&Method::from_bytes(method.as_bytes()).expect("a token"), 1, 1.0);
        }
        let shown = json_of(&metrics);
        let labels: Vec<&Value> =
            shown["Samples"].as_array().expect("a list").iter().map(|sample| &sample["Labels"]).collect();
        let expected = ["GET", "OTHER"].map(|method| json!({"method": method, "path": "/v1/kv/"}));
        assert_eq!(labels, expected.iter().collect::<Vec<_>>());
    }

    #[test]
    fn metric_filters_can_be_changed_at_runtime() {
        let (_, metrics) = metrics_at(1_000_000);
        metrics.increment(Counter::RaftApply);
        metrics.set_filters(Vec::new(), vec!["consul.raft".to_owned()]);
        assert_eq!(json_of(&metrics)["Counters"], json!([]));
        metrics.set_filters(Vec::new(), Vec::new());
        assert_eq!(json_of(&metrics)["Counters"][0]["Name"], "consul.raft.apply");
    }

    #[test]
    fn a_blocking_query_counts_as_in_flight_until_its_tracking_guard_is_dropped() {
        let (_, metrics) = metrics_at(1_000_000);
        let waiting = metrics.track_blocking_query();
        assert_eq!(metrics.blocking_query_count(), 1);
        drop(waiting);
        assert_eq!(metrics.blocking_query_count(), 0);
    }
}
