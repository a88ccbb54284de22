//! The `?filter=` language: go-bexpr as used by Consul 1.8.
//!
//! `parser` parses an expression, `schema` lists the selectors and operators of each record family, and `record`
//! reads selector values from [`crate::state::tables`]. This module validates and evaluates expressions. Error messages
//! match Consul's.
//!
//! Expressions are untrusted: their length, nesting depth and regular expression size are bounded.

mod json_row;
mod parser;
mod record;
mod schema;

use std::borrow::Cow;
use std::collections::BTreeMap;

use agent_compat::go::{RegexCompiler, StrconvError, parse_bool, parse_int_literal, quote, strconv_error};
use regex::Regex;

use crate::state::tables::ServiceAddress;

pub use json_row::JsonRow;
pub use record::{HealthRow, InstanceRow, NodeRow};
pub use schema::RecordKind;

use parser::{Expression, Match, Operator};
use schema::Shape;

/// The maximum length of a filter, in bytes.
pub const FILTER_BYTES_MAX: usize = 16 * 1024;

/// The maximum nesting depth of parentheses and `not`.
pub const DEPTH_MAX: usize = 64;

/// The maximum size of a compiled regular expression, in bytes.
pub(crate) const REGEX_BYTES_MAX: usize = 1 << 20;

/// The reason a filter was rejected. `Display` gives Consul's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Failed to create boolean expression evaluator: {0}")]
pub enum FilterError {
    /// The string is not a valid expression.
    Malformed(String),
    /// The expression does not match the record schema. Most of Consul's endpoints report this error before they
    /// examine any record, but `/v1/agent/checks` reports the error at the first record.
    SchemaMismatch(String),
}

/// A record that can be filtered.
pub trait Filterable {
    /// Returns the value of the selector `path`, which must be valid for the record's [`RecordKind`].
    fn select(&self, path: &[String]) -> Value<'_>;
}

/// The value of a selector.
#[derive(Clone, Debug, PartialEq)]
pub enum Value<'a> {
    /// A string.
    Text(Cow<'a, str>),
    /// A number.
    Int(i64),
    /// A boolean.
    Bool(bool),
    /// A list of strings.
    Strings(&'a [String]),
    /// The keys of a JSON object, or the strings of a JSON array.
    Names(Vec<&'a str>),
    /// A map of strings.
    TextMap(&'a BTreeMap<String, String>),
    /// A map of addresses.
    AddressMap(&'a BTreeMap<String, ServiceAddress>),
    /// A list of records, of which only the length matters.
    Count(usize),
    /// One value for each record in a list, such as the status of each check for `Checks.Status`. A comparison is true
    /// if it is true for any of the values.
    Each(Vec<Value<'a>>),
    /// A field that is not set: empty, zero or false.
    Unset,
    /// A key that the map does not have.
    Missing,
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Value::Text(Cow::Borrowed(text))
    }
}

/// A filter that has been validated against the schema of one `RecordKind`. The default filter matches every record.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    root: Option<CompiledExpression>,
}

#[derive(Clone, Debug)]
enum CompiledExpression {
    Not(Box<CompiledExpression>),
    All(Vec<CompiledExpression>),
    Any(Vec<CompiledExpression>),
    Field { path: Vec<String>, operator: Operator, operand: Operand },
}

#[derive(Clone, Debug)]
enum Operand {
    None,
    Text(String),
    /// An operand that takes the type of the value that it is compared with.
    Untyped(String),
    Int(i64),
    Bool(bool),
    Pattern(Regex),
}

impl Filter {
    /// Parses `text` and validates it against `family`. An empty string matches everything.
    ///
    /// # Errors
    /// The expression is malformed, uses a selector that the family lacks, uses an operator or value that the selector
    /// does not support, or exceeds this module's limits. The error message matches Consul's.
    pub fn compile(family: RecordKind, text: &str) -> Result<Filter, FilterError> {
        if text.is_empty() {
            return Ok(Filter { root: None });
        }
        if text.len() > FILTER_BYTES_MAX {
            return Err(FilterError::Malformed(format!("the expression is longer than {FILTER_BYTES_MAX} bytes")));
        }
        let expression = parser::parse(text).map_err(FilterError::Malformed)?;
        let mut regexes = RegexCompiler::new(REGEX_BYTES_MAX).with_depth_max(DEPTH_MAX as u32);
        compile_expression(expression, family.record_shape(), &mut regexes)
            .map(|root| Filter { root: Some(root) })
            .map_err(FilterError::SchemaMismatch)
    }

    /// Whether the filter has no expression.
    pub fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    /// The top-level fields that the expression selects.
    pub fn fields(&self) -> Vec<&str> {
        self.root.iter().flat_map(CompiledExpression::fields).collect()
    }

    /// Whether `record` matches the filter. The record must be of the `RecordKind` that was passed to
    /// `Filter::compile`.
    pub fn matches(&self, record: &dyn Filterable) -> bool {
        self.root.as_ref().is_none_or(|test| test.matches(record))
    }
}

fn compile_expression(
    expression: Expression,
    shape: &Shape,
    regexes: &mut RegexCompiler,
) -> Result<CompiledExpression, String> {
    let mut all = |list: Vec<Expression>| {
        list.into_iter().map(|one| compile_expression(one, shape, regexes)).collect::<Result<Vec<_>, _>>()
    };
    Ok(match expression {
        Expression::Not(inner) => CompiledExpression::Not(Box::new(compile_expression(*inner, shape, regexes)?)),
        Expression::All(list) => CompiledExpression::All(all(list)?),
        Expression::Any(list) => CompiledExpression::Any(all(list)?),
        Expression::Match(found) => compile_match(found, shape, regexes)?,
    })
}

fn compile_match(found: Match, shape: &Shape, regexes: &mut RegexCompiler) -> Result<CompiledExpression, String> {
    let Match { path, operator, value } = found;
    let selector = path.join(".");
    let leaf =
        shape.resolve(&path).map_err(|known| format!("Selector {} is not valid", quote(&path[..known].join("."))))?;
    if !leaf.supports_operator(operator) {
        return Err(format!("Invalid match operator {} for selector {}", quote(operator.name()), quote(&selector)));
    }
    let operand = match operator {
        Operator::IsEmpty | Operator::IsNotEmpty => Operand::None,
        Operator::Matches | Operator::NotMatches => Operand::Pattern(compile_regex(&value, regexes)?),
        Operator::Equal | Operator::NotEqual | Operator::In | Operator::NotIn => {
            coerce_operand(leaf, value, &selector)?
        }
    };
    Ok(CompiledExpression::Field { path, operator, operand })
}

fn coerce_operand(leaf: &Shape, value: String, selector: &str) -> Result<Operand, String> {
    let refuse = |function: &str, fault: StrconvError| {
        let why = strconv_error(function, &value, fault);
        format!("Failed to coerce value {} for selector {}: {why}", quote(&value), quote(selector))
    };
    match leaf {
        Shape::Int => parse_int_literal(&value).map(Operand::Int).map_err(|fault| refuse("ParseInt", fault)),
        Shape::Bool => parse_bool(&value).map(Operand::Bool).ok_or_else(|| refuse("ParseBool", StrconvError::Syntax)),
        Shape::Untyped => Ok(Operand::Untyped(value)),
        Shape::Text | Shape::Strings | Shape::Map(_) | Shape::Record(_) | Shape::Records(_) => Ok(Operand::Text(value)),
    }
}

fn compile_regex(pattern: &str, regexes: &mut RegexCompiler) -> Result<Regex, String> {
    regexes.compile(pattern).map_err(|why| {
        format!("Failed to compile regular expression {}: error parsing regexp: {why}: `{pattern}`", quote(pattern))
    })
}

impl CompiledExpression {
    fn fields(&self) -> Vec<&str> {
        match self {
            CompiledExpression::Not(inner) => inner.fields(),
            CompiledExpression::All(list) | CompiledExpression::Any(list) => {
                list.iter().flat_map(CompiledExpression::fields).collect()
            }
            CompiledExpression::Field { path, .. } => path.iter().take(1).map(String::as_str).collect(),
        }
    }

    fn matches(&self, record: &dyn Filterable) -> bool {
        match self {
            CompiledExpression::Not(inner) => !inner.matches(record),
            CompiledExpression::All(list) => list.iter().all(|test| test.matches(record)),
            CompiledExpression::Any(list) => list.iter().any(|test| test.matches(record)),
            CompiledExpression::Field { path, operator, operand } => {
                value_matches(&record.select(path), *operator, operand)
            }
        }
    }
}

fn value_matches(value: &Value<'_>, operator: Operator, operand: &Operand) -> bool {
    match value {
        Value::Each(values) => return values.iter().any(|value| value_matches(value, operator, operand)),
        Value::Missing => return operator.matches_missing_key(),
        Value::Text(_)
        | Value::Int(_)
        | Value::Bool(_)
        | Value::Strings(_)
        | Value::Names(_)
        | Value::TextMap(_)
        | Value::AddressMap(_)
        | Value::Count(_)
        | Value::Unset => {}
    }
    match operator {
        Operator::Equal => equals(value, operand),
        Operator::NotEqual => !equals(value, operand),
        Operator::In => contains(value, operand),
        Operator::NotIn => !contains(value, operand),
        Operator::IsEmpty => is_empty(value),
        Operator::IsNotEmpty => !is_empty(value),
        Operator::Matches => matches_regex(value, operand),
        Operator::NotMatches => !matches_regex(value, operand),
    }
}

fn equals(value: &Value<'_>, operand: &Operand) -> bool {
    match (value, operand) {
        (Value::Text(text), Operand::Text(wanted) | Operand::Untyped(wanted)) => text == wanted,
        (Value::Int(number), Operand::Untyped(wanted)) => {
            parse_int_literal(wanted).is_ok_and(|wanted| wanted == *number)
        }
        (Value::Bool(flag), Operand::Untyped(wanted)) => parse_bool(wanted) == Some(*flag),
        (Value::Unset, Operand::Untyped(wanted)) => matches!(wanted.as_str(), "" | "0" | "false"),
        (Value::Int(number), Operand::Int(wanted)) => number == wanted,
        (Value::Bool(flag), Operand::Bool(wanted)) => flag == wanted,
        (Value::Unset, Operand::Text(wanted)) => wanted.is_empty(),
        (Value::Unset, Operand::Int(wanted)) => *wanted == 0,
        (Value::Unset, Operand::Bool(wanted)) => !wanted,
        _ => false,
    }
}

fn contains(value: &Value<'_>, operand: &Operand) -> bool {
    let (Operand::Text(wanted) | Operand::Untyped(wanted)) = operand else { return false };
    match value {
        Value::Text(text) => text.contains(wanted.as_str()),
        Value::Strings(list) => list.contains(wanted),
        Value::Names(names) => names.contains(&wanted.as_str()),
        Value::TextMap(map) => map.contains_key(wanted),
        Value::AddressMap(map) => map.contains_key(wanted),
        Value::Unset => wanted.is_empty(),
        Value::Int(_) | Value::Bool(_) | Value::Count(_) | Value::Each(_) | Value::Missing => false,
    }
}

fn is_empty(value: &Value<'_>) -> bool {
    match value {
        Value::Text(text) => text.is_empty(),
        Value::Strings(list) => list.is_empty(),
        Value::Names(names) => names.is_empty(),
        Value::TextMap(map) => map.is_empty(),
        Value::AddressMap(map) => map.is_empty(),
        Value::Count(count) => *count == 0,
        Value::Unset => true,
        Value::Int(_) | Value::Bool(_) | Value::Each(_) | Value::Missing => false,
    }
}

fn matches_regex(value: &Value<'_>, operand: &Operand) -> bool {
    let Operand::Pattern(pattern) = operand else { return false };
    match value {
        Value::Text(text) => pattern.is_match(text),
        Value::Unset => pattern.is_match(""),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
