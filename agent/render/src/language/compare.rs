//! Value comparison for `eq`, `lt` and related functions.

use std::cmp::Ordering;

use super::value::Value;

/// Go's error for values that cannot be compared.
const INCOMPATIBLE_TYPES_ERROR: &str = "incompatible types for comparison";

/// Whether two values are equal.
///
/// # Errors
/// The values have different kinds, or a kind that is not comparable.
pub fn equal(one: &Value, other: &Value) -> Result<bool, String> {
    match (one, other) {
        (Value::Absent | Value::Nil, Value::Absent | Value::Nil) => Ok(true),
        (Value::Absent | Value::Nil, _) | (_, Value::Absent | Value::Nil) => Ok(false),
        (Value::Bool(one), Value::Bool(other)) => Ok(one == other),
        (Value::List(_) | Value::Map(_), _) => Err(format!("non-comparable type {}", one.type_name())),
        (_, Value::List(_) | Value::Map(_)) => Err(format!("non-comparable type {}", other.type_name())),
        (Value::Record(_), Value::Record(_)) => Ok(one == other),
        _ => order(one, other).map(Ordering::is_eq),
    }
}

/// Returns the ordering of two values.
///
/// # Errors
/// The values cannot be compared, as in [`equal`].
pub fn order(one: &Value, other: &Value) -> Result<Ordering, String> {
    let signed = |number: u64| i128::from(number);
    match (one, other) {
        (Value::Int(one), Value::Int(other)) => Ok(one.cmp(other)),
        (Value::Uint(one), Value::Uint(other)) => Ok(one.cmp(other)),
        (Value::Int(one), Value::Uint(other)) => Ok(i128::from(*one).cmp(&signed(*other))),
        (Value::Uint(one), Value::Int(other)) => Ok(signed(*one).cmp(&i128::from(*other))),
        (Value::Float(one), Value::Float(other)) => Ok(one.partial_cmp(other).unwrap_or(Ordering::Less)),
        (Value::Text(one), Value::Text(other)) => Ok(one.cmp(other)),
        (Value::Bool(_) | Value::List(_) | Value::Map(_) | Value::Record(_), _) if same_kind(one, other) => {
            Err("invalid type for comparison".to_owned())
        }
        _ => Err(INCOMPATIBLE_TYPES_ERROR.to_owned()),
    }
}

fn same_kind(one: &Value, other: &Value) -> bool {
    std::mem::discriminant(one) == std::mem::discriminant(other)
}
