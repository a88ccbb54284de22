//! The subset of JSON Schema (draft 2020-12) listed in `wit/about.wit`. Parsing is strict, so no constraint is ignored.
//!
//! The parser limits a schema's size, depth and number of elements; see `SCHEMA_ELEMENTS_MAX`. The cost of validating a
//! config is at most the number of schema elements times the number of values in the config.
//!
//! Annotations (`title`, `description`, `default`, `examples`, `$schema`) are skipped. Any other unknown keyword is an
//! error, reported with its JSON pointer (RFC 6901).

mod check;
mod parse;

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;
use serde_json::Value;

/// The maximum size of a schema's text, in bytes.
pub const SCHEMA_TEXT_BYTES_MAX: usize = 64 << 10;
/// The maximum nesting depth.
pub const DEPTH_MAX: usize = 32;
/// The maximum number of elements in a schema. The root, each subschema, each `enum` value and each `required` name
/// count as 1 element. Each pattern counts as 16.
pub(crate) const SCHEMA_ELEMENTS_MAX: usize = 1024;
/// The maximum number of messages per validation.
pub const VIOLATION_MESSAGES_MAX: usize = 16;

/// A parsed schema.
#[derive(Clone, Debug)]
pub struct Schema {
    root: Rule,
}

impl Schema {
    /// Parses a schema. An empty string means `{"type": "object"}`, which accepts any object. The root must accept
    /// objects, because a config is always an object.
    pub fn parse(text: &str) -> Result<Schema, SchemaError> {
        parse::parse(text).map(|root| Schema { root })
    }

    /// Validates a config.
    ///
    /// # Errors
    /// The config violates the schema.
    pub fn check(&self, value: &Value) -> Result<(), Violations> {
        check::check(&self.root, value, |_| false)
    }

    /// Like [`Schema::check`], but accepts any text in a string with a placeholder or a reference to a secret.
    ///
    /// # Errors
    /// The config violates the schema, whatever those strings turn into.
    pub fn check_unresolved(&self, value: &Value) -> Result<(), Violations> {
        check::check(&self.root, value, |text| text.contains("${"))
    }
}

/// The ways in which a config violates a schema. The message joins them with semicolons.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .messages.join("; "))]
pub struct Violations {
    /// At most [`VIOLATION_MESSAGES_MAX`] messages. Each gives the field's JSON pointer, the violation and the allowed
    /// values.
    pub messages: Vec<String>,
}

/// An error in a schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the schema{}{pointer} {reason}", if .pointer.is_empty() { "" } else { " at " })]
pub struct SchemaError {
    /// The location in the schema, as a JSON pointer; empty for the root.
    pub pointer: String,
    /// A description of the error.
    pub reason: String,
}

/// A schema or subschema. An absent keyword imposes no constraint.
#[derive(Clone, Debug, Default)]
struct Rule {
    /// Whether this is the schema `false`, which rejects every value.
    never: bool,
    types: Option<BTreeSet<Type>>,
    properties: BTreeMap<String, Rule>,
    required: Vec<String>,
    additional: Option<Box<Rule>>,
    items: Option<Box<Rule>>,
    min_items: Option<u64>,
    max_items: Option<u64>,
    one_of_values: Option<Vec<Value>>,
    minimum: Option<Bound>,
    maximum: Option<Bound>,
    exclusive_minimum: Option<Bound>,
    exclusive_maximum: Option<Bound>,
    min_length: Option<u64>,
    max_length: Option<u64>,
    pattern: Option<Regex>,
    any_of: Vec<Rule>,
}

/// A numeric bound, always finite.
type Bound = serde_json::Number;

/// A JSON Schema type. A number without a fractional part is both an integer and a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Type {
    Array,
    Boolean,
    Integer,
    Null,
    Number,
    Object,
    String,
}

impl Type {
    const ALL: [(Type, &'static str, &'static str); 7] = [
        (Type::Array, "array", "a list"),
        (Type::Boolean, "boolean", "true or false"),
        (Type::Integer, "integer", "an integer"),
        (Type::Null, "null", "null"),
        (Type::Number, "number", "a number"),
        (Type::Object, "object", "an object"),
        (Type::String, "string", "a string"),
    ];

    fn parse(word: &str) -> Option<Type> {
        Type::ALL.iter().find(|(_, w, _)| *w == word).map(|(t, _, _)| *t)
    }

    /// Returns the type as a phrase for messages, such as "an integer".
    fn name_with_article(self) -> &'static str {
        Type::ALL.iter().find(|(t, _, _)| *t == self).map_or("", |(_, _, phrase)| *phrase)
    }

    /// The narrowest type of a value.
    fn of(value: &Value) -> Type {
        match value {
            Value::Null => Type::Null,
            Value::Bool(_) => Type::Boolean,
            Value::Number(n) if is_whole_number(n) => Type::Integer,
            Value::Number(_) => Type::Number,
            Value::String(_) => Type::String,
            Value::Array(_) => Type::Array,
            Value::Object(_) => Type::Object,
        }
    }
}

fn is_whole_number(number: &serde_json::Number) -> bool {
    number.is_i64() || number.is_u64() || number.as_f64().is_some_and(|f| f.fract() == 0.0)
}

/// Appends a segment to a JSON pointer.
fn child_pointer(pointer: &str, name: &str) -> String {
    format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"))
}

#[cfg(test)]
mod tests;
