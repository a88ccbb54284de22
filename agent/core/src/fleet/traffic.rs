//! Counts the traffic of a site in each calendar month.
//!
//! The hub does the counting, so the site needs no extra traffic or disk writes, and the count does not depend on the
//! site's clock. The count is shared between the hub's servers and saved together with the site's report.

use jiff::Timestamp;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

use crate::state::tables::UnixMs;

/// The minimum growth of a traffic count that triggers a write to Raft. The count must also have grown by at least
/// `1 / UNSAVED_FRACTION_DIVISOR` of the saved count.
const UNSAVED_BYTES_MIN: u64 = 1_000_000;
const UNSAVED_FRACTION_DIVISOR: u64 = 20;

/// January 2020. An earlier date shows that the clock has not been set yet.
const PLAUSIBLE_MONTH_MIN: u32 = 2020 * 12;

/// The bytes that a site has exchanged with its hub in one month. A later count compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MonthlyTraffic {
    /// The month in UTC, as the number of months since the year 0.
    month: u32,
    bytes: u64,
}

fn month_at(unix_ms: UnixMs) -> u32 {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let date = Offset::UTC.to_datetime(time.unwrap_or(Timestamp::MAX));
    u32::from(date.year().unsigned_abs()) * 12 + u32::from(date.month().unsigned_abs()) - 1
}

impl MonthlyTraffic {
    /// Returns the count for the month of `now_ms`. The count is not reset if the clock is unset, or if the clock lags
    /// behind another server's clock at the turn of the month.
    fn rolled_over_if_new_month(self, now_ms: UnixMs) -> MonthlyTraffic {
        let month = month_at(now_ms);
        let is_current = month < PLAUSIBLE_MONTH_MIN || (month..=month + 1).contains(&self.month);
        if is_current { self } else { MonthlyTraffic { month, bytes: 0 } }
    }

    /// The bytes in the month of `now_ms`.
    pub fn bytes_this_month(self, now_ms: UnixMs) -> u64 {
        self.rolled_over_if_new_month(now_ms).bytes
    }

    /// Adds bytes to the month of `now_ms`.
    pub fn count(&mut self, bytes: u64, now_ms: UnixMs) {
        *self = self.rolled_over_if_new_month(now_ms);
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Whether this count has grown enough to be written in place of `saved`. An idle site causes about 13 writes per
    /// month. A site that transfers a gigabyte per month causes about 100 writes.
    pub fn is_worth_saving(self, saved: MonthlyTraffic) -> bool {
        let saved_bytes = if saved.month == self.month { saved.bytes } else { 0 };
        self.bytes.saturating_sub(saved_bytes) >= UNSAVED_BYTES_MIN.max(saved_bytes / UNSAVED_FRACTION_DIVISOR)
    }
}

/// Formats bytes as decimal megabytes, the unit of data plans.
pub fn format_megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2027-01-01T00:00:00Z.
    const NEW_YEAR_MS: UnixMs = 1_798_761_600_000;

    #[test]
    fn the_traffic_counter_is_reset_each_month() {
        let mut traffic = MonthlyTraffic::default();
        traffic.count(5, NEW_YEAR_MS - 2);
        traffic.count(6, NEW_YEAR_MS - 1);
        assert_eq!([NEW_YEAR_MS - 1, NEW_YEAR_MS].map(|now_ms| traffic.bytes_this_month(now_ms)), [11, 0]);
        traffic.count(7, NEW_YEAR_MS);
        assert_eq!(traffic.bytes_this_month(NEW_YEAR_MS), 7);
    }

    #[test]
    fn an_unset_or_lagging_clock_does_not_reset_the_count() {
        let mut traffic = MonthlyTraffic::default();
        [NEW_YEAR_MS, 0, NEW_YEAR_MS - 1].into_iter().for_each(|now_ms| traffic.count(1, now_ms));
        assert_eq!(traffic.bytes_this_month(NEW_YEAR_MS), 3);
    }

    #[test]
    fn the_number_of_writes_grows_much_more_slowly_than_the_traffic() {
        let writes = [13, 1000].map(|megabytes| {
            let (mut traffic, mut saved, mut writes) = (MonthlyTraffic::default(), MonthlyTraffic::default(), 0);
            for _ in 0..megabytes * 10 {
                traffic.count(100_000, NEW_YEAR_MS);
                if traffic.is_worth_saving(saved) {
                    (saved, writes) = (traffic, writes + 1);
                }
            }
            writes
        });
        assert!(writes[0] == 13 && (90..=101).contains(&writes[1]), "{writes:?}");
    }
}
