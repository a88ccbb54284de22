//! HCL 1 and JSON documents as one tree of [`serde_json::Value`].
//!
//! Consul's configuration files and ACL rules use HCL 1. HCL 2 parsers reject syntax that is common in HCL 1: several
//! attributes on one line, quoted keys and octal numbers. This module handles only syntax; the caller interprets the
//! keys.
//!
//! A block becomes an object, and each label adds a level: `service "web" {}` is `{"service": {"web": {}}}`. The values
//! of a repeated key are merged into an array if they are objects or arrays; otherwise the last value wins. A caller
//! that expects one object should also accept an array that contains one object.

pub mod key_order;
mod lexer;
pub mod outline;
mod parser;
mod repeated_keys;

use serde_json::Value;

/// The maximum document size in bytes.
pub const SIZE_BYTES_MAX: usize = 8 << 20;

/// The maximum nesting depth of objects, labels and arrays.
pub const DEPTH_MAX: usize = 64;

/// A parse error and its position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}{message}", position_prefix(*.line, *.column))]
pub struct ParseError {
    /// The line, starting at 1, or 0 if the error has no position.
    pub line: usize,
    /// The column in characters, starting at 1.
    pub column: usize,
    /// The error message.
    pub message: String,
}

fn position_prefix(line: usize, column: usize) -> String {
    if line == 0 { String::new() } else { format!("At {line}:{column}: ") }
}

/// Parses a document as HCL, or as JSON if its first character is `{`. An empty document is an empty object.
///
/// # Errors
/// Returns the first error, with its position.
pub fn parse(text: &str) -> Result<Value, ParseError> {
    if text.trim_start().starts_with('{') {
        return parse_json(text);
    }
    check_size(text)?;
    parser::parse_document(text).map(Value::from)
}

/// Parses a document as [`parse`] does, except that a repeated JSON field does not replace the earlier value. The
/// values of a repeated field are collected like repeated HCL blocks.
///
/// # Errors
/// Fails in the same way as [`parse`].
pub fn parse_keeping_repeated_keys(text: &str) -> Result<serde_json::Map<String, Value>, ParseError> {
    let mut document = parse(text)?;
    if text.trim_start().starts_with('{') {
        document =
            repeated_keys::from_json(text).map_err(|error| error_without_position(format!("invalid JSON: {error}")))?;
    }
    Ok(document.as_object_mut().map(std::mem::take).unwrap_or_default())
}

/// Quotes `text` as a string literal, so that [`parse`] reads the literal back as `text`.
#[must_use]
pub fn quote(text: &str) -> String {
    // Escape the `$` of `${`, because HCL treats `${...}` specially: inside it, escapes are not interpreted, and a
    // quotation mark does not end the literal.
    crate::go::quote(text).replace("${", "\\u0024{")
}

/// Parses a JSON document, which must be an object. An empty document is an empty object.
///
/// # Errors
/// Returns the first error, with its position.
pub fn parse_json(text: &str) -> Result<Value, ParseError> {
    check_size(text)?;
    if text.trim().is_empty() {
        return Ok(Value::Object(serde_json::Map::new()));
    }
    let value: Value = serde_json::from_str(text).map_err(|error| ParseError {
        line: error.line(),
        column: error.column(),
        message: format!("invalid JSON: {error}"),
    })?;
    match value {
        Value::Object(_) if nesting_depth(&value) <= DEPTH_MAX => Ok(value),
        Value::Object(_) => {
            Err(error_without_position(format!("the document is nested more than {DEPTH_MAX} levels deep")))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
            Err(error_without_position("the document must be a JSON object".to_owned()))
        }
    }
}

fn check_size(text: &str) -> Result<(), ParseError> {
    match text.len() {
        0..=SIZE_BYTES_MAX => Ok(()),
        size => Err(error_without_position(format!(
            "the document is too large ({size} bytes; the limit is {SIZE_BYTES_MAX})"
        ))),
    }
}

fn error_without_position(message: String) -> ParseError {
    ParseError { line: 0, column: 0, message }
}

/// Returns the nesting depth. The recursion is bounded because `serde_json` rejects more than 128 levels.
fn nesting_depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(nesting_depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(nesting_depth).max().unwrap_or(0),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
    }
}

#[cfg(test)]
mod tests;
