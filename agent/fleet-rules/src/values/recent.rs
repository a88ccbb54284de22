//! The recent values of one site, as each hub server keeps them in memory.

use std::collections::BTreeMap;

use agent_core::fleet::values::SAMPLING_INTERVAL_RANGE_SECONDS;
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

use super::{Batch, SamplingWithAge, Series};

/// The number of values that are kept for the plot of a series.
const POINTS_MAX: usize = 120;

/// The memory limit for the values of one site. `ALL_SITES_MEMORY_BYTES_MAX` limits the total.
pub(super) const SITE_MEMORY_BYTES_MAX: usize = 1 << 20;
const ALL_SITES_MEMORY_BYTES_MAX: usize = 256 << 20;

const HOUR_MS: u64 = 3_600_000;

/// How long a series is kept after its node has reported its end. A series that only stops getting values is kept
/// longer (`IDLE_SERIES_RETENTION_MS`).
const ENDED_SERIES_RETENTION_MS: u64 = HOUR_MS;
const IDLE_SERIES_RETENTION_MS: u64 = 24 * HOUR_MS;

/// A value becomes stale after this many sampling intervals, plus [`STALENESS_MARGIN_MS`].
///
/// The next value may need two intervals to arrive: one until it is sampled, and one until its batch is sent. The third
/// interval is a reserve.
const INTERVALS_UNTIL_STALE: u64 = 3;
const STALENESS_MARGIN_MS: u64 = 10_000;

/// How far out of order a site's values may arrive. Values that are older than the site's newest values by more than
/// this are dropped. The tolerance allows for varying network delays, and for clock differences between hub servers.
const OUT_OF_ORDER_TOLERANCE_MS: u64 = 60_000;

/// The memory that each site may use while `site_count` sites have values. Equal shares keep one site from displacing
/// the values of another.
pub fn memory_limit_per_site_bytes(site_count: usize) -> usize {
    SITE_MEMORY_BYTES_MAX.min(ALL_SITES_MEMORY_BYTES_MAX / site_count.max(1))
}

/// The age at which a value becomes stale, given its sampling interval `interval_s`.
///
/// A site that has used up its traffic budget stops sending for a while. The result does not include that time, so the
/// caller must add it.
pub(super) fn stale_after_ms(interval_s: u32) -> u64 {
    INTERVALS_UNTIL_STALE * u64::from(interval_s.min(*SAMPLING_INTERVAL_RANGE_SECONDS.end())) * 1000
        + STALENESS_MARGIN_MS
}

/// A time and a value. NaN marks the end of a series.
type Point = (UnixMs, f64);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct SeriesHistory {
    /// The time at which the last value becomes stale.
    current_until_ms: UnixMs,
    /// The points, oldest first.
    points: Vec<Point>,
}

impl SeriesHistory {
    fn current_value(&self, now_ms: UnixMs) -> Option<f64> {
        self.points.last().map(|(_, value)| *value).filter(|value| !value.is_nan() && now_ms < self.current_until_ms)
    }

    fn is_retained(&self, now_ms: UnixMs) -> bool {
        self.points.last().is_some_and(|(time_ms, value)| {
            now_ms.saturating_sub(*time_ms)
                < if value.is_nan() { ENDED_SERIES_RETENTION_MS } else { IDLE_SERIES_RETENTION_MS }
        })
    }
}

/// The values that one node measured at one time, with a timestamp on the hub's clock.
#[derive(Clone, Debug, PartialEq)]
pub struct TimestampedValues {
    /// When the values were measured. For each site, these timestamps are strictly increasing.
    pub time_ms: UnixMs,
    /// The value of each series. `None` means that the series has ended, because the node no longer has it.
    pub values: BTreeMap<Series, Option<f64>>,
}

/// The hub's position in a site's stream of values: the time and sequence number of the last values received. Also
/// counts the values that the site has dropped, and those that the hub has dropped.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct ValueStreamProgress {
    time_ms: UnixMs,
    instance: u64,
    sequence: u64,
    dropped_at_site: u64,
    dropped_at_hub: u64,
}

/// The recent values of one site. Do not add a field, because hub servers of different versions exchange this type.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RecentValues {
    progress: ValueStreamProgress,
    series: BTreeMap<Series, SeriesHistory>,
}

/// A site's values in an API response.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct RecentValuesView {
    /// See [`RecentValues::dropped_value_count`].
    pub dropped: u64,
    /// The series, sorted by name and labels.
    pub series: Vec<SeriesView>,
}

/// One series in an API response.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SeriesView {
    /// The name that the check gave the metric.
    pub name: String,
    /// The labels, without those of the site.
    pub labels: BTreeMap<String, String>,
    /// The last value. `None` if that value is stale, or if the node no longer has the series.
    pub current: Option<f64>,
    /// The age of each value, oldest first.
    pub ages_seconds: Vec<u64>,
    /// The values. `None` marks a time at which the series ended.
    pub values: Vec<Option<f64>>,
}

impl RecentValues {
    /// Adds a batch from a site, and returns the values that are new to the hub. The caller must then call
    /// [`RecentValues::trim`].
    ///
    /// `instance` identifies the sending process, because each process has its own sequence numbers. `pause_s` is
    /// nonzero if the site has used up its traffic budget. It is the number of seconds until the site may send its next
    /// batch.
    pub fn add_batch(&mut self, instance: u64, batch: Batch, pause_s: u32, now_ms: UnixMs) -> Vec<TimestampedValues> {
        self.clear_if_clock_set_back(now_ms);
        if self.progress.instance != instance {
            (self.progress.instance, self.progress.sequence) = (instance, 0);
        }
        self.progress.dropped_at_site = batch.dropped;
        let pause_ms = (u64::from(pause_s) * 1000).min(IDLE_SERIES_RETENTION_MS);
        batch.samplings.into_iter().filter_map(|aged| self.record_batch_entry(aged, pause_ms, now_ms)).collect()
    }

    fn record_batch_entry(
        &mut self,
        aged: SamplingWithAge,
        pause_ms: u64,
        now_ms: UnixMs,
    ) -> Option<TimestampedValues> {
        let (progress, SamplingWithAge { sequence, age_ms, sampling }) = (&mut self.progress, aged);
        if sequence <= progress.sequence {
            return None;
        }
        progress.sequence = sequence;
        let time_ms = now_ms.saturating_sub(age_ms);
        // Drop values that are out of order, because a single such sample makes Prometheus reject a whole remote write
        // request. Such values come from the backlog of a former leader.
        if time_ms.saturating_add(OUT_OF_ORDER_TOLERANCE_MS) < progress.time_ms {
            progress.dropped_at_hub += sampling.values.len() as u64;
            return None;
        }
        progress.time_ms = time_ms.max(progress.time_ms + 1);
        for (series, value) in &sampling.values {
            let history = self.series.entry(series.clone()).or_default();
            history.points.push((progress.time_ms, value.unwrap_or(f64::NAN)));
            history.current_until_ms = progress.time_ms + stale_after_ms(sampling.interval_s) + pause_ms;
        }
        Some(TimestampedValues { time_ms: progress.time_ms, values: sampling.values })
    }

    /// Discards all series if the hub's clock has been set back. Otherwise the stored times would make all new values
    /// look outdated.
    fn clear_if_clock_set_back(&mut self, now_ms: UnixMs) {
        if self.progress.time_ms > now_ms.saturating_add(OUT_OF_ORDER_TOLERANCE_MS) {
            (self.progress.time_ms, self.series) = (0, BTreeMap::new());
        }
    }

    /// The time of the newest value.
    pub fn newest_ms(&self) -> UnixMs {
        self.progress.time_ms
    }

    /// Returns the values to send to another hub server that already has all values up to `known_ms`.
    pub fn values_newer_than(&self, known_ms: UnixMs) -> RecentValues {
        let known_ms = if known_ms > self.progress.time_ms { 0 } else { known_ms };
        let series = self.series.iter().filter_map(|(series, history)| {
            let points = history.points[history.points.partition_point(|(time_ms, _)| *time_ms <= known_ms)..].to_vec();
            let current_until_ms = history.current_until_ms;
            (!points.is_empty()).then(|| (series.clone(), SeriesHistory { current_until_ms, points }))
        });
        RecentValues { progress: self.progress, series: series.collect() }
    }

    /// Merges in the values from another hub server, which may be older or newer than the stored values. The caller
    /// must then call [`RecentValues::trim`].
    pub fn merge(&mut self, other: RecentValues, now_ms: UnixMs) {
        self.clear_if_clock_set_back(now_ms);
        if other.progress.time_ms >= self.progress.time_ms {
            self.progress = other.progress;
        }
        for (series, added) in other.series {
            let history = self.series.entry(series).or_default();
            history.current_until_ms = history.current_until_ms.max(added.current_until_ms);
            history.points.extend(added.points);
            history.points.sort_by_key(|(time_ms, _)| *time_ms);
            history.points.dedup_by_key(|(time_ms, _)| *time_ms);
        }
    }

    /// Removes expired series, and enforces the memory limit `allowance_bytes`. To meet the limit, first shortens the
    /// history of each series, then drops the series without a current value, and only then drops other series.
    pub fn trim(&mut self, allowance_bytes: usize, now_ms: UnixMs) {
        let cost = |series: &Series| series.memory_bytes() + size_of::<Point>();
        self.series.retain(|_, history| history.is_retained(now_ms));
        if self.series.keys().map(cost).sum::<usize>() > allowance_bytes {
            self.series.retain(|_, history| history.current_value(now_ms).is_some());
        }
        let mut bytes: usize = self.series.keys().map(cost).sum();
        while bytes > allowance_bytes
            && let Some((series, _)) = self.series.pop_last()
        {
            bytes -= cost(&series);
            self.progress.dropped_at_hub += 1;
        }
        let points_max = POINTS_MAX.min(1 + (allowance_bytes - bytes) / size_of::<Point>() / self.series.len().max(1));
        for SeriesHistory { points, .. } in self.series.values_mut() {
            points.drain(..points.len().saturating_sub(points_max));
            points.shrink_to_fit();
        }
    }

    /// Whether no series is left.
    pub fn is_empty(&self) -> bool {
        self.series.is_empty()
    }

    /// The number of values that the site or the hub has dropped because of a limit. A restart resets the count.
    pub fn dropped_value_count(&self) -> u64 {
        self.progress.dropped_at_site.saturating_add(self.progress.dropped_at_hub)
    }

    /// The last value of each series. Omits stale values, and series that their node no longer has.
    pub fn current(&self, now_ms: UnixMs) -> impl Iterator<Item = (&Series, f64)> {
        self.series.iter().filter_map(move |(series, history)| Some((series, history.current_value(now_ms)?)))
    }

    /// All series with their recent values.
    pub fn view(&self, now_ms: UnixMs) -> RecentValuesView {
        let series = self.series.iter().map(|(series, history)| SeriesView {
            name: series.name().to_owned(),
            labels: series.labels().map(|(label, value)| (label.to_owned(), value.to_owned())).collect(),
            current: history.current_value(now_ms),
            ages_seconds: history.points.iter().map(|(time_ms, _)| now_ms.saturating_sub(*time_ms) / 1000).collect(),
            values: history.points.iter().map(|(_, value)| (!value.is_nan()).then_some(*value)).collect(),
        });
        RecentValuesView { dropped: self.dropped_value_count(), series: series.collect() }
    }
}
