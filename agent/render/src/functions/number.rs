//! Arithmetic functions.

use std::cmp::Ordering;

use agent_compat::go;

use super::{Function, function, variadic_function};
use crate::language::{FunctionError, Value, format_value};

/// The arithmetic functions. They take their operands in reverse order, because a pipeline passes its value last:
/// `5 | subtract 2` is 3.
pub const FUNCTIONS: &[Function] = &[
    function("add", 2, |_, given| calculate("add", given.value(1), given.value(0))),
    function("divide", 2, |_, given| calculate("divide", given.value(1), given.value(0))),
    variadic_function("loop", 1, 2, |_, given| match given.count() {
        1 => Ok(Value::Numbers(0, loop_bound(given.value(0))?)),
        _ => Ok(Value::Numbers(loop_bound(given.value(0))?, loop_bound(given.value(1))?)),
    }),
    function("maximum", 2, |_, given| min_or_max("maximum", given.value(1), given.value(0))),
    function("minimum", 2, |_, given| min_or_max("minimum", given.value(1), given.value(0))),
    function("modulo", 2, |_, given| calculate("modulo", given.value(1), given.value(0))),
    function("multiply", 2, |_, given| calculate("multiply", given.value(1), given.value(0))),
    function("subtract", 2, |_, given| calculate("subtract", given.value(1), given.value(0))),
];

fn loop_bound(value: &Value) -> Result<i64, FunctionError> {
    match value {
        Value::Int(number) => Ok(*number),
        Value::Uint(number) => Ok(i64::try_from(*number).unwrap_or(i64::MAX)),
        Value::Text(text) if text.bytes().is_empty() => Ok(0),
        Value::Text(text) => go::atoi(&text.chars())
            .map_err(|reason| format!("parseInt: {}", reason.replacen("Atoi", "ParseInt", 1)).into()),
        other => Err(format!("loop: bad argument type: {}", other.type_name()).into()),
    }
}

fn as_float(value: &Value) -> Option<f64> {
    match value {
        Value::Int(number) => Some(*number as f64),
        Value::Uint(number) => Some(*number as f64),
        Value::Float(number) => Some(*number),
        _ => None,
    }
}

fn unknown_type_error(name: &str, value: &Value) -> FunctionError {
    format!("{name}: unknown type for {} ({})", go::quote(&format_value(value)), value.type_name()).into()
}

/// Applies the arithmetic operation `name`. Integer operands give an integer result, which wraps on overflow as in Go.
fn calculate(name: &str, one: &Value, other: &Value) -> Result<Value, FunctionError> {
    let (Some(one_float), Some(other_float)) = (as_float(one), as_float(other)) else {
        return Err(unknown_type_error(name, if as_float(one).is_none() { one } else { other }));
    };
    if matches!(one, Value::Float(_)) || matches!(other, Value::Float(_)) {
        return Ok(Value::Float(match name {
            "add" => one_float + other_float,
            "subtract" => one_float - other_float,
            "multiply" => one_float * other_float,
            "divide" => one_float / other_float,
            _ => return Err(unknown_type_error(name, if matches!(one, Value::Float(_)) { one } else { other })),
        }));
    }
    let whole = |value: &Value| match value {
        Value::Uint(number) => *number as i64,
        Value::Int(number) => *number,
        _ => 0,
    };
    let first = whole(one);
    let second = whole(other);
    if second == 0 && matches!(name, "divide" | "modulo") {
        return Err("runtime error: integer divide by zero".into());
    }
    let result = match name {
        "add" => first.wrapping_add(second),
        "subtract" => first.wrapping_sub(second),
        "multiply" => first.wrapping_mul(second),
        "divide" => first.wrapping_div(second),
        _ => first.wrapping_rem(second),
    };
    let are_unsigned = matches!((one, other), (Value::Uint(_), Value::Uint(_)));
    Ok(if are_unsigned { Value::Uint(result as u64) } else { Value::Int(result) })
}

fn min_or_max(name: &str, one: &Value, other: &Value) -> Result<Value, FunctionError> {
    let (Some(first), Some(second)) = (as_float(one), as_float(other)) else {
        return Err(unknown_type_error(name, if as_float(one).is_none() { one } else { other }));
    };
    let order = match (one, other) {
        (Value::Int(first), Value::Int(second)) => first.partial_cmp(second),
        _ => first.partial_cmp(&second),
    };
    let is_first = order == Some(if name == "minimum" { Ordering::Less } else { Ordering::Greater });
    Ok(if is_first { one.clone() } else { other.clone() })
}
