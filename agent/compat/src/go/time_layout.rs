//! Formats times with a Go layout such as `2006-01-02 15:04:05`.
//!
//! Times are always in UTC. `jiff` provides the calendar.

use std::fmt::Write;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::time_parse::{LayoutElement, TimeField};

/// The layout elements, each with its `strftime` format and its parser. If one element is a prefix of another, the
/// longer element comes first.
const LAYOUT_ELEMENTS: &[(&str, &str, LayoutElement)] = &[
    ("January", "%B", LayoutElement::Month { is_short: false }),
    ("Jan", "%b", LayoutElement::Month { is_short: true }),
    ("Monday", "%A", LayoutElement::Weekday { is_short: false }),
    ("Mon", "%a", LayoutElement::Weekday { is_short: true }),
    ("MST", "UTC", LayoutElement::Zone),
    ("2006", "%Y", LayoutElement::Number(TimeField::Year, 4, 4)),
    ("__2", "%_j", LayoutElement::Number(TimeField::DayOfYear, 1, 3)),
    ("_2", "%e", LayoutElement::Number(TimeField::Day, 1, 2)),
    ("002", "%j", LayoutElement::Number(TimeField::DayOfYear, 3, 3)),
    ("01", "%m", LayoutElement::Number(TimeField::Month, 2, 2)),
    ("02", "%d", LayoutElement::Number(TimeField::Day, 2, 2)),
    ("03", "%I", LayoutElement::Number(TimeField::Hour, 2, 2)),
    ("04", "%M", LayoutElement::Number(TimeField::Minute, 2, 2)),
    ("05", "%S", LayoutElement::Number(TimeField::Second, 2, 2)),
    ("06", "%y", LayoutElement::ShortYear),
    ("15", "%H", LayoutElement::Number(TimeField::Hour, 1, 2)),
    ("PM", "%p", LayoutElement::HalfOfDay { is_upper: true }),
    ("pm", "%P", LayoutElement::HalfOfDay { is_upper: false }),
    ("-07:00:00", "+00:00:00", LayoutElement::Offset),
    ("-07:00", "+00:00", LayoutElement::Offset),
    ("-070000", "+000000", LayoutElement::Offset),
    ("-0700", "+0000", LayoutElement::Offset),
    ("-07", "+00", LayoutElement::Offset),
    ("Z07:00:00", "Z", LayoutElement::Offset),
    ("Z07:00", "Z", LayoutElement::Offset),
    ("Z070000", "Z", LayoutElement::Offset),
    ("Z0700", "Z", LayoutElement::Offset),
    ("Z07", "Z", LayoutElement::Offset),
    ("1", "%-m", LayoutElement::Number(TimeField::Month, 1, 2)),
    ("2", "%-d", LayoutElement::Number(TimeField::Day, 1, 2)),
    ("3", "%-I", LayoutElement::Number(TimeField::Hour, 1, 2)),
    ("4", "%-M", LayoutElement::Number(TimeField::Minute, 1, 2)),
    ("5", "%-S", LayoutElement::Number(TimeField::Second, 1, 2)),
];

/// Returns the element, such as `2006` or `Jan`, at the start of the Go time layout `example`. Does not recognize
/// fractional seconds.
pub(super) fn leading_layout_element(example: &str) -> Option<&'static (&'static str, &'static str, LayoutElement)> {
    let first = example.as_bytes().first();
    LAYOUT_ELEMENTS.iter().filter(|(part, ..)| part.as_bytes().first() == first).find(|(part, ..)| {
        // "Jan" within a longer word, such as "Janet", is not a month.
        example.strip_prefix(part).is_some_and(|behind| {
            !matches!(*part, "Jan" | "Mon") || !behind.starts_with(|letter: char| letter.is_ascii_lowercase())
        })
    })
}

/// Returns the fractional seconds element at the start of a layout: `.000` for 3 digits, or `.999` to omit trailing
/// zeros.
pub(super) fn leading_fractional_seconds(example: &str) -> Option<&str> {
    let digits = example.strip_prefix(['.', ','])?;
    let digit = digits.chars().next().filter(|digit| matches!(digit, '0' | '9'))?;
    let behind = digits.trim_start_matches(digit);
    let is_whole = !behind.starts_with(|letter: char| letter.is_ascii_digit());
    is_whole.then(|| &example[..example.len() - behind.len()])
}

/// Parses an RFC 3339 time to Unix milliseconds. Returns 0 if the text is invalid.
#[must_use]
pub fn parse_time(text: &str) -> i64 {
    try_parse_time(text).unwrap_or(0)
}

/// Parses an RFC 3339 time to Unix milliseconds. Returns `None` if the text is invalid.
#[must_use]
pub fn try_parse_time(text: &str) -> Option<i64> {
    text.parse().ok().map(Timestamp::as_millisecond)
}

/// Formats a Unix time in milliseconds. `example` is a Go time layout, such as `2006-01-02`.
#[must_use]
pub fn format_time(unix_ms: i64, example: &str) -> String {
    let at = TimeZone::UTC.to_datetime(Timestamp::from_millisecond(unix_ms).unwrap_or(Timestamp::UNIX_EPOCH));
    let mut out = String::new();
    let mut rest = example;
    while let Some(first) = rest.chars().next() {
        if let Some(written) = leading_fractional_seconds(rest) {
            out.push_str(&format_fraction(written, at));
            rest = &rest[written.len()..];
            continue;
        }
        match leading_layout_element(rest) {
            Some((part, name, _)) => {
                // Writing to a string cannot fail.
                let _ = write!(out, "{}", at.strftime(name));
                rest = &rest[part.len()..];
            }
            None => {
                out.push(first);
                rest = &rest[first.len_utf8()..];
            }
        }
    }
    out
}

/// Formats the fractional seconds of `at`. `written` is a layout element from [`leading_fractional_seconds`], such as
/// `.000`.
fn format_fraction(written: &str, at: DateTime) -> String {
    let digits: String = format!("{:03}000000", at.millisecond()).chars().take(written.len() - 1).collect();
    let digits = if written.ends_with('9') { digits.trim_end_matches('0') } else { &digits };
    if digits.is_empty() { String::new() } else { format!("{}{digits}", &written[..1]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are the output of Go 1.19.
    #[test]
    fn times_are_formatted_with_go_layouts() {
        let ms = 1_709_211_845_120;
        for (example, expected) in [
            ("2006-01-02T15:04:05Z07:00", "2024-02-29T13:04:05Z"),
            ("Mon Jan _2 15:04:05 MST 2006", "Thu Feb 29 13:04:05 UTC 2024"),
            ("Monday, 2 January 06 3:04PM -0700", "Thursday, 29 February 24 1:04PM +0000"),
            ("002 __2 05.000 05.999 4 5 1", "060  60 05.120 05.12 4 5 2"),
            ("Janet 20060102", "Janet 20240229"),
            ("2006 года 100%", "2024 года 200%"),
        ] {
            assert_eq!(format_time(ms, example), expected, "{example}");
        }
        assert_eq!(format_time(-1, "2006-01-02 15:04:05.000 002"), "1969-12-31 23:59:59.999 365");
        assert_eq!(format_time(1_735_603_200_000, "2006-01-02 002"), "2024-12-31 366");
    }
}
