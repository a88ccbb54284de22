//! Tests, as in `release is version("2.0", ">=")`.

use minijinja::{State, Value};

use crate::arguments::{Arguments, Function};
use crate::error::Result;
use crate::python::{is_list, is_map, items, print};

pub const TESTS: &[Function] = &[
    ("sequence", &[], is_collection),
    ("iterable", &[], is_collection),
    ("lower", &[], |state, call| Value::from(call.text()?).call_method(state, "islower", &[])),
    ("upper", &[], |state, call| Value::from(call.text()?).call_method(state, "isupper", &[])),
    ("truthy", &[], |_, call| Ok(call.input.is_true().into())),
    ("falsy", &[], |_, call| Ok((!call.input.is_true()).into())),
    ("any", &[], |_, call| Ok(call.items()?.iter().any(Value::is_true).into())),
    ("all", &[], |_, call| Ok(call.items()?.iter().all(Value::is_true).into())),
    ("subset", &["other"], |_, call| is_subset(call.input, call.required("other")?)),
    ("superset", &["other"], |_, call| is_subset(call.required("other")?, call.input)),
    ("contains", &["value"], |state, call| {
        Ok(state.perform_test("in", &[call.required("value")?.clone(), call.input.clone()])?.into())
    }),
    ("version", &["version", "operator"], version),
    ("version_compare", &["version", "operator"], version),
];

fn is_collection(_: &mut State, call: &Arguments) -> Result {
    Ok((is_list(call.input) || is_map(call.input) || call.input.as_str().is_some()).into())
}

fn is_subset(part: &Value, whole: &Value) -> Result {
    let whole = items(whole)?;
    Ok(items(part)?.iter().all(|item| whole.contains(item)).into())
}

fn version(_: &mut State, call: &Arguments) -> Result {
    let left = version_parts(&call.text()?);
    let right = version_parts(&print::text(call.required("version")?)?);
    let difference = left.iter().zip(&right).find(|(left, right)| left != right);
    if left.is_empty() || right.is_empty() || difference.is_some_and(|(left, right)| left.kind() != right.kind()) {
        return Err(call.error("a version is empty, or has letters where the other has a number"));
    }
    let order = left.cmp(&right);
    Ok(Value::from(match call.string_or("operator", "eq")? {
        "==" | "=" | "eq" => order.is_eq(),
        "!=" | "<>" | "ne" => order.is_ne(),
        "<" | "lt" => order.is_lt(),
        "<=" | "le" => order.is_le(),
        ">" | "gt" => order.is_gt(),
        ">=" | "ge" => order.is_ge(),
        _ => return Err(call.error("operator must be ==, !=, <, <=, > or >=")),
    }))
}

/// Splits at dots, and between digits, lowercase letters and other characters.
fn version_parts(version: &str) -> Vec<Value> {
    let class = |byte: &u8| (byte.is_ascii_digit(), byte.is_ascii_lowercase());
    let parts = version.split('.').flat_map(|part| part.as_bytes().chunk_by(|left, right| class(left) == class(right)));
    parts.map(String::from_utf8_lossy).map(|part| part.parse::<u128>().map_or(part.into(), Value::from)).collect()
}
