//! Sprig's arithmetic on fractions, which is decimal: 0.29 times 100 is 29, and not slightly less.

use bigdecimal::{BigDecimal, RoundingMode, Zero};

use super::super::{ANY_ARGUMENT_COUNT, Function, function, variadic_function};
use super::convert::to_float;
use crate::language::{FunctionError, Value};

/// The decimal places to which Sprig rounds a quotient.
const QUOTIENT_PLACES: i64 = 16;

/// Bounds the work of one call. Any two floats add up to fewer digits.
const DIGITS_MAX: u64 = 1_000;

pub const FUNCTIONS: &[Function] = &[
    function("add1f", 1, |_, given| fold(&Value::Int(1), given.0, |sum, term| Ok(sum + term))),
    variadic_function("addf", 0, ANY_ARGUMENT_COUNT, |_, given| {
        fold(&Value::Int(0), given.0, |sum, term| Ok(sum + term))
    }),
    variadic_function("divf", 1, ANY_ARGUMENT_COUNT, |_, given| fold(given.value(0), &given.0[1..], divide)),
    variadic_function("mulf", 1, ANY_ARGUMENT_COUNT, |_, given| {
        fold(given.value(0), &given.0[1..], |product, factor| Ok(product * factor))
    }),
    variadic_function("subf", 1, ANY_ARGUMENT_COUNT, |_, given| {
        fold(given.value(0), &given.0[1..], |rest, term| Ok(rest - term))
    }),
];

type Operation = fn(BigDecimal, BigDecimal) -> Result<BigDecimal, FunctionError>;

fn fold(first: &Value, others: &[Value], operation: Operation) -> Result<Value, FunctionError> {
    let mut result = to_decimal(first)?;
    for other in others {
        result = operation(result, to_decimal(other)?)?;
        if result.digits() > DIGITS_MAX {
            return Err(format!("the result has more than {DIGITS_MAX} digits, which is the limit").into());
        }
    }
    Ok(Value::Float(result.to_scientific_notation().parse().unwrap_or(f64::NAN)))
}

fn divide(dividend: BigDecimal, divisor: BigDecimal) -> Result<BigDecimal, FunctionError> {
    if divisor.is_zero() {
        return Err("division by zero".into());
    }
    Ok((dividend / divisor).with_scale_round(QUOTIENT_PLACES, RoundingMode::HalfUp))
}

/// Takes the shortest digits that identify the float, which are those that its author wrote.
fn to_decimal(value: &Value) -> Result<BigDecimal, FunctionError> {
    format!("{:e}", to_float(value)).parse().map_err(|_| "an operand is not a finite number".into())
}
