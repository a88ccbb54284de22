//! Reads the fields of a JSON object by the rules of Consul's decoder.
//!
//! Names match regardless of case and underscores. `null` means absent (but see [`Fields::is_null`]). Unknown fields
//! and wrong types are rejected with Go's error messages, which clients display.

use std::collections::BTreeMap;

use agent_compat::go::{format_json_field_error, json_kind, json_type_error};
use serde_json::{Map, Value};

use super::duration::parse_nanoseconds;
use super::{DecodeError, Source};

/// The fields of an object, by normalized name.
#[derive(Debug)]
pub struct Fields<'a> {
    source: Source,
    owner: &'static str,
    found: BTreeMap<String, (&'a str, &'a Value)>,
}

/// Normalizes a field name, so that `enable_tag_override`, `EnableTagOverride` and `enabletagoverride` are equal.
fn normalize_field_name(name: &str) -> String {
    name.chars().filter(|c| *c != '_').map(|c| c.to_ascii_lowercase()).collect()
}

/// Whether a field is empty. Empty fields are treated as absent, because clients built for newer versions send every
/// field that they support, and most of those fields are empty.
fn is_empty_field(name: &str, value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => {
            text.is_empty() || text == "default" && matches!(&*normalize_field_name(name), "namespace" | "partition")
        }
        Value::Array(items) => items.is_empty(),
        // `{}` does not count as empty, because a request can use it to name an operation that takes no parameters. A
        // misspelled operation name must be rejected, not ignored.
        Value::Object(members) => {
            !members.is_empty() && members.iter().all(|(name, value)| is_empty_field(name, value))
        }
        Value::Bool(true) => false,
    }
}

impl<'a> Fields<'a> {
    /// Opens an object that may contain only the fields whose canonical names are listed in `known`.
    ///
    /// # Errors
    /// The value is not an object, or has an unknown field.
    pub fn open(value: &'a Value, known: &[&str], source: Source, what: &str) -> Result<Self, DecodeError> {
        let known: Vec<String> = known.iter().map(|name| normalize_field_name(name)).collect();
        Self::open_any(value, source, what)?.reject_unknown_fields(value, &known)
    }

    /// Opens an object and ignores unknown fields. Treats `null` as an empty object.
    ///
    /// # Errors
    /// The value is not an object.
    pub fn open_any(value: &'a Value, source: Source, what: &str) -> Result<Self, DecodeError> {
        if value.is_null() {
            return Ok(Fields { source, owner: "", found: BTreeMap::new() });
        }
        let object = as_object(value, source).ok_or_else(|| DecodeError::Shape(json_type_error(value, what)))?;
        let those = |null: bool| object.iter().filter(move |(_, value)| value.is_null() == null);
        // If a field appears under two spellings, the non-null value wins.
        let found =
            those(true).chain(those(false)).map(|(name, value)| (normalize_field_name(name), (name.as_str(), value)));
        Ok(Fields { source, owner: "", found: found.collect() })
    }

    /// Sets the name of the Go type that appears in error messages.
    pub fn of(self, owner: &'static str) -> Self {
        Fields { owner, ..self }
    }

    /// Returns the error for a field whose value is not of type `go_type`.
    pub fn mismatch(&self, value: &Value, field: &str, go_type: &str) -> DecodeError {
        DecodeError::Shape(match self.source {
            Source::Http => self.format_request_type_error(value, field, go_type),
            Source::File => self.format_config_type_error(value, field, go_type),
        })
    }

    fn format_request_type_error(&self, value: &Value, field: &str, go_type: &str) -> String {
        format_json_field_error(value, &format!("{}.{field}", self.owner), go_type)
    }

    /// Formats a type mismatch error for a configuration file. The message spells the field name as the file does.
    fn format_config_type_error(&self, value: &Value, field: &str, go_type: &str) -> String {
        let key = self.written(field);
        match go_type.starts_with("[]") {
            true => format!("'{key}': source data must be an array or slice, got {}", json_kind(value)),
            false => format!("'{key}' expected type '{go_type}', got unconvertible type '{}'", json_kind(value)),
        }
    }

    fn reject_unknown_fields(self, value: &Value, known: &[String]) -> Result<Self, DecodeError> {
        let is_void = |name: &str, value: &Value| match self.source {
            Source::Http => is_empty_field(name, value),
            Source::File => false,
        };
        let mut all = as_object(value, self.source).into_iter().flatten();
        match all.find(|(name, value)| !known.contains(&normalize_field_name(name)) && !is_void(name, value)) {
            None => Ok(self),
            Some((name, _)) => Err(match self.source {
                Source::Http => DecodeError::UnknownField(name.clone()),
                Source::File => DecodeError::UnknownKey(name.clone()),
            }),
        }
    }

    /// The source of the object.
    pub fn source(&self) -> Source {
        self.source
    }

    /// Returns the spelling that the definition uses for the field `name`.
    pub fn written<'b>(&self, name: &'b str) -> &'b str
    where
        'a: 'b,
    {
        self.found.get(&normalize_field_name(name)).map_or(name, |(key, _)| *key)
    }

    /// The raw value of a field.
    pub fn get(&self, name: &str) -> Option<&'a Value> {
        self.found.get(&normalize_field_name(name)).map(|(_, value)| *value).filter(|value| !value.is_null())
    }

    /// Whether a field is present and `null`.
    pub fn is_null(&self, name: &str) -> bool {
        self.found.get(&normalize_field_name(name)).is_some_and(|(_, value)| value.is_null())
    }

    /// Reads a string field. Returns an empty string if the field is absent.
    ///
    /// # Errors
    /// The field has another type.
    pub fn string(&self, name: &str) -> Result<String, DecodeError> {
        match self.get(name) {
            None => Ok(String::new()),
            Some(Value::String(text)) => Ok(text.clone()),
            Some(other) => Err(self.mismatch(other, name, "string")),
        }
    }

    /// Reads a boolean field. Returns `None` if the field is absent.
    ///
    /// # Errors
    /// The field has another type.
    pub fn flag(&self, name: &str) -> Result<Option<bool>, DecodeError> {
        match self.get(name) {
            None => Ok(None),
            Some(Value::Bool(flag)) => Ok(Some(*flag)),
            Some(other) => Err(self.mismatch(other, name, "bool")),
        }
    }

    /// Reads an integer field. Returns zero if the field is absent. In a file, the number may have a decimal point or
    /// an exponent, and any fraction is truncated.
    ///
    /// # Errors
    /// The field has another type, or does not fit in 64 bits.
    pub fn integer(&self, name: &str) -> Result<i64, DecodeError> {
        match (self.get(name), self.source) {
            (None, _) => Ok(0),
            (Some(Value::Number(number)), Source::File) if number.is_f64() => {
                Ok(number.as_f64().map_or(0, |number| number as i64))
            }
            (Some(number @ Value::Number(_)), _) => number.as_i64().ok_or_else(|| self.mismatch(number, name, "int")),
            (Some(other), _) => Err(self.mismatch(other, name, "int")),
        }
    }

    /// Reads an unsigned 64-bit integer field, such as `ModifyIndex` or `Flags`. Returns zero if the field is absent.
    ///
    /// # Errors
    /// The field has another type.
    pub fn index(&self, name: &str) -> Result<u64, DecodeError> {
        match self.get(name) {
            None => Ok(0),
            Some(value) => value.as_u64().ok_or_else(|| self.mismatch(value, name, "uint64")),
        }
    }

    /// Reads a count field, such as `FailuresBeforeCritical`. Negative values become zero.
    ///
    /// # Errors
    /// The field has another type.
    pub fn count(&self, name: &str) -> Result<u32, DecodeError> {
        Ok(u32::try_from(self.integer(name)?.max(0)).unwrap_or(u32::MAX))
    }

    /// A list of strings, empty when absent.
    ///
    /// # Errors
    /// The field has another type.
    pub fn strings(&self, name: &str) -> Result<Vec<String>, DecodeError> {
        match self.get(name) {
            None => Ok(Vec::new()),
            Some(Value::Array(items)) => self.decode_string_items(items, name),
            Some(other) => Err(self.mismatch(other, name, "[]string")),
        }
    }

    /// A map of strings, empty when absent.
    ///
    /// # Errors
    /// The field has another type.
    pub fn string_map(&self, name: &str) -> Result<BTreeMap<String, String>, DecodeError> {
        let text = |value: &Value| match value {
            Value::Null => Ok(String::new()),
            Value::String(text) => Ok(text.clone()),
            other => Err(self.mismatch(other, name, "string")),
        };
        self.map(name, "map[string]string")?
            .map(|(key, value)| Ok((key.clone(), text(value)?)))
            .collect::<Result<_, _>>()
    }

    /// HTTP header values by name, empty when absent.
    ///
    /// # Errors
    /// The field has another type.
    pub fn header(&self, name: &str) -> Result<BTreeMap<String, Vec<String>>, DecodeError> {
        let lines = |value: &Value| match value {
            Value::Array(items) => self.decode_string_items(items, name),
            other => Err(self.mismatch(other, name, "[]string")),
        };
        self.map(name, "map[string][]string")?
            .map(|(key, value)| Ok((key.clone(), lines(value)?)))
            .collect::<Result<_, _>>()
    }

    /// Reads the entries of an object field. Returns no entries if the field is absent.
    ///
    /// # Errors
    /// The field has another type.
    pub fn map(
        &self,
        name: &str,
        go_type: &str,
    ) -> Result<impl Iterator<Item = (&'a String, &'a Value)> + use<'a>, DecodeError> {
        let object = match self.get(name) {
            None => None,
            Some(value) => Some(as_object(value, self.source).ok_or_else(|| self.mismatch(value, name, go_type))?),
        };
        Ok(object.into_iter().flat_map(Map::iter))
    }

    /// Reads a list of objects. In a file, a single object is accepted as a list of one.
    ///
    /// # Errors
    /// The field has another type.
    pub fn list(&self, name: &str, go_type: &str) -> Result<&'a [Value], DecodeError> {
        match (self.get(name), self.source) {
            (None, _) => Ok(&[]),
            (Some(Value::Array(items)), _) => Ok(items),
            (Some(single @ Value::Object(_)), Source::File) => Ok(std::slice::from_ref(single)),
            (Some(other), _) => Err(self.mismatch(other, name, go_type)),
        }
    }

    fn decode_string_items(&self, items: &[Value], name: &str) -> Result<Vec<String>, DecodeError> {
        let text = |item: &Value| match item {
            Value::Null => Ok(String::new()),
            Value::String(text) => Ok(text.clone()),
            other => Err(self.mismatch(other, name, "string")),
        };
        items.iter().map(text).collect()
    }

    /// A duration in nanoseconds, zero when absent.
    ///
    /// # Errors
    /// The field is a string that is not a valid duration.
    pub fn duration(&self, name: &str) -> Result<i64, DecodeError> {
        let Some(value) = self.get(name) else { return Ok(0) };
        parse_nanoseconds(value).map_err(|error| match self.source {
            Source::Http => error,
            Source::File => DecodeError::Shape(format!("{}: invalid duration: {value}: {error}", self.written(name))),
        })
    }
}

/// Returns the value as an object. In files, also unwraps a single-item list, which is how HCL represents a block.
fn as_object(value: &Value, source: Source) -> Option<&Map<String, Value>> {
    match (value, source) {
        (Value::Object(object), _) => Some(object),
        (Value::Array(items), Source::File) if items.len() == 1 => items[0].as_object(),
        _ => None,
    }
}
