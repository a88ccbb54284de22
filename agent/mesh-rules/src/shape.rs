//! Decodes a value according to a schema, as leniently as Consul does. Field names may use any case and may contain
//! underscores. Numbers may be written as strings. A single object is accepted in place of a list, because HCL blocks
//! produce that form.
//!
//! The result uses Consul's field names and omits empty fields.

use agent_compat::duration;
use agent_compat::go::{error_list, json_kind};
use serde_json::{Map, Number, Value};

/// The expected type of a value.
pub(super) enum Shape {
    /// A string.
    Text,
    /// A boolean.
    Flag,
    /// An integer.
    Integer,
    /// A number.
    Number,
    /// A duration, as a string or in nanoseconds.
    Duration,
    /// Any value.
    Any,
    /// A map with user-defined keys.
    Map(&'static Shape),
    /// A list.
    List(&'static Shape),
    /// An object with these fields.
    Object(&'static [FieldShape]),
}

/// The schema of a field. [`super::typed_views::blocks!`] generates these values.
pub(super) struct FieldShape {
    /// The name in Consul's API.
    pub name: &'static str,
    pub shape: Shape,
    pub visibility: FieldVisibility,
    pub effect: FieldEffect,
}

/// Whether a field takes effect. [`super::report`] warns about a field that is set but has no effect.
#[derive(Clone, Copy)]
pub(super) enum FieldEffect {
    /// The field takes effect. The fields of a nested object state their own effects.
    Applied,
    /// Only these paths inside a free-form field take effect. Whitespace separates the paths, and a path covers all
    /// fields below it. `*` matches any field, and `a|b` matches the field `a` or `b`.
    Only(&'static str),
    /// The feature behind this field is not implemented, and a dedicated check deals with that. For example, the check
    /// rejects the entry or denies connections. The general "has no effect" warning is therefore left out.
    Checked,
    /// The field is metadata, or a setting that proxies do not need. Setting the field causes no warning.
    Informational,
    /// The field has no effect, and causes a warning.
    Ignored,
}

/// Whether an empty field appears in the decoded object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldVisibility {
    /// The field is always included.
    Always,
    /// The field is included only when it is not empty.
    IfSet,
    /// The field is included whenever it is written, because zero differs from its default.
    IfWritten,
}

/// Why a value does not match a schema. The messages list the problems in Consul's format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShapeError {
    /// Fields have the wrong type. Each item describes one field.
    #[error("{} error(s) decoding:\n\n* {}", .0.len(), .0.join("\n* "))]
    WrongTypes(Vec<String>),
    /// The value has fields that the schema does not define. Each item describes one field.
    #[error("{}", error_list(.0))]
    UnknownFields(Vec<String>),
}

/// Decodes a value.
///
/// # Errors
/// The value does not match the schema. Type errors take precedence over unknown fields.
pub(super) fn read(value: &Value, members: &'static [FieldShape]) -> Result<Map<String, Value>, ShapeError> {
    let mut reader = LenientDecoder::default();
    let found = reader.decode_object(value, members, "");
    if !reader.mistakes.is_empty() {
        return Err(ShapeError::WrongTypes(reader.mistakes));
    }
    match reader.unknown.is_empty() {
        true => Ok(found),
        false => Err(ShapeError::UnknownFields(reader.unknown)),
    }
}

#[derive(Default)]
struct LenientDecoder {
    mistakes: Vec<String>,
    unknown: Vec<String>,
}

/// Compares field names, so that `connect_timeout`, `ConnectTimeout` and `connecttimeout` are equal.
pub(super) fn is_same_field_name(written: &str, name: &str) -> bool {
    let letters = written.bytes().filter(|byte| *byte != b'_');
    letters.map(|byte| byte.to_ascii_lowercase()).eq(name.bytes().map(|byte| byte.to_ascii_lowercase()))
}

/// Returns the non-empty values at a dotted path inside a free-form value. Field names are compared without regard to
/// case or underscores. Lists are flattened, and `*` matches every field.
pub(super) fn values_at_path<'a>(value: &'a Value, path: &str) -> Vec<&'a Value> {
    match value {
        Value::Array(items) => items.iter().flat_map(|item| values_at_path(item, path)).collect(),
        _ if is_unset(value) => Vec::new(),
        _ if path.is_empty() => vec![value],
        Value::Object(fields) => values_at_path_in_object(fields, path),
        _ => Vec::new(),
    }
}

/// Like [`values_at_path`], but starts from the fields of an object.
pub(super) fn values_at_path_in_object<'a>(fields: &'a Map<String, Value>, path: &str) -> Vec<&'a Value> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let matching = fields.iter().filter(|(written, _)| name == "*" || is_same_field_name(written, name));
    matching.flat_map(|(_, value)| values_at_path(value, rest)).collect()
}

/// Returns the fields of the object at `path`. Each item of `path` is a field name or a map key. List indexes are left
/// out of `path`.
pub(super) fn fields_at(shape: &Shape, path: &[&str]) -> Option<&'static [FieldShape]> {
    match (shape, path) {
        (Shape::Object(fields), []) => Some(fields),
        (Shape::Object(fields), [name, rest @ ..]) => {
            fields_at(&fields.iter().find(|field| is_same_field_name(name, field.name))?.shape, rest)
        }
        (Shape::List(item), rest) | (Shape::Map(item), [_, rest @ ..]) => fields_at(item, rest),
        _ => None,
    }
}

fn child_path(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// Returns the zero value of a type.
fn zero_value(shape: &Shape) -> Value {
    match shape {
        Shape::Text | Shape::Duration => "".into(),
        Shape::Flag => false.into(),
        Shape::Integer | Shape::Number => 0.into(),
        Shape::Any | Shape::List(_) => Value::Null,
        Shape::Map(_) | Shape::Object(_) => Map::new().into(),
    }
}

/// Whether a value is equivalent to an absent field. An empty object counts as set, because it was written explicitly.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Bool(true) | Value::Object(_) => false,
    }
}

impl LenientDecoder {
    fn decode_object(&mut self, value: &Value, members: &'static [FieldShape], path: &str) -> Map<String, Value> {
        let mut found = Map::new();
        for FieldShape { name, shape, visibility, .. } in members {
            if *visibility == FieldVisibility::Always {
                found.insert((*name).to_owned(), zero_value(shape));
            }
        }
        let object = match value {
            Value::Object(object) => object,
            // HCL parses a block as a list of one object.
            Value::Array(items) if items.len() == 1 && items[0].is_object() => {
                return self.decode_object(&items[0], members, path);
            }
            Value::Null => return found,
            other => {
                self.mistakes.push(format!("'{path}' expected a map, got '{}'", go_type_name(other)));
                return found;
            }
        };
        for (written, value) in object {
            let Some(FieldShape { name, shape, visibility, .. }) =
                members.iter().find(|field| is_same_field_name(written, field.name))
            else {
                self.unknown.push(format!("invalid config key {:?}", child_path(path, written)));
                continue;
            };
            let value = self.decode_value(value, shape, &child_path(path, name));
            if !is_unset(&value) || *visibility == FieldVisibility::IfWritten && !value.is_null() {
                found.insert((*name).to_owned(), value);
            }
        }
        found
    }

    fn decode_value(&mut self, value: &Value, shape: &'static Shape, path: &str) -> Value {
        if value.is_null() {
            return Value::Null;
        }
        let read = match shape {
            Shape::Any => return value.clone(),
            Shape::Object(members) => return self.decode_object(value, members, path).into(),
            Shape::List(item) => {
                let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                let each = items.iter().enumerate();
                return each.map(|(place, one)| self.decode_value(one, item, &format!("{path}[{place}]"))).collect();
            }
            Shape::Map(item) => return self.decode_map(value, item, path),
            Shape::Text => decode_text(value),
            Shape::Flag => decode_flag(value),
            Shape::Integer => decode_integer(value),
            Shape::Number => decode_number(value),
            Shape::Duration => decode_duration(value),
        };
        read.unwrap_or_else(|why| {
            self.mistakes.push(why.replace("PATH", path));
            Value::Null
        })
    }

    fn decode_map(&mut self, value: &Value, item: &'static Shape, path: &str) -> Value {
        match value {
            Value::Object(object) => {
                let each = object.iter();
                each.map(|(key, one)| (key.clone(), self.decode_value(one, item, &format!("{path}[{key}]")))).collect()
            }
            // The array holds repeated HCL blocks, each with its own label. Merge the blocks into one map.
            Value::Array(blocks) => {
                let mut all = Map::new();
                for block in blocks {
                    if let Value::Object(found) = self.decode_map(block, item, path) {
                        all.extend(found);
                    }
                }
                all.into()
            }
            other => {
                self.mistakes.push(format!("'{path}' expected a map, got '{}'", go_type_name(other)));
                Value::Null
            }
        }
    }
}

/// Returns Go's name for the type of a decoded JSON value.
fn go_type_name(value: &Value) -> &'static str {
    match value {
        Value::Number(_) => "float64",
        Value::Array(_) => "slice",
        other => json_kind(other),
    }
}

fn type_mismatch_message(value: &Value, wanted: &str) -> String {
    format!("'PATH' expected type '{wanted}', got unconvertible type '{}'", go_type_name(value))
}

pub(super) fn decode_text(value: &Value) -> Result<Value, String> {
    match value {
        Value::String(_) => Ok(value.clone()),
        Value::Number(number) => Ok(number.to_string().into()),
        Value::Bool(flag) => Ok(u8::from(*flag).to_string().into()),
        other => Err(type_mismatch_message(other, "string")),
    }
}

pub(super) fn decode_flag(value: &Value) -> Result<Value, String> {
    match value {
        Value::Bool(_) => Ok(value.clone()),
        Value::Number(number) => Ok((number.as_f64() != Some(0.0)).into()),
        Value::String(text) if text.is_empty() => Ok(false.into()),
        Value::String(text) => {
            let flag = agent_compat::go::parse_bool(text);
            flag.map(Value::from)
                .ok_or_else(|| format!("cannot parse 'PATH' as bool: {text:?} is neither true nor false"))
        }
        other => Err(type_mismatch_message(other, "bool")),
    }
}

pub(super) fn decode_integer(value: &Value) -> Result<Value, String> {
    match value {
        Value::Number(number) => {
            Ok(number.as_i64().unwrap_or_else(|| number.as_f64().map_or(0, |number| number as i64)).into())
        }
        Value::String(text) if text.is_empty() => Ok(0.into()),
        Value::String(text) => {
            let number = text.trim().parse::<i64>();
            number.map(Value::from).map_err(|_| format!("cannot parse 'PATH' as int: {text:?} is not an integer"))
        }
        other => Err(type_mismatch_message(other, "int")),
    }
}

fn decode_number(value: &Value) -> Result<Value, String> {
    let number = match value {
        Value::Number(number) => number.as_f64().unwrap_or(0.0),
        Value::String(text) if text.is_empty() => 0.0,
        Value::String(text) => {
            text.trim().parse::<f64>().ok().filter(|number| number.is_finite()).ok_or_else(|| {
                format!("cannot parse 'PATH' as float: strconv.ParseFloat: parsing {text:?}: invalid syntax")
            })?
        }
        other => return Err(type_mismatch_message(other, "float32")),
    };
    // Consul and its snapshots store weights as `float32`, so 33.33 arrives as 33.33000183... If the number is an exact
    // `float32` value, convert it back to its short decimal form.
    let half = number as f32;
    let number = if f64::from(half) == number { half.to_string().parse().unwrap_or(number) } else { number };
    Ok(number_to_json(number))
}

/// Converts a number to JSON, as an integer if it has no fractional part.
pub(super) fn number_to_json(number: f64) -> Value {
    match number.fract() == 0.0 && number.abs() < 1e15 {
        true => (number as i64).into(),
        false => Number::from_f64(number).map_or(Value::Null, Value::Number),
    }
}

fn decode_duration(value: &Value) -> Result<Value, String> {
    let nanoseconds = match value {
        Value::String(text) if text.is_empty() => 0,
        Value::String(text) => {
            duration::parse(text).map_err(|_| format!("error decoding 'PATH': time: invalid duration {text:?}"))?
        }
        Value::Number(number) => number.as_i64().unwrap_or_else(|| number.as_f64().map_or(0, |number| number as i64)),
        other => return Err(type_mismatch_message(other, "time.Duration")),
    };
    Ok(if nanoseconds == 0 { Value::Null } else { duration::format(nanoseconds).into() })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;
    use crate::typed_views::{DurationText, blocks};

    blocks! {
        struct Example {
            "Name": &str, Always, Applied;
            "ConnectTimeout": DurationText<'_>, IfSet, Applied;
            "Weight": f64, Always, Applied;
            "Paths": Vec<Path>, IfSet, Applied;
            "Subsets": BTreeMap<&str, Subset>, IfSet, Applied;
            "Config": &Value, IfSet, Applied;
        }

        struct Path {
            "LocalPort": i64, Always, Applied;
        }

        struct Subset {
            "OnlyPassing": bool, IfSet, Applied;
        }
    }

    const EXAMPLE_FIELDS: &[FieldShape] = Example::FIELDS;

    #[test]
    fn decoding_accepts_alternative_field_spellings_and_value_types() {
        let written = json!({
            "name": 5, "connect_timeout": "1500ms", "WEIGHT": 33.33000183105469, "paths": {"local_port": "80"},
            "Subsets": [{"v1": [{"only_passing": "true"}]}, {"v2": {"OnlyPassing": false}}], "config": {"a_b": [1]},
        });
        let expected = json!({
            "Name": "5", "ConnectTimeout": "1.5s", "Weight": 33.33, "Paths": [{"LocalPort": 80}],
            "Subsets": {"v1": {"OnlyPassing": true}, "v2": {}}, "Config": {"a_b": [1]},
        });
        assert_eq!(read(&written, EXAMPLE_FIELDS).map(Value::from), Ok(expected));
        let nothing = json!({"Paths": [], "ConnectTimeout": 0, "Config": null});
        assert_eq!(read(&nothing, EXAMPLE_FIELDS).map(Value::from), Ok(json!({"Name": "", "Weight": 0})));
    }

    #[test]
    fn errors_include_the_field_path() {
        let of =
            |value: Value| read(&value, EXAMPLE_FIELDS).map(Value::from).expect_err("there is a mistake").to_string();
        assert_eq!(
            of(json!({"Odd": 1, "Paths": [{"Odder": 2}]})),
            "2 errors occurred:\n\t* invalid config key \"Odd\"\n\t* invalid config key \"Paths[0].Odder\"\n\n"
        );
        assert_eq!(of(json!({"Subsets": 5})), "1 error(s) decoding:\n\n* 'Subsets' expected a map, got 'float64'");
        assert_eq!(
            of(json!({"ConnectTimeout": "x"})),
            "1 error(s) decoding:\n\n* error decoding 'ConnectTimeout': time: invalid duration \"x\""
        );
    }
}
