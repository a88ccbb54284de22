//! Counts the traffic of a site in each calendar month.
//!
//! The hub does the counting, so the site needs no extra traffic or disk writes, and the count does not depend on the
//! site's clock. The count is shared between the hub's servers and saved together with the site's report.

use agent_core::state::tables::UnixMs;
use jiff::Timestamp;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

/// A site's byte count is saved to Raft again once it has grown by this much. For a large count, the threshold is
/// higher: the saved value divided by `RELATIVE_SAVE_THRESHOLD_DIVISOR`, which is 5% of it.
const SAVE_THRESHOLD_BYTES: u64 = 1_000_000;
const RELATIVE_SAVE_THRESHOLD_DIVISOR: u64 = 20;

/// January 2020, in months since the year 0. An earlier date shows that the clock has not been set yet.
const EARLIEST_PLAUSIBLE_MONTH: u32 = 2020 * 12;

/// The bytes that a site has exchanged with its hub in one month.
///
/// Values are ordered by month and then by bytes, so the greater of two values is the more recent one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MonthlyTraffic {
    /// The month in UTC, as the number of months since the year 0.
    month: u32,
    bytes: u64,
}

fn months_since_year_zero(unix_ms: UnixMs) -> u32 {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let date = Offset::UTC.to_datetime(time.unwrap_or(Timestamp::MAX));
    u32::from(date.year().unsigned_abs()) * 12 + u32::from(date.month().unsigned_abs()) - 1
}

impl MonthlyTraffic {
    /// Returns the count for the month of `now_ms`. If `self` is the count of a different month, the result starts at
    /// zero.
    ///
    /// There are two exceptions, in which `self` is returned unchanged:
    ///
    /// - This server's clock is not set, so `now_ms` is meaningless.
    /// - `self` is for the month after `now_ms`. The clock of another hub server has reached that month first.
    fn for_current_month(self, now_ms: UnixMs) -> MonthlyTraffic {
        let month = months_since_year_zero(now_ms);
        let is_current = month < EARLIEST_PLAUSIBLE_MONTH || (month..=month + 1).contains(&self.month);
        if is_current { self } else { MonthlyTraffic { month, bytes: 0 } }
    }

    /// The bytes that the site has exchanged with its hub in the month of `now_ms`.
    pub fn bytes_this_month(self, now_ms: UnixMs) -> u64 {
        self.for_current_month(now_ms).bytes
    }

    /// Adds bytes to the month of `now_ms`.
    pub fn add_bytes(&mut self, bytes: u64, now_ms: UnixMs) {
        *self = self.for_current_month(now_ms);
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Whether this count has grown enough to be written in place of `saved`. An idle site causes about 13 writes per
    /// month. A site that transfers a gigabyte per month causes about 100 writes.
    pub fn is_worth_saving(self, saved: MonthlyTraffic) -> bool {
        let saved_bytes = if saved.month == self.month { saved.bytes } else { 0 };
        self.bytes.saturating_sub(saved_bytes)
            >= SAVE_THRESHOLD_BYTES.max(saved_bytes / RELATIVE_SAVE_THRESHOLD_DIVISOR)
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
        traffic.add_bytes(5, NEW_YEAR_MS - 2);
        traffic.add_bytes(6, NEW_YEAR_MS - 1);
        assert_eq!([NEW_YEAR_MS - 1, NEW_YEAR_MS].map(|now_ms| traffic.bytes_this_month(now_ms)), [11, 0]);
        traffic.add_bytes(7, NEW_YEAR_MS);
        assert_eq!(traffic.bytes_this_month(NEW_YEAR_MS), 7);
    }

    #[test]
    fn an_unset_or_lagging_clock_does_not_reset_the_monthly_traffic() {
        let mut traffic = MonthlyTraffic::default();
        [NEW_YEAR_MS, 0, NEW_YEAR_MS - 1].into_iter().for_each(|now_ms| traffic.add_bytes(1, now_ms));
        assert_eq!(traffic.bytes_this_month(NEW_YEAR_MS), 3);
    }

    #[test]
    fn the_number_of_raft_writes_grows_much_more_slowly_than_the_counted_traffic() {
        let writes = [13, 1000].map(|megabytes| {
            let mut traffic = MonthlyTraffic::default();
            let mut saved = MonthlyTraffic::default();
            let mut writes = 0;
            for _ in 0..megabytes * 10 {
                traffic.add_bytes(100_000, NEW_YEAR_MS);
                if traffic.is_worth_saving(saved) {
                    (saved, writes) = (traffic, writes + 1);
                }
            }
            writes
        });
        assert!(writes[0] == 13 && (90..=101).contains(&writes[1]), "{writes:?}");
    }
}
