//! String functions.

use regex::{Captures, Regex};

use super::letter_case::{to_lower_case, to_title_case, to_upper_case};
use super::{Function, function};
use crate::language::memory::{self, text_bytes_max};
use crate::language::{FunctionError, Value};

/// The memory charged for each part of a split string.
pub const SPLIT_PART_OVERHEAD_BYTES: usize = 64;

pub const FUNCTIONS: &[Function] = &[
    function("indent", 2, |_, given| {
        let spaces = given.integer(0)?;
        let text = given.text(1)?;
        let spaces = usize::try_from(spaces).map_err(|_| "indent value must be a positive integer")?;
        let lines = text.split('\n').filter(|line| !line.is_empty()).count();
        if spaces.saturating_mul(lines.max(1)) > text_bytes_max() {
            return Err("the indented text is too long".into());
        }
        let indent = " ".repeat(spaces);
        let indented = |line| [if line == "\n" { "" } else { indent.as_str() }, line];
        Ok(Value::from(text.split_inclusive('\n').flat_map(indented).collect::<String>()))
    }),
    function("join", 2, |_, given| Ok(Value::from(join_strings(given.list(1)?, given.bytes(0)?.bytes())?))),
    function("regexMatch", 2, |scope, given| {
        Ok(Value::Bool(scope.regexes.compile(&given.text(0)?)?.is_match(&given.text(1)?)))
    }),
    function("regexReplaceAll", 3, |scope, given| {
        let pattern = scope.regexes.compile(&given.text(0)?)?;
        Ok(Value::from(replace_regex_matches(pattern, &given.text(2)?, &given.text(1)?)?))
    }),
    function("replaceAll", 3, |_, given| {
        Ok(Value::from(replace_occurrences(&given.text(2)?, &given.text(0)?, &given.text(1)?, usize::MAX)?))
    }),
    function("split", 2, |_, given| {
        let separator = given.text(0)?;
        let text = given.text(1)?;
        Ok(Value::string_list(split(text.trim(), &separator)))
    }),
    function("toLower", 1, |_, given| Ok(Value::from(to_lower_case(&given.text(0)?)))),
    function("toTitle", 1, |_, given| Ok(Value::from(to_title_case(&given.text(0)?)))),
    function("toUpper", 1, |_, given| Ok(Value::from(to_upper_case(&given.text(0)?)))),
    function("trim", 2, |_, given| {
        let letters = given.text(0)?;
        let text = given.text(1)?;
        Ok(Value::from(text.trim_matches(|letter| letters.contains(letter))))
    }),
    function("trimPrefix", 2, |_, given| {
        let prefix = given.text(0)?;
        let text = given.text(1)?;
        Ok(Value::from(text.strip_prefix(&*prefix).unwrap_or(&text)))
    }),
    function("trimSpace", 1, |_, given| Ok(Value::from(given.text(0)?.trim()))),
    function("trimSuffix", 2, |_, given| {
        let suffix = given.text(0)?;
        let text = given.text(1)?;
        Ok(Value::from(text.strip_suffix(&*suffix).unwrap_or(&text)))
    }),
];

/// Rejects a result that would exceed the string size limit, before the result is allocated.
fn check_text_length(length: usize) -> Result<(), FunctionError> {
    match length > text_bytes_max() {
        true => Err(format!("the result has more than {} bytes, which is the limit", text_bytes_max()).into()),
        false => Ok(()),
    }
}

/// Joins strings with a separator.
///
/// # Errors
/// An item is not a string, or the result exceeds the string size limit. The functions that replace text have the same
/// limit.
pub fn join_strings(items: &[Value], separator: &[u8]) -> Result<Vec<u8>, FunctionError> {
    let mut out = Vec::new();
    for (place, item) in items.iter().enumerate() {
        if place > 0 {
            out.extend_from_slice(separator);
        }
        match item {
            Value::Text(text) => out.extend_from_slice(text.bytes()),
            other => return Err(super::arguments::wrong_type("string", other)),
        }
        check_text_length(out.len())?;
    }
    Ok(out)
}

/// Replaces the first `count` occurrences of `from` with `to`.
pub fn replace_occurrences(text: &str, from: &str, to: &str, count: usize) -> Result<String, FunctionError> {
    let found = text.matches(from).count().min(count);
    check_text_length(text.len().saturating_add(found.saturating_mul(to.len())))?;
    Ok(text.replacen(from, to, count))
}

/// Replaces all matches of a regular expression. `$1` in `to` expands to the first capture group.
pub fn replace_regex_matches(pattern: &Regex, text: &str, to: &str) -> Result<String, FunctionError> {
    let mut length = text.len();
    let mut refused = Ok(());
    let references = to.matches('$').count();
    let new = pattern.replace_all(text, |found: &Captures<'_>| {
        let mut new = String::new();
        if refused.is_ok() && memory::admit_allocation(references.saturating_mul(found[0].len())) {
            found.expand(to, &mut new);
            length = length.saturating_add(new.len());
            refused = check_text_length(length);
        }
        new
    });
    let new = new.into_owned();
    refused.map(|()| new)
}

/// Splits a string. An empty string has no parts, and an empty separator splits into characters.
pub fn split(text: &str, separator: &str) -> Vec<String> {
    match (text, separator) {
        _ if text.is_empty()
            || !memory::admit_allocation(text.matches(separator).count() * SPLIT_PART_OVERHEAD_BYTES) =>
        {
            Vec::new()
        }
        (text, "") => text.chars().map(String::from).collect(),
        (text, separator) => text.split(separator).map(str::to_owned).collect(),
    }
}
