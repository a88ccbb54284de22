//! Decides when a node samples its values, and which values it samples.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_core::Instant;
use agent_fleet_records::values::ValueSelection;

use super::{NODE_SERIES_MEMORY_BYTES_MAX, NodeValues, Sampling, Series};

/// The shortest time between two polls for new series, which appear when a new check produces its first values.
const POLL_DELAY_MIN: Duration = Duration::from_secs(1);

/// The latest value of one metric of a check.
#[derive(Clone, Debug)]
pub struct MetricReading<'a> {
    /// The ID of the check.
    pub check: &'a str,
    /// The name that the check gave the metric.
    pub metric: &'a str,
    /// All labels, starting with those that the agent sets.
    pub labels: Vec<(&'a str, &'a str)>,
    /// The value.
    pub value: f64,
}

/// The selected values, each with its interval in seconds.
type SelectedReadings = BTreeMap<Series, (u32, f64)>;

/// The sampling schedule of one node.
#[derive(Clone, Debug, Default)]
pub struct Sampler {
    selection: ValueSelection,
    /// When the node's definitions last changed.
    changed: Instant,
    /// Maps each sampling interval, in seconds, to the time at which its values are next due.
    due: BTreeMap<u32, Instant>,
    /// The series that the node has sent and has not yet marked as ended, each with its sampling interval in seconds.
    sent: BTreeMap<Series, u32>,
}

impl Sampler {
    /// Sets the rules that select the values to sample.
    ///
    /// Call this whenever the node's definitions change, even if the rules stay the same. New definitions may include
    /// new checks. After this call, the sampler polls often for a while, so that their first values are sent promptly.
    pub fn set_selection(&mut self, selection: ValueSelection, now: Instant) {
        let due = |interval_s| (interval_s, self.due.get(&interval_s).copied().unwrap_or(now));
        self.due = selection.0.iter().map(|rule| due(rule.interval_seconds)).collect();
        (self.selection, self.changed) = (selection, now);
    }

    /// Whether the sampler has nothing left to do. This is the case if no `values` block selects anything, and an end
    /// marker has been sent for every series that was sampled earlier.
    pub fn is_idle(&self) -> bool {
        self.selection.is_empty() && self.sent.is_empty()
    }

    /// Returns when to call `sample` next.
    ///
    /// A new check's first value should be sent promptly, without waiting for the regular sampling time. So after the
    /// node's definitions change, this method returns earlier times, to poll for new values. The delay between those
    /// polls doubles each time.
    pub fn next_sample_time(&self, now: Instant) -> Option<Instant> {
        let search = now + now.saturating_since(self.changed).max(POLL_DELAY_MIN);
        self.due.values().min().map(|due| search.min(*due))
    }

    /// Returns the message to send, and the sampler's next state. The message holds the
    /// values whose interval has elapsed, and the values of new series. It also holds an end marker (`None`) for each
    /// series that the node no longer has.
    pub fn sample(&self, readings: &[MetricReading<'_>], now: Instant) -> (NodeValues, Sampler) {
        let due: BTreeSet<u32> = self.due.iter().filter(|(_, due)| **due <= now).map(|(every, _)| *every).collect();
        let (selected, dropped) = self.select_readings(readings, &due);
        let mut groups = BTreeMap::<u32, BTreeMap<Series, Option<f64>>>::new();
        for (series, (interval_s, value)) in &selected {
            if due.contains(interval_s) || self.sent.get(series) != Some(interval_s) {
                groups.entry(*interval_s).or_default().insert(series.clone(), Some(*value));
            }
        }
        for (series, interval_s) in self.sent.iter().filter(|(series, _)| !selected.contains_key(*series)) {
            groups.entry(*interval_s).or_default().insert(series.clone(), None);
        }
        let samplings = groups.into_iter().map(|(interval_s, values)| Sampling { interval_s, values }).collect();
        let next = Sampler {
            selection: self.selection.clone(),
            changed: self.changed,
            due: self.due.iter().map(|(every, due)| (*every, next_due_time(*due, *every, now))).collect(),
            sent: selected.into_iter().map(|(series, (interval_s, _))| (series, interval_s)).collect(),
        };
        (NodeValues { samplings, dropped: dropped.saturating_add(self.skipped_value_count(now)) }, next)
    }

    /// Counts the values of the whole intervals that have passed without a sampling, as they do in a paused agent.
    fn skipped_value_count(&self, now: Instant) -> u32 {
        let skipped = |every: &u32| now.saturating_since(*self.due.get(every)?).as_secs().checked_div((*every).into());
        u32::try_from(self.sent.values().filter_map(skipped).sum::<u64>()).unwrap_or(u32::MAX)
    }

    /// Returns the `readings` that the rules select, up to a total size of `NODE_SERIES_MEMORY_BYTES_MAX`. Also returns
    /// how many selected readings had to be dropped.
    ///
    /// This method runs more often than most values are sent. `due` holds the sampling intervals whose values are to be
    /// sent now. Only readings with one of those intervals are counted as dropped, because the others would not have
    /// been sent anyway.
    fn select_readings(&self, readings: &[MetricReading<'_>], due: &BTreeSet<u32>) -> (SelectedReadings, u32) {
        let mut selected = SelectedReadings::new();
        let mut bytes = 0;
        let mut dropped = 0;
        for reading in readings.iter().filter(|reading| reading.value.is_finite()) {
            let Some(interval_s) = self.selection.interval_of(reading.check, reading.metric) else { continue };
            match Series::new(reading.metric, reading.labels.iter().copied()) {
                Ok(series)
                    if bytes + series.memory_bytes() <= NODE_SERIES_MEMORY_BYTES_MAX
                        && !selected.contains_key(&series) =>
                {
                    bytes += series.memory_bytes();
                    selected.insert(series, (interval_s, reading.value));
                }
                _ => dropped += u32::from(due.contains(&interval_s)),
            }
        }
        (selected, dropped)
    }
}

/// Advances `due` by whole intervals until it is later than `now`.
fn next_due_time(due: Instant, interval_s: u32, now: Instant) -> Instant {
    let interval_s = u64::from(interval_s.max(1));
    let periods = if due > now { 0 } else { now.saturating_since(due).as_secs() / interval_s + 1 };
    due + Duration::from_secs(periods * interval_s)
}
