//! Durations in definitions: a string in Go's notation, or a number. The caller validates zero and negative values.

use agent_compat::duration;
use serde_json::{Number, Value};

use super::DecodeError;

/// The duration fields of a check.
pub(super) const CHECK_DURATION_FIELDS: [&str; 4] = ["TTL", "Interval", "Timeout", "DeregisterCriticalServiceAfter"];

/// Converts a JSON value to nanoseconds. Values other than strings and numbers are zero, as in Consul.
pub(super) fn parse_nanoseconds(value: &Value) -> Result<i64, DecodeError> {
    match value {
        Value::String(text) => duration::parse(text).map_err(|error| DecodeError::Shape(error.to_string())),
        Value::Number(number) => {
            let unit = inferred_unit_in_nanoseconds(number);
            let of_fraction = || number.as_f64().map_or(0, |number| (number * unit as f64) as i64);
            Ok(number.as_i64().map_or_else(of_fraction, |whole| whole.saturating_mul(unit)))
        }
        Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => Ok(0),
    }
}

/// Whether `value` is a number whose time unit seems to be missing.
///
/// A duration given as a number is normally in nanoseconds. But an operator who writes `10` does not mean 10 ns. The
/// decoder therefore reads numbers below 1,000 as seconds, and other numbers below 1,000,000 as milliseconds. This
/// function returns true for those numbers, except zero.
pub fn lacks_unit(value: &Value) -> bool {
    value.as_number().is_some_and(|number| inferred_unit_in_nanoseconds(number) != 1 && number.as_f64() != Some(0.0))
}

fn inferred_unit_in_nanoseconds(number: &Number) -> i64 {
    duration::infer_nanoseconds_per_unit(number.as_f64().unwrap_or_default())
}

/// Converts a positive duration to milliseconds, rounding up. Returns zero for other durations.
pub fn milliseconds(nanoseconds: i64) -> u64 {
    u64::try_from(nanoseconds).unwrap_or(0).div_ceil(1_000_000)
}
