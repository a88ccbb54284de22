//! The weekly opening hours of a maintenance window.
//!
//! A window is open whenever the local clock shows a time within its hours. A change to or from daylight saving time
//! can therefore shorten, skip or repeat a window, but never moves it into business hours.

use agent_core::state::tables::UnixMs;
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

use super::record::{Window, WindowError};

const DAY_NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const MINUTES_PER_DAY: i16 = 24 * 60;

/// The number of days that are searched for the next opening. The search covers more than two weeks, because a daylight
/// saving time change can skip one occurrence of a weekly window.
const LOOKAHEAD_DAYS_MAX: usize = 16;

/// The days and times of a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    /// Whether the window opens on each day of the week, starting with Monday.
    days: [bool; 7],
    /// The minute of the day at which the window opens.
    start: i16,
    /// The minute of the day at which the window closes.
    end: i16,
}

fn parse_minute_of_day(text: &str) -> Option<i16> {
    let (hour, minute) = text.split_once(':').filter(|(hour, minute)| hour.len() <= 2 && minute.len() == 2)?;
    let number = |digits: &str| digits.parse::<i16>().ok().filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let hour = number(hour)?;
    let minute = number(minute).filter(|minute| *minute < 60)?;
    Some(hour * 60 + minute).filter(|total| *total <= MINUTES_PER_DAY)
}

fn parse_days(entries: &[String]) -> Option<[bool; 7]> {
    let position = |name: &str| DAY_NAMES.iter().position(|day| day.eq_ignore_ascii_case(name));
    let mut days = [entries.is_empty(); 7];
    for entry in entries {
        let (first, last) = entry.split_once('-').unwrap_or((entry, entry));
        let first = position(first)?;
        let last = position(last)?;
        (0..=(last + 7 - first) % 7).for_each(|offset| days[(first + offset) % 7] = true);
    }
    (entries.len() <= DAY_NAMES.len()).then_some(days)
}

fn day_of_week(date: Date) -> usize {
    usize::from(date.weekday().to_monday_zero_offset().unsigned_abs())
}

fn timestamp(unix_ms: UnixMs) -> Timestamp {
    i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or(Timestamp::MAX)
}

impl Schedule {
    pub(super) fn parse(window: &Window) -> Result<Schedule, WindowError> {
        let days = parse_days(&window.days).ok_or(WindowError::InvalidDays)?;
        let start = parse_minute_of_day(&window.start).filter(|start| *start < MINUTES_PER_DAY);
        let start = start.ok_or(WindowError::InvalidTime { field: "Start" })?;
        let end = parse_minute_of_day(&window.end).ok_or(WindowError::InvalidTime { field: "End" })?;
        if start == end { Err(WindowError::Empty) } else { Ok(Schedule { days, start, end }) }
    }

    pub(super) fn is_open(&self, zone: &TimeZone, at_ms: UnixMs) -> bool {
        let local = zone.to_datetime(timestamp(at_ms));
        let today = day_of_week(local.date());
        let minute = i16::from(local.hour()) * 60 + i16::from(local.minute());
        let has_opened_today = self.days[today] && minute >= self.start;
        if self.start < self.end {
            return has_opened_today && minute < self.end;
        }
        let yesterday = (today + 6) % 7;
        has_opened_today || self.days[yesterday] && minute < self.end
    }

    /// Returns when the window next opens, given that it is closed at `now_ms`. The window opens when the local clock
    /// reaches the start time. It also opens when a daylight saving time change moves the clock into the window's
    /// hours.
    pub(super) fn next_opening(&self, zone: &TimeZone, now_ms: UnixMs) -> Option<UnixMs> {
        let now = timestamp(now_ms);
        let dates = std::iter::successors(Some(zone.to_datetime(now).date()), |date| date.tomorrow().ok());
        let starts = dates.take(LOOKAHEAD_DAYS_MAX).filter(|date| self.days[day_of_week(*date)]).flat_map(|date| {
            let start = zone.to_ambiguous_timestamp(date.at((self.start / 60) as i8, (self.start % 60) as i8, 0, 0));
            [start.earlier().ok(), start.later().ok()]
        });
        let clock_change = zone.following(now).next().map(|transition| transition.timestamp());
        let candidates = starts.flatten().chain(clock_change).filter_map(|at| u64::try_from(at.as_millisecond()).ok());
        candidates.filter(|at_ms| *at_ms > now_ms && self.is_open(zone, *at_ms)).min()
    }
}
