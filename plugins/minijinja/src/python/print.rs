//! Converts values to text as Python's `str` and `repr` do.

use std::borrow::Cow;

use minijinja::Value;
use minijinja::value::ValueKind;

use super::{as_float, descend, is_group, items, ordered_pairs};
use crate::error::{Result, invalid};

pub fn text(value: &Value) -> Result<Cow<'_, str>> {
    match value.as_str() {
        Some(text) => Ok(text.into()),
        None if value.is_undefined() => Ok("".into()),
        None => repr(value, false, 0).map(Cow::Owned),
    }
}

pub fn html(value: &Value) -> Result<String> {
    let entities = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&#34;"), ('\'', "&#39;")];
    Ok(entities.into_iter().fold(text(value)?.into_owned(), |text, (from, to)| text.replace(from, to)))
}

pub fn repr(value: &Value, sort_keys: bool, depth: usize) -> Result<String> {
    let nested = |value: &Value| repr(value, sort_keys, descend(depth)?);
    Ok(match value.kind() {
        ValueKind::Seq | ValueKind::Iterable => {
            let items = items(value)?.iter().map(nested).collect::<Result<Vec<_>>>()?;
            match &items[..] {
                [only] if value.is_tuple() => format!("({only},)"),
                _ if value.is_tuple() || is_group(value) => format!("({})", items.join(", ")),
                _ => format!("[{}]", items.join(", ")),
            }
        }
        ValueKind::Map => {
            let entry = |(key, value): &_| Ok(format!("{}: {}", nested(key)?, nested(value)?));
            format!(
                "{{{}}}",
                ordered_pairs(value, sort_keys)?.iter().map(entry).collect::<Result<Vec<_>>>()?.join(", ")
            )
        }
        ValueKind::Undefined | ValueKind::Plain | ValueKind::Invalid => return Err(unprintable(value)),
        _ => as_float(value).map_or_else(|| format!("{value:?}"), float),
    })
}

/// Rust switches to an exponent at the same magnitudes as Python, but omits its sign and padding.
fn float(number: f64) -> String {
    let text = format!("{number:?}").to_ascii_lowercase();
    match text.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        Some((digits, exponent)) => format!("{digits}e{exponent:+03}"),
        None => text,
    }
}

pub fn unprintable(value: &Value) -> minijinja::Error {
    if value.is_undefined() {
        return minijinja::Error::new(
            minijinja::ErrorKind::UndefinedError,
            "a list or map contains an undefined value",
        );
    }
    invalid("cannot print a function")
}
