//! Decides when a node samples its values, and which values it samples.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::selection::ValueSelection;
use super::{NODE_SERIES_BYTES_MAX, NodeValues, Sampling, Series};
use crate::Instant;

/// The shortest time between two searches for the first values of new checks.
const NEW_SERIES_SEARCH_DELAY_MIN: Duration = Duration::from_secs(1);

/// The latest value of one metric of a check.
#[derive(Clone, Debug)]
pub struct Reading<'a> {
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
type SelectedValues = BTreeMap<Series, (u32, f64)>;

/// The sampling schedule of one node. [`Sampler::sample`] returns an updated schedule. The caller adopts that schedule
/// only after the leader has received the values, so a failed attempt is repeated with fresh values.
#[derive(Clone, Debug, Default)]
pub struct Sampler {
    selection: ValueSelection,
    /// When the node's definitions last changed.
    changed: Instant,
    /// For each interval in seconds, when the next sampling is due.
    due: BTreeMap<u32, Instant>,
    /// The series that the node has sent and has not yet marked as ended, each with its interval.
    sent: BTreeMap<Series, u32>,
}

impl Sampler {
    /// Records a change of the node's definitions, which may also have added checks.
    pub fn select(&mut self, selection: ValueSelection, now: Instant) {
        let due = |interval_s| (interval_s, self.due.get(&interval_s).copied().unwrap_or(now));
        self.due = selection.0.iter().map(|rule| due(rule.interval_seconds)).collect();
        (self.selection, self.changed) = (selection, now);
    }

    /// Whether nothing is selected, and all series have been ended.
    pub fn is_idle(&self) -> bool {
        self.selection.is_empty() && self.sent.is_empty()
    }

    /// Returns the time of the next sampling. After its definitions change, the node also searches for new series
    /// between the regular samplings, and doubles the delay after each search. The first value of a new check therefore
    /// does not wait for a whole interval.
    pub fn next_sampling(&self, now: Instant) -> Option<Instant> {
        let search = now + now.saturating_since(self.changed).max(NEW_SERIES_SEARCH_DELAY_MIN);
        self.due.values().min().map(|due| search.min(*due))
    }

    /// Returns the message to send, and the sampler's state after that message has been sent. The message holds the
    /// values that are due or new, and the end markers of series that have ended.
    pub fn sample(&self, readings: &[Reading<'_>], now: Instant) -> (NodeValues, Sampler) {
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
        (NodeValues { samplings, dropped }, next)
    }

    /// Returns the selected values that fit within the node's size limit, and the number of values that were due but
    /// had to be dropped.
    fn select_readings(&self, readings: &[Reading<'_>], due: &BTreeSet<u32>) -> (SelectedValues, u32) {
        let (mut selected, mut bytes, mut dropped) = (SelectedValues::new(), 0, 0);
        for reading in readings.iter().filter(|reading| reading.value.is_finite()) {
            let Some(interval_s) = self.selection.interval_of(reading.check, reading.metric) else { continue };
            match Series::new(reading.metric, reading.labels.iter().copied()) {
                Ok(series)
                    if bytes + series.cost_bytes() <= NODE_SERIES_BYTES_MAX && !selected.contains_key(&series) =>
                {
                    bytes += series.cost_bytes();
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
