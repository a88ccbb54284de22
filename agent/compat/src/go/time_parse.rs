//! Parses times with a layout such as `2006-01-02 15:04:05`, like Go's `time.Parse`.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::quote;
use super::time_layout::{leading_fractional_seconds, leading_layout_element};

const MONTHS: &[&str] = &[
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];

const DAYS: &[&str] = &["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

/// The input that a layout element expects.
#[derive(Clone, Copy)]
pub(super) enum LayoutElement {
    /// A number, with its minimum and maximum digit counts.
    Number(TimeField, usize, usize),
    /// A 2-digit year, which stands for a year from 1969 to 2068.
    ShortYear,
    /// A month name; the short form has 3 letters.
    Month { is_short: bool },
    /// A weekday name, whose value is ignored.
    Weekday { is_short: bool },
    /// `AM` or `PM`, or the same in lower case.
    HalfOfDay { is_upper: bool },
    /// The UTC offset, in the layout's format, or `Z` if the layout allows it.
    Offset,
    /// A time zone abbreviation. The zone's offset is unknown, so the time is treated as UTC, as in Go.
    Zone,
}

#[derive(Clone, Copy)]
pub(super) enum TimeField {
    Year,
    Month,
    Day,
    DayOfYear,
    Hour,
    Minute,
    Second,
}

/// Parses a time with the Go layout `example`, and returns Unix milliseconds.
///
/// # Errors
/// The input does not match the layout, or a field is out of range. Messages match Go's.
pub fn parse_time_with_layout(example: &str, text: &str) -> Result<i64, String> {
    let mismatch = |rest: &str, part: &str| {
        let [text, example, rest, part] = [text, example, rest, part].map(quote);
        format!("parsing time {text} as {example}: cannot parse {rest} as {part}")
    };
    let mut time = ParsedTimeFields::default();
    let mut wanted = example;
    let mut rest = text;
    while !wanted.is_empty() {
        if let Some(written) = leading_fractional_seconds(wanted) {
            rest = time.parse_fraction_by_layout(written, rest).ok_or_else(|| mismatch(rest, written))?;
            wanted = &wanted[written.len()..];
        } else if let Some((written, _, part)) = leading_layout_element(wanted) {
            rest = time.parse_layout_element(*part, written, rest).ok_or_else(|| mismatch(rest, written))?;
            wanted = &wanted[written.len()..];
            // Accept fractional seconds in the input even if the layout has no element for them.
            if matches!(part, LayoutElement::Number(TimeField::Second, ..))
                && leading_fractional_seconds(wanted).is_none()
            {
                rest = time.parse_fraction(rest, None).unwrap_or(rest);
            }
        } else {
            let end = wanted.char_indices().find(|(place, _)| {
                let behind = &wanted[*place..];
                leading_layout_element(behind).is_some() || leading_fractional_seconds(behind).is_some()
            });
            let (literal, behind) = wanted.split_at(end.map_or(wanted.len(), |(place, _)| place));
            rest = strip_literal(literal, rest).map_err(|rest| mismatch(rest, literal))?;
            wanted = behind;
        }
    }
    if !rest.is_empty() {
        return Err(format!("parsing time {}: extra text: {}", quote(text), quote(rest)));
    }
    time.unix_ms().map_err(|field| format!("parsing time {}: {field} out of range", quote(text)))
}

/// Strips a literal part of the layout from the start of `text`. A space matches any number of spaces.
///
/// # Errors
/// If `text` does not match, returns the input that remains at the first mismatch.
fn strip_literal<'t>(literal: &str, mut text: &'t str) -> Result<&'t str, &'t str> {
    let mut wanted = literal;
    while let Some(first) = wanted.chars().next() {
        if first == ' ' {
            if !text.is_empty() && !text.starts_with(' ') {
                return Err(text);
            }
            (wanted, text) = (wanted.trim_start_matches(' '), text.trim_start_matches(' '));
        } else {
            text = text.strip_prefix(first).ok_or(text)?;
            wanted = &wanted[first.len_utf8()..];
        }
    }
    Ok(text)
}

/// The fields parsed so far.
#[derive(Default)]
struct ParsedTimeFields {
    year: i16,
    month: Option<i16>,
    day: Option<i16>,
    day_of_year: Option<i16>,
    hour: i16,
    minute: i16,
    second: i16,
    nanosecond: i32,
    is_afternoon: Option<bool>,
    /// The UTC offset, in seconds.
    offset: i64,
}

impl ParsedTimeFields {
    /// Parses one element from the start of `text`, and returns the remaining input.
    fn parse_layout_element<'t>(&mut self, part: LayoutElement, written: &str, text: &'t str) -> Option<&'t str> {
        match part {
            LayoutElement::Number(field, least, most) => {
                let text = if written.starts_with('_') { text.trim_start_matches(' ') } else { text };
                let (number, rest) = parse_leading_number(text, least, most)?;
                match field {
                    TimeField::Year => self.year = number,
                    TimeField::Month => self.month = Some(number),
                    TimeField::Day => self.day = Some(number),
                    TimeField::DayOfYear => self.day_of_year = Some(number),
                    TimeField::Hour => self.hour = number,
                    TimeField::Minute => self.minute = number,
                    TimeField::Second => self.second = number,
                }
                Some(rest)
            }
            LayoutElement::ShortYear => {
                let (year, rest) = parse_leading_number(text, 2, 2)?;
                self.year = if year >= 69 { 1900 + year } else { 2000 + year };
                Some(rest)
            }
            LayoutElement::Month { is_short } => {
                let (place, rest) = parse_leading_name(text, MONTHS, is_short)?;
                self.month = i16::try_from(place + 1).ok();
                Some(rest)
            }
            LayoutElement::Weekday { is_short } => parse_leading_name(text, DAYS, is_short).map(|(_, rest)| rest),
            LayoutElement::HalfOfDay { is_upper } => {
                let (am, pm) = if is_upper { ("AM", "PM") } else { ("am", "pm") };
                self.is_afternoon = Some(text.starts_with(pm));
                text.strip_prefix(pm).or_else(|| text.strip_prefix(am))
            }
            LayoutElement::Offset => {
                if let Some(rest) = text.strip_prefix('Z').filter(|_| written.starts_with('Z')) {
                    return Some(rest);
                }
                let sign = if text.starts_with('-') { -1 } else { 1 };
                let mut rest = text.strip_prefix(['+', '-'])?;
                // The offset's fields are hours, minutes and seconds, in that order. `unit` converts the next field to
                // seconds.
                let mut unit = 3_600;
                for _ in written[1..].split(':').flat_map(|digits| digits.as_bytes().chunks(2)) {
                    if unit < 3_600 && written.contains(':') {
                        rest = rest.strip_prefix(':')?;
                    }
                    let (number, behind) = parse_leading_number(rest, 2, 2)?;
                    self.offset += sign * unit * i64::from(number);
                    (rest, unit) = (behind, unit / 60);
                }
                Some(rest)
            }
            LayoutElement::Zone => {
                let rest = text.trim_start_matches(|letter: char| letter.is_ascii_uppercase());
                matches!(text.len() - rest.len(), 3..=5).then_some(rest)
            }
        }
    }

    /// Parses fractional seconds. A layout such as `.000` requires one digit per zero, and a layout such as `.999`
    /// accepts any number of digits.
    fn parse_fraction_by_layout<'t>(&mut self, written: &str, text: &'t str) -> Option<&'t str> {
        match written.ends_with('0') {
            true => self.parse_fraction(text, Some(written.len() - 1)),
            false => Some(self.parse_fraction(text, None).unwrap_or(text)),
        }
    }

    /// Parses a decimal point and `count` digits. If `count` is `None`, parses all the digits after the point.
    fn parse_fraction<'t>(&mut self, text: &'t str, count: Option<usize>) -> Option<&'t str> {
        let digits = text.strip_prefix(['.', ','])?;
        let all = digits.bytes().take_while(u8::is_ascii_digit).count();
        let (digits, rest) = digits.split_at_checked(count.unwrap_or(all)).filter(|_| all >= count.unwrap_or(1))?;
        self.nanosecond = format!("{digits:0<9}")[..9].parse().ok()?;
        Some(rest)
    }

    /// Returns Unix milliseconds, or the name of the field that is out of range.
    fn unix_ms(&self) -> Result<i64, &'static str> {
        let hour = match self.is_afternoon {
            Some(true) if self.hour < 12 => self.hour + 12,
            Some(false) if self.hour == 12 => 0,
            _ => self.hour,
        };
        let month = self.month.unwrap_or(1);
        let day = self.day.unwrap_or(1);
        for (field, value, range) in [
            ("month", month, 1..=12),
            ("hour", hour, 0..=23),
            ("minute", self.minute, 0..=59),
            ("second", self.second, 0..=59),
        ] {
            if !range.contains(&value) {
                return Err(field);
            }
        }
        let [month, day, hour, minute, second] =
            [month, day, hour, self.minute, self.second].map(|value| i8::try_from(value).unwrap_or(0));
        let time = DateTime::new(self.year, month, day, hour, minute, second, self.nanosecond).map_err(|_| "day")?;
        let time = match self.day_of_year {
            Some(day) => time.with().day_of_year(day).build().map_err(|_| "day-of-year")?,
            None => time,
        };
        let at = TimeZone::UTC.to_timestamp(time).map_err(|_| "year")?;
        Ok(at.as_millisecond() - self.offset * 1_000)
    }
}

/// Parses a number of `least` to `most` digits. Returns the number and the remaining input.
fn parse_leading_number(text: &str, least: usize, most: usize) -> Option<(i16, &str)> {
    let count = text.bytes().take(most).take_while(u8::is_ascii_digit).count();
    let (digits, rest) = text.split_at(count);
    Some((digits.parse().ok().filter(|_| count >= least)?, rest))
}

/// Finds the name that `text` starts with, ignoring case. Returns its index and the remaining input.
fn parse_leading_name<'t>(text: &'t str, names: &[&str], is_short: bool) -> Option<(usize, &'t str)> {
    names.iter().enumerate().find_map(|(place, name)| {
        let (start, rest) = text.split_at_checked(if is_short { 3 } else { name.len() })?;
        start.eq_ignore_ascii_case(&name[..start.len()]).then_some((place, rest))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::format_time;
    use super::*;

    #[test]
    fn times_are_parsed_with_go_layouts() {
        for (example, text, expected) in [
            ("2006-01-02T15:04:05Z07:00", "2024-02-29T13:04:05Z", "2024-02-29 13:04:05"),
            ("2006-01-02T15:04:05Z07:00", "2024-02-29T13:04:05.12+01:30", "2024-02-29 11:34:05.12"),
            ("Mon Jan _2 15:04:05 MST 2006", "Thu Feb  9 13:04:05 UTC 2024", "2024-02-09 13:04:05"),
            ("Monday, 2 January 06 3:04PM -0700", "Thursday, 29 february 24 1:04PM -0130", "2024-02-29 14:34:00"),
            ("2006 002 15:04:05.000", "2024 060 00:00:00.120", "2024-02-29 00:00:00.12"),
            ("3:04pm", "12:10am", "0000-01-01 00:10:00"),
        ] {
            let at = parse_time_with_layout(example, text).map(|at| format_time(at, "2006-01-02 15:04:05.999"));
            assert_eq!(at.as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn error_messages_are_the_same_as_in_go() {
        for (text, expected) in [
            ("2017/12/31", r#" as "2006-01-02": cannot parse "/12/31" as "-""#),
            ("2017-12-3", r#" as "2006-01-02": cannot parse "3" as "02""#),
            ("2017-12-31 ", r#": extra text: " ""#),
            ("2017-13-31", ": month out of range"),
            ("2017-02-29", ": day out of range"),
        ] {
            assert_eq!(parse_time_with_layout("2006-01-02", text), Err(format!("parsing time \"{text}\"{expected}")));
        }
    }

    proptest! {
        #[test]
        fn a_formatted_time_is_parsed_back_to_the_same_value(at in -62_135_596_800_000i64..253_402_300_800_000) {
            for example in ["2006-01-02T15:04:05.999Z07:00", "Monday, _2 Jan 2006 03:04:05.000 PM", "2006 __2 15 4 5.000"] {
                prop_assert_eq!(parse_time_with_layout(example, &format_time(at, example)), Ok(at), "{}", example);
            }
        }

        #[test]
        fn parse_never_panics(example in "[-Z0-9JanMonPM_ .,:é]{0,12}", text in "[-+0-9JanMonPMZ .,:é]{0,12}") {
            let _ = parse_time_with_layout(&example, &text);
        }
    }
}
