//! The recent values of one site, as each hub server keeps them in memory.

use std::collections::BTreeMap;

use agent_compat::sort::CompactSort;
use agent_core::encoding::{self, DecodeError};
use agent_core::state::tables::UnixMs;
use agent_fleet_records::values::SAMPLING_INTERVAL_RANGE_SECONDS;
use serde::{Deserialize, Serialize};

use super::delivery::{Arrival, Delivery, NodeTimes, Position};
use super::{ReceivedBatch, Sampling, Series};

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

/// How much the clocks of hub servers may differ.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// The memory that each site may use while `site_count` sites have values. Equal shares keep one site from displacing
/// the values of another.
pub fn memory_limit_per_site_bytes(site_count: usize) -> usize {
    SITE_MEMORY_BYTES_MAX.min(ALL_SITES_MEMORY_BYTES_MAX / site_count.max(1))
}

/// The age at which a value becomes stale, given its sampling interval `interval_s`.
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

/// The hub's position in a site's stream of values: the time and sequence number of the last values received. Also
/// counts the values that the site has dropped, and those that the hub has dropped.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct ValueStreamProgress {
    position: Position,
    dropped_at_site: u64,
    dropped_at_hub: u64,
}

/// The recent values of one site. Do not add a field, because hub servers of different versions exchange this type.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RecentValues {
    progress: ValueStreamProgress,
    series: BTreeMap<Series, SeriesHistory>,
    /// Follows the other fields in a message.
    #[serde(skip)]
    pub(super) delivery: Delivery,
    /// Follows `delivery` in a message.
    #[serde(skip)]
    pub(super) delivered_nodes: NodeTimes,
    /// How many samplings this server has added behind newer ones.
    #[serde(skip)]
    pub backfills: u64,
    /// Whether this server has forwarded the site's last values.
    #[serde(skip)]
    pub(super) is_forwarded_here: bool,
}

/// A site's values in an API response.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct RecentValuesView {
    /// See [`RecentValues::dropped_value_count`].
    pub dropped: u64,
    /// See [`RecentValues::gap_seconds`].
    pub gap_seconds: u64,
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
    /// The values. `None` marks a time at which the series ended, or the end of a gap.
    pub values: Vec<Option<f64>>,
}

impl RecentValues {
    /// Adds the new values of a batch. The caller must then call [`RecentValues::trim`].
    pub fn add_batch(&mut self, received: &ReceivedBatch, now_ms: UnixMs) {
        self.clear_if_clock_set_back(now_ms);
        let mut position = self.progress.position;
        if position.instance != received.stream.values_instance {
            // Each leader of the site counts from zero.
            self.count_dropped(self.progress.dropped_at_site);
            (position.instance, position.sequence) = (received.stream.values_instance, 0);
        }
        for aged in &received.batch.samplings {
            let node_ms = self.times_of(&aged.sampling).map_or(0, |(_, last_ms)| last_ms);
            let is_known = |time_ms| self.has_sampling_at(&aged.sampling, time_ms);
            if let Arrival::New(time_ms) = position.advance(received, aged, node_ms, is_known) {
                self.backfills += u64::from(time_ms <= self.newest_ms());
                self.add_sampling(&aged.sampling, time_ms);
            }
        }
        (self.progress.position, self.progress.dropped_at_site) = (position, received.batch.dropped);
    }

    fn add_sampling(&mut self, sampling: &Sampling, time_ms: UnixMs) {
        for (series, value) in &sampling.values {
            let history = self.series.entry(series.clone()).or_default();
            if time_ms > history.current_until_ms && history.points.last().is_some_and(|(_, last)| !last.is_nan()) {
                history.points.push((time_ms - 1, f64::NAN));
            }
            history.points.push((time_ms, value.unwrap_or(f64::NAN)));
            history.current_until_ms = time_ms + stale_after_ms(sampling.interval_s);
        }
    }

    pub(super) fn has_sampling_at(&self, sampling: &Sampling, time_ms: UnixMs) -> bool {
        sampling.values.iter().any(|(series, value)| {
            let is_same = |point: &Point| point.0 == time_ms && *value == Some(point.1).filter(|known| !known.is_nan());
            self.series.get(series).is_some_and(|history| history.points.iter().any(is_same))
        })
    }

    /// The times from which, and up to which, the hub has values of the series in `sampling`.
    pub(super) fn times_of(&self, sampling: &Sampling) -> Option<(UnixMs, UnixMs)> {
        let histories = sampling.values.keys().filter_map(|series| self.series.get(series));
        let spans = histories.filter_map(|history| Some((history.points.first()?.0, history.points.last()?.0)));
        spans.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
    }

    pub(super) fn all_series(&self) -> impl Iterator<Item = &Series> {
        self.series.keys()
    }

    pub(super) fn count_dropped(&mut self, count: u64) {
        self.progress.dropped_at_hub = self.progress.dropped_at_hub.saturating_add(count);
    }

    /// Discards all series if the hub's clock has been set back. Otherwise the stored times would make all new values
    /// look outdated.
    fn clear_if_clock_set_back(&mut self, now_ms: UnixMs) {
        if self.progress.position.time_ms > now_ms.saturating_add(CLOCK_SKEW_MS_MAX) {
            (self.progress.position.time_ms, self.series, self.delivered_nodes) = Default::default();
            self.delivery.skip_to(Position { time_ms: 0, ..self.delivery.position });
        }
    }

    /// The time of the newest value.
    pub fn newest_ms(&self) -> UnixMs {
        self.progress.position.time_ms
    }

    /// Encodes the values for another hub server that already has all values up to `known_ms`.
    pub fn encode_newer_than(&self, known_ms: UnixMs) -> Vec<u8> {
        let known_ms = if known_ms > self.progress.position.time_ms { 0 } else { known_ms };
        let series = self.series.iter().filter_map(|(series, history)| {
            let points = history.points[history.points.partition_point(|(time_ms, _)| *time_ms <= known_ms)..].to_vec();
            let current_until_ms = history.current_until_ms;
            (!points.is_empty()).then(|| (series.clone(), SeriesHistory { current_until_ms, points }))
        });
        let update = RecentValues { progress: self.progress, series: series.collect(), ..RecentValues::default() };
        postcard::to_vec(&(update, &self.delivery, &self.delivered_nodes)).expect("plain values can be serialized")
    }

    /// Merges in the values from another hub server, which may be older or newer than the stored values. The caller
    /// must then call [`RecentValues::trim`].
    ///
    /// # Errors
    /// The message is malformed.
    pub fn merge(&mut self, message: &[u8], now_ms: UnixMs) -> Result<(), DecodeError> {
        let (other, delivery, nodes): (RecentValues, Delivery, NodeTimes) = encoding::from_bytes(message)?;
        self.clear_if_clock_set_back(now_ms);
        self.delivered_nodes.merge(&nodes);
        if (delivery.time_ms(), delivery.late) > (self.delivery.time_ms(), self.delivery.late) {
            (self.delivery, self.is_forwarded_here) = (delivery, false);
        }
        let age = |progress: &ValueStreamProgress| (progress.position.time_ms, progress.dropped_at_hub);
        if age(&other.progress) >= age(&self.progress) {
            self.progress = other.progress;
        }
        for (series, added) in other.series {
            let history = self.series.entry(series).or_default();
            history.current_until_ms = history.current_until_ms.max(added.current_until_ms);
            history.points.extend(added.points);
            history.points.compact_sort_by_key(|(time_ms, _)| *time_ms);
            history.points.dedup_by_key(|(time_ms, _)| *time_ms);
        }
        Ok(())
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
            self.count_dropped(1);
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

    /// The number of values that the site, the hub or the receiver has dropped. A restart of the whole hub lowers it.
    pub fn dropped_value_count(&self) -> u64 {
        self.progress.dropped_at_site.saturating_add(self.progress.dropped_at_hub).saturating_add(self.delivery.late)
    }

    /// The total time for which the site's values are missing, because they were lost or never measured.
    pub fn gap_seconds(&self) -> u64 {
        self.delivery.gap_ms / 1000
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
        RecentValuesView {
            dropped: self.dropped_value_count(),
            gap_seconds: self.gap_seconds(),
            series: series.collect(),
        }
    }
}
