//! The recent values that one plugin check has measured, for the web UI's plots.
//!
//! A series takes 4 bytes per run. For 500 checks that each have 3 series, the histories need about 1 MB.

use std::collections::VecDeque;

use agent_core::Instant;
use serde::Serialize;

/// The number of runs that are kept.
pub const RUNS_MAX: usize = 120;

/// The maximum number of series kept for one check. It also limits the number of values that one run can report.
pub const SERIES_MAX: usize = 256;

/// One metric value that a run of a plugin check reported.
#[derive(Clone, Copy, Debug)]
pub struct MetricSample<'a> {
    /// The metric's name.
    pub name: &'a str,
    /// The metric's labels.
    pub labels: &'a [(String, String)],
    /// Whether the value is the increase since the previous run.
    pub is_counter: bool,
    /// The value.
    pub value: f64,
}

/// The values of the last [`RUNS_MAX`] runs of a check.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The time of each run in seconds since the agent started, oldest first.
    times: VecDeque<u32>,
    series: Vec<Series>,
}

#[derive(Clone, Debug)]
struct Series {
    name: String,
    labels: Vec<(String, String)>,
    is_counter: bool,
    /// One value for each entry of `times`; NaN if that run reported no value for this series.
    values: VecDeque<f32>,
    /// The last run's value at full precision.
    current: Option<f64>,
}

/// The values that a check measured in its recent runs, as the API returns them.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CheckMeasurements {
    /// How long ago each run took place, oldest first. These ages do not depend on the wall clock.
    pub ages_seconds: Vec<u32>,
    /// One series of values for each metric and set of labels, in the order in which they were first reported.
    pub series: Vec<MeasuredSeries>,
}

/// The recent values of one metric of a check, as the API returns them.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MeasuredSeries {
    /// The metric's name.
    pub name: String,
    /// The metric's labels.
    pub labels: std::collections::BTreeMap<String, String>,
    /// The metric's type: `gauge`, or `counter` if each value is the increase since the previous run.
    pub kind: &'static str,
    /// The last run's value; `None` if that run reported no value.
    pub current: Option<f64>,
    /// One value for each run; `None` for a run that reported no value.
    pub values: Vec<Option<f32>>,
}

impl History {
    /// The number of series.
    pub fn series_count(&self) -> usize {
        self.series.len()
    }

    /// Records the samples of one run, creating at most `new_series_max` new series. If the run has no value for an
    /// existing series, that series gets a gap.
    pub fn record<'a>(&mut self, now: Instant, samples: impl Iterator<Item = MetricSample<'a>>, new_series_max: usize) {
        push_evicting_oldest(&mut self.times, seconds_since_start(now));
        for series in &mut self.series {
            push_evicting_oldest(&mut series.values, f32::NAN);
            series.current = None;
        }
        let series_max = SERIES_MAX.min(self.series.len().saturating_add(new_series_max));
        for MetricSample { name, labels, is_counter, value } in samples {
            let known = self.series.iter().position(|series| series.name == name && series.labels == labels);
            if known.is_none() && self.series.len() < series_max {
                let mut values = VecDeque::with_capacity(RUNS_MAX);
                values.resize(self.times.len(), f32::NAN);
                self.series.reserve_exact(1);
                self.series.push(Series {
                    name: name.into(),
                    labels: labels.into(),
                    is_counter,
                    values,
                    current: None,
                });
            } else if known.is_none() {
                continue;
            }
            let position = known.unwrap_or(self.series.len() - 1);
            let series = &mut self.series[position];
            series.current = Some(value);
            series.values[self.times.len() - 1] = (value as f32).clamp(f32::MIN, f32::MAX);
        }
        self.series.retain(|series| series.values.iter().rev().any(|value| !value.is_nan()));
    }

    /// The history at the time `now`.
    pub fn measurements(&self, now: Instant) -> CheckMeasurements {
        let series = self.series.iter().map(|series| MeasuredSeries {
            name: series.name.clone(),
            labels: series.labels.iter().cloned().collect(),
            kind: if series.is_counter { "counter" } else { "gauge" },
            current: series.current,
            values: series.values.iter().map(|value| Some(*value).filter(|value| !value.is_nan())).collect(),
        });
        let ages = self.times.iter().map(|time| seconds_since_start(now).saturating_sub(*time));
        CheckMeasurements { ages_seconds: ages.collect(), series: series.collect() }
    }
}

fn push_evicting_oldest<T>(ring: &mut VecDeque<T>, value: T) {
    if ring.len() == RUNS_MAX {
        ring.pop_front();
    }
    ring.push_back(value);
}

fn seconds_since_start(time: Instant) -> u32 {
    u32::try_from(time.since_start().as_secs()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn instant_at(seconds: usize) -> Instant {
        Instant::from_start(Duration::from_secs(seconds as u64))
    }

    fn gauge(name: &str, value: f64) -> MetricSample<'_> {
        MetricSample { name, labels: &[], is_counter: false, value }
    }

    #[test]
    fn a_metric_has_a_gap_for_each_check_run_that_did_not_report_it() {
        let mut history = History::default();
        history.record(instant_at(10), [gauge("rtt", 1.5)].into_iter(), 9);
        history.record(instant_at(20), [].into_iter(), 9);
        history.record(instant_at(30), [gauge("bytes", 16_777_217.0), gauge("huge", 1e300)].into_iter(), 9);
        let CheckMeasurements { ages_seconds, series } = history.measurements(instant_at(35));
        assert_eq!(ages_seconds, [25, 15, 5]);
        assert_eq!((&series[0].values[..], series[0].current), (&[Some(1.5), None, None][..], None));
        assert_eq!((series[1].values[1], series[1].current), (None, Some(16_777_217.0)));
        assert_eq!(series[2].values[2], Some(f32::MAX));
    }

    #[test]
    fn old_check_runs_and_metrics_without_recent_values_are_evicted() {
        let mut history = History::default();
        history.record(instant_at(0), [gauge("once", 1.0)].into_iter(), 9);
        for run in 1..=RUNS_MAX {
            history.record(instant_at(run), [gauge("run", run as f64)].into_iter(), 9);
        }
        let CheckMeasurements { ages_seconds, series } = history.measurements(instant_at(RUNS_MAX));
        assert_eq!((ages_seconds.len(), series.len()), (RUNS_MAX, 1));
        assert_eq!((series[0].values[0], series[0].values.len()), (Some(1.0), RUNS_MAX));
        assert_eq!(history.series[0].values.capacity(), RUNS_MAX);
    }

    #[test]
    fn the_number_of_series_is_bounded_even_if_labels_never_repeat() {
        let mut history = History::default();
        for run in 0..3 * RUNS_MAX {
            let labels = ["a", "b", "c"].map(|label| [(label.to_owned(), run.to_string())]);
            history.record(
                instant_at(run),
                labels.iter().map(|labels| MetricSample { labels, ..gauge("value", 1.0) }),
                usize::MAX,
            );
            assert!(history.series_count() <= SERIES_MAX);
        }
        let mut history = History::default();
        history.record(instant_at(0), [gauge("a", 1.0), gauge("b", 2.0)].into_iter(), 1);
        assert_eq!(history.series_count(), 1);
    }
}
