//! Sprig's date and duration functions. All times are in UTC.

use agent_compat::duration::{self, HOUR, MILLISECOND, MINUTE, SECOND};
use agent_compat::go;

use super::super::arguments::wrong_type;
use super::super::{Function, RenderScope, function};
use super::convert::to_integer;
use crate::language::{FunctionError, Value};

/// Go's zero time, the start of the year 1, in milliseconds since 1970.
const GO_ZERO_TIME_MS: i64 = -62_135_596_800_000;

/// The units of `durationRound`. A month has 30 days and a year 365.
const UNITS: &[(i64, &str)] =
    &[(365 * 24 * HOUR, "y"), (30 * 24 * HOUR, "mo"), (24 * HOUR, "d"), (HOUR, "h"), (MINUTE, "m"), (SECOND, "s")];

pub const FUNCTIONS: &[Function] = &[
    function("ago", 1, |scope, given| {
        let elapsed = nanoseconds_since(scope, to_unix_ms(given.value(0))?);
        Ok(Value::from(duration::format(elapsed / SECOND * SECOND)))
    }),
    function("duration", 1, |_, given| {
        let seconds = match given.value(0) {
            Value::Text(text) => go::atoi(&text.chars()).unwrap_or(0),
            other => to_integer(other),
        };
        Ok(Value::from(duration::format(seconds.saturating_mul(SECOND))))
    }),
    function("durationRound", 1, |scope, given| {
        Ok(Value::from(format_rounded_duration(match given.value(0) {
            Value::Text(text) => duration::parse(&text.chars()).unwrap_or(0),
            Value::Time(at) => nanoseconds_since(scope, *at),
            other => to_integer(other),
        })))
    }),
    function("mustDateModify", 2, |_, given| {
        let change = duration::parse(&given.text(0)?).map_err(|error| error.to_string())?;
        Ok(Value::Time(to_unix_ms(given.value(1))?.saturating_add(change / MILLISECOND)))
    }),
    function("mustToDate", 2, |_, given| {
        Ok(Value::Time(go::parse_time_with_layout(&given.text(0)?, &given.text(1)?)?))
    }),
    function("toDate", 2, |_, given| {
        Ok(Value::Time(go::parse_time_with_layout(&given.text(0)?, &given.text(1)?).unwrap_or(GO_ZERO_TIME_MS)))
    }),
    function("unixEpoch", 1, |_, given| Ok(Value::from(to_unix_ms(given.value(0))?.div_euclid(1_000).to_string()))),
];

/// Converts a value to milliseconds since the Unix epoch. A number is interpreted as seconds.
fn to_unix_ms(value: &Value) -> Result<i64, FunctionError> {
    match value {
        Value::Time(at) => Ok(*at),
        Value::Int(_) | Value::Uint(_) => Ok(to_integer(value).saturating_mul(1_000)),
        other => Err(wrong_type("time.Time", other)),
    }
}

/// The nanoseconds elapsed since `at`.
fn nanoseconds_since(scope: &RenderScope<'_>, at: i64) -> i64 {
    scope.host.now_ms().saturating_sub(at).saturating_mul(MILLISECOND)
}

/// Formats the length of a duration in the largest unit that it exceeds, truncating the remainder.
fn format_rounded_duration(nanoseconds: i64) -> String {
    match UNITS.iter().find(|(size, _)| nanoseconds.unsigned_abs() > size.unsigned_abs()) {
        Some((size, unit)) => format!("{}{unit}", (nanoseconds / size).abs()),
        None => "0s".to_owned(),
    }
}
