//! The built-in functions of Go's `text/template`.
//!
//! `and` and `or` short-circuit, so the evaluator implements them.

use std::cmp::Ordering;

use agent_compat::go;

use super::compare::{equal, order};
use super::print::print_values_to_bytes;
use super::value::{Key, Value};
use super::{FunctionError, printf};

/// The signature of a built-in function.
type Function = fn(&[Value]) -> Result<Value, FunctionError>;

/// The built-in functions, sorted by name. An entry holds the name, the minimum number of arguments, whether further
/// arguments are allowed, and the implementation.
const FUNCTIONS: &[(&str, usize, bool, Function)] = &[
    ("call", 1, true, |values| Err(format!("non-function of type {}", values[0].type_name()).into())),
    ("eq", 1, true, eq),
    ("ge", 2, false, |values| compare_values(values, Ordering::is_ge)),
    ("gt", 2, false, |values| compare_values(values, Ordering::is_gt)),
    ("html", 0, true, |values| Ok(Value::from(escape_html(&concatenate_values(values))))),
    ("index", 1, true, index),
    ("js", 0, true, |values| Ok(Value::from(escape_javascript(&concatenate_values(values))))),
    ("le", 2, false, |values| compare_values(values, Ordering::is_le)),
    ("len", 1, false, len),
    ("lt", 2, false, |values| compare_values(values, Ordering::is_lt)),
    ("ne", 2, false, |values| Ok(Value::Bool(!equal(&values[0], &values[1])?))),
    ("not", 1, false, |values| Ok(Value::Bool(!values[0].is_true()))),
    ("print", 0, true, |values| Ok(Value::from(print_values_to_bytes(values)))),
    ("printf", 1, true, |values| match &values[0] {
        Value::Text(format) => Ok(Value::from(printf(format.bytes(), &values[1..]))),
        other => Err(FunctionError::Call(format!("wrong type for value; expected string; got {}", other.type_name()))),
    }),
    ("println", 0, true, println),
    ("slice", 1, true, slice),
    ("urlquery", 0, true, |values| Ok(Value::from(go::escape_query(&concatenate_values(values))))),
];

/// Whether `name` is a built-in function, including `and` and `or`.
pub fn is_builtin(name: &str) -> bool {
    matches!(name, "and" | "or") || find(name).is_some()
}

fn find(name: &str) -> Option<&'static (&'static str, usize, bool, Function)> {
    FUNCTIONS.binary_search_by(|(known, ..)| known.cmp(&name)).ok().map(|place| &FUNCTIONS[place])
}

/// Calls a built-in function.
///
/// # Errors
/// The call is invalid, or the function fails; see [`FunctionError`].
pub fn call(name: &str, values: &[Value]) -> Result<Value, FunctionError> {
    let Some((_, least, takes_more, function)) = find(name) else {
        return Err(FunctionError::Call(format!("function {} not defined", go::quote(name))));
    };
    let got = values.len();
    if got < *least || !takes_more && got > *least {
        let least_word = if *takes_more { "at least " } else { "" };
        return Err(FunctionError::Call(format!(
            "wrong number of args for {name}: want {least_word}{least} got {got}"
        )));
    }
    function(values)
}

fn eq(values: &[Value]) -> Result<Value, FunctionError> {
    let first = &values[0];
    let others = &values[1..];
    if others.is_empty() {
        return Err("missing argument for comparison".into());
    }
    for other in others {
        if equal(first, other)? {
            return Ok(Value::Bool(true));
        }
    }
    Ok(Value::Bool(false))
}

fn compare_values(values: &[Value], holds: fn(Ordering) -> bool) -> Result<Value, FunctionError> {
    Ok(Value::Bool(order(&values[0], &values[1]).map(holds)?))
}

fn len(values: &[Value]) -> Result<Value, FunctionError> {
    let length = match &values[0] {
        Value::Text(text) => text.bytes().len(),
        Value::List(items) => items.len(),
        Value::Map(map) => map.entries.len(),
        Value::Absent | Value::Nil => return Err("len of nil pointer".into()),
        other => return Err(format!("len of type {}", other.type_name()).into()),
    };
    Ok(Value::Int(i64::try_from(length).unwrap_or(i64::MAX)))
}

fn index(values: &[Value]) -> Result<Value, FunctionError> {
    values[1..].iter().try_fold(values[0].clone(), |value, index| match &value {
        Value::Absent | Value::Nil => Err("index of untyped nil".into()),
        Value::List(items) => Ok(items[checked_index(index, items.len())?].clone()),
        Value::Text(text) => Ok(Value::Int(i64::from(text.bytes()[checked_index(index, text.bytes().len())?]))),
        Value::Map(map) => {
            let key = match index {
                Value::Text(text) => Key::Text(text.clone()),
                Value::Int(number) => Key::Int(*number),
                other => return Err(format!("value has type {}; should be string", other.type_name()).into()),
            };
            Ok(map.entries.get(&key).unwrap_or(&map.absent).clone())
        }
        other => Err(format!("can't index item of type {}", other.type_name()).into()),
    })
}

/// Converts an index and checks it against `length`.
fn checked_index(index: &Value, length: usize) -> Result<usize, FunctionError> {
    let place = index_to_usize(index)?;
    match place < length {
        true => Ok(place),
        false => Err(format!("index out of range: {place}").into()),
    }
}

fn index_to_usize(index: &Value) -> Result<usize, FunctionError> {
    match index {
        Value::Int(number) => usize::try_from(*number).map_err(|_| format!("index out of range: {number}").into()),
        Value::Uint(number) => usize::try_from(*number).map_err(|_| format!("index out of range: {number}").into()),
        Value::Absent | Value::Nil => Err("cannot index slice/array with nil".into()),
        other => Err(format!("cannot index slice/array with type {}", other.type_name()).into()),
    }
}

fn slice(values: &[Value]) -> Result<Value, FunctionError> {
    let length = match &values[0] {
        Value::Text(text) => text.bytes().len(),
        Value::List(items) => items.len(),
        Value::Absent | Value::Nil => return Err("slice of untyped nil".into()),
        other => return Err(format!("can't slice item of type {}", other.type_name()).into()),
    };
    if values.len() > 4 {
        return Err(format!("too many slice indexes: {}", values.len() - 1).into());
    }
    let mut bounds = [0, length];
    for (place, index) in values[1..].iter().take(2).enumerate() {
        let index = index_to_usize(index)?;
        if index > length {
            return Err(format!("index out of range: {index}").into());
        }
        bounds[place] = index;
    }
    let [start, end] = bounds;
    if start > end {
        return Err(format!("invalid slice index: {start} > {end}").into());
    }
    Ok(match &values[0] {
        Value::List(items) => Value::list(items[start..end].iter().cloned()),
        Value::Text(text) => Value::from(&text.bytes()[start..end]),
        other => other.clone(),
    })
}

fn println(values: &[Value]) -> Result<Value, FunctionError> {
    let mut out = Vec::new();
    super::print::print_space_separated(values.iter(), &mut out, super::print::print_nested);
    out.push(b'\n');
    Ok(Value::from(out))
}

/// Formats all values as one string.
fn concatenate_values(values: &[Value]) -> String {
    let shown = |value: &Value| match value {
        Value::Absent | Value::Nil => Value::from("<no value>"),
        value => value.clone(),
    };
    String::from_utf8_lossy(&print_values_to_bytes(&Vec::from_iter(values.iter().map(shown)))).into_owned()
}

fn escape_html(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '\0' => out.push('\u{fffd}'),
            other => out.push(other),
        }
    }
    out
}

fn escape_javascript(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '\\' | '\'' | '"' => out.extend(['\\', letter]),
            '<' | '>' | '&' | '=' | '\0'..='\u{1f}' => out.push_str(&format!("\\u{:04X}", u32::from(letter))),
            other => out.push(other),
        }
    }
    out
}
