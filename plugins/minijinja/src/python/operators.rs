//! The operators that [`crate::program`] redirects. They are filters with names that a template cannot spell.

use std::cmp::Ordering;
use std::slice;

use minijinja::formatting::{self, FormatStyle};
use minijinja::value::ValueKind;
use minijinja::{AutoEscape, Environment, State, Value};

use super::{as_float, containers, is_list, items, print, require_defined};
use crate::config::Dialect;
use crate::error::{Result, invalid};

type Operator = fn(&State, &Value, &Value) -> Result;

const OPERATORS: [(&str, Operator); 6] = [
    ("%", |state, left, right| left.as_str().map_or_else(|| modulo(left, right), |text| format(state, text, right))),
    ("~", concatenate),
    ("<", |_, left, right| Ok(compare(left, right)?.is_lt().into())),
    ("<=", |_, left, right| Ok(compare(left, right)?.is_le().into())),
    (">", |_, left, right| Ok(compare(left, right)?.is_gt().into())),
    (">=", |_, left, right| Ok(compare(left, right)?.is_ge().into())),
];

pub fn register(environment: &mut Environment, dialect: Dialect) {
    for (name, operator) in OPERATORS {
        environment.add_filter(name, move |state: &State, left: &Value, right: &Value| {
            require_defined(state, left)?;
            require_defined(state, right)?;
            // In minijinja, `none` is less than any other value.
            if dialect == Dialect::Lictor && name.starts_with(['<', '>']) && left.is_none() != right.is_none() {
                return operator(state, &right.is_none().into(), &left.is_none().into());
            }
            operator(state, left, right)
        });
    }
    environment.add_filter("=", containers::to_mutable);
    environment.add_filter(
        "[]",
        |parent: &Value, key: &Value| {
            if parent.is_undefined() { Ok(parent.clone()) } else { parent.get_item(key) }
        },
    );
}

fn format(state: &State, text: &str, operand: &Value) -> Result {
    let values = if operand.is_tuple() { &items(operand)? } else { slice::from_ref(operand) };
    values.iter().try_for_each(|value| require_defined(state, value))?;
    if operand.kind() != ValueKind::Map && text.replace("%%", "").matches('%').count() != values.len() {
        return Err(invalid("the string before % needs one placeholder per value; for a remainder, apply | int first"));
    }
    formatting::format(FormatStyle::Printf, text, values).map(Value::from)
}

/// The result has the sign of the divisor.
fn modulo(left: &Value, right: &Value) -> Result {
    let by_zero = || invalid("division by zero");
    if as_float(left).or(as_float(right)).is_none() {
        let left = i128::try_from(left.clone())?;
        let right = i128::try_from(right.clone())?;
        let rest = left.checked_rem_euclid(right).ok_or_else(by_zero)?;
        return Ok(Value::from(if rest != 0 && right < 0 { rest + right } else { rest }));
    }
    let left = f64::try_from(left.clone())?;
    let right = f64::try_from(right.clone())?;
    let rest = (right != 0.0).then_some(left % right).ok_or_else(by_zero)?;
    Ok(Value::from(if rest != 0.0 && (rest < 0.0) != (right < 0.0) { rest + right } else { rest.copysign(right) }))
}

fn concatenate(state: &State, left: &Value, right: &Value) -> Result {
    if matches!(state.auto_escape(), AutoEscape::Html) && (left.is_safe() || right.is_safe()) {
        let escape = |value: &Value| if value.is_safe() { Ok(value.to_string()) } else { print::html(value) };
        return Ok(Value::from_safe_string(escape(left)? + &escape(right)?));
    }
    Ok([print::text(left)?, print::text(right)?].concat().into())
}

/// minijinja orders different types by type, so that `"1" > 5` would be true.
fn compare(left: &Value, right: &Value) -> Result<Ordering> {
    let normalize = |value: &Value| match value.kind() {
        ValueKind::Bool => Ok(Value::from(u8::from(value.is_true()))),
        _ if is_list(value) => items(value).map(Value::from),
        _ => Ok(value.clone()),
    };
    let left = normalize(left)?;
    let right = normalize(right)?;
    if left.kind() != right.kind() {
        return Err(invalid(format!("cannot compare {} with {}: convert one, as in | int", left.kind(), right.kind())));
    }
    Ok(left.cmp(&right))
}
