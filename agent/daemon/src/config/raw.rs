//! The decoded configuration: one tree of known keys with values of the right type.
//!
//! [`ConfigDocument::decode`] checks a file against [`super::schema`], with Consul's error messages.
//! [`ConfigDocument::merge`] overlays a later document on an earlier document. Defaults and validation are in `build`.

use std::collections::BTreeMap;

use agent_compat::go::error_list;
use serde_json::{Map, Value};

use super::ConfigError;
use super::schema::{self, Key, KeySupport, ValueKind};
use super::unknown_keys::{SourceText, UnknownKey, dotted_name_hint};
use super::unsupported::may_restrict;

/// A type-checked tree of known keys. Names are lowercase, and nulls are omitted.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ConfigDocument {
    members: Map<String, Value>,
    /// The unknown keys that were found inside blocks such as `service`. The schema does not describe the contents of
    /// these blocks.
    ///
    /// Such a block is decoded only after all files are merged, when file names and line numbers are no longer known.
    /// Its unknown keys are therefore recorded earlier, while each file is parsed.
    unknown_keys: Vec<UnknownKey>,
    /// The settings that are ignored because their names contain a dot.
    dotted_keys: Vec<String>,
}

/// The errors in one document.
#[derive(Default)]
struct DecodeErrors {
    /// Type errors.
    type_errors: Vec<String>,
    /// Unknown keys.
    unknown: Vec<String>,
    /// Harmless keys with a dot in their name.
    dotted: Vec<String>,
    /// Advice on how to fix the type errors.
    hints: Vec<String>,
}

impl ConfigDocument {
    /// Validates `value`, which was read from `source`, against the schema.
    ///
    /// # Errors
    /// A value has the wrong type, or a key is unknown. The error lists all type errors or, if there are none, all
    /// unknown keys. The messages match Consul's.
    pub(super) fn decode(source: &str, value: Value) -> Result<ConfigDocument, ConfigError> {
        ConfigDocument::decode_with_source_text(SourceText { name: source, text: "" }, value)
    }

    /// Keeps the known keys of `value` that have the right type.
    pub(super) fn from_known_keys(value: Value) -> ConfigDocument {
        let Value::Object(members) = value else { return ConfigDocument::default() };
        ConfigDocument {
            members: type_check_object("", members, &mut DecodeErrors::default()),
            ..ConfigDocument::default()
        }
    }

    /// Like [`ConfigDocument::decode`], but `source` includes the text that `value` was parsed from, so errors can
    /// include a line number.
    pub(super) fn decode_with_source_text(source: SourceText<'_>, value: Value) -> Result<ConfigDocument, ConfigError> {
        let mut mistakes = DecodeErrors::default();
        let Value::Object(members) = value else {
            return Err(ConfigError::new(format!("failed to parse {}: the document must be an object", source.name)));
        };
        let mut members = type_check_object("", members, &mut mistakes);
        // Normalize single definitions to lists, so that the definitions of all files are concatenated.
        move_definitions_to_plural_key(&mut members, "service", "services");
        move_definitions_to_plural_key(&mut members, "check", "checks");
        move_definitions_to_plural_key(&mut members, "plugin", "plugins");
        move_definitions_to_plural_key(&mut members, "notify", "notify");
        move_definitions_to_plural_key(&mut members, "secret", "secret");
        move_definitions_to_plural_key(&mut members, "discover", "discover");
        move_definitions_to_plural_key(&mut members, "template", "templates");
        move_definitions_to_plural_key(&mut members, "replicate", "replicate");
        let dotted_keys = std::mem::take(&mut mistakes.dotted);
        mistakes.into_result(source)?;
        Ok(ConfigDocument { members, unknown_keys: source.unknown_keys_in_blocks(), dotted_keys })
    }

    /// Sets a value, such as from a flag. The path must be in the schema.
    pub(super) fn set(&mut self, path: &str, value: Value) {
        debug_assert!(schema::find_key(path).is_some(), "unknown key {path}");
        let mut members = &mut self.members;
        let mut names = path.split('.').peekable();
        while let Some(name) = names.next() {
            if names.peek().is_none() {
                members.insert(name.to_owned(), value);
                return;
            }
            let inner = members.entry(name).or_insert_with(|| Value::Object(Map::new()));
            match inner {
                Value::Object(inner) => members = inner,
                _ => return,
            }
        }
    }

    /// Merges `later` into this document: lists are appended, objects are merged, and other values are replaced.
    pub(super) fn merge(&mut self, later: ConfigDocument) {
        merge_objects(&mut self.members, later.members);
        self.unknown_keys.extend(later.unknown_keys);
        self.dotted_keys.extend(later.dotted_keys);
    }

    /// Adds a hint to `error` for each unknown key that may have caused the error. A key qualifies if it appears in the
    /// error message or is probably misspelled.
    pub(super) fn add_hints(&self, mut error: ConfigError) -> ConfigError {
        let causes = self.unknown_keys.iter().filter(|key| key.closest.is_some() || error.message.contains(&key.name));
        let hints: Vec<String> = causes.map(UnknownKey::to_string).collect();
        error.hints.extend(hints);
        error
    }

    /// Returns warnings about keys that are probably misspelled. A valid document can contain such keys, because some
    /// blocks ignore unknown keys.
    pub(super) fn spelling_warnings(&self) -> impl Iterator<Item = String> {
        let dotted = self.dotted_keys.iter().map(|path| format!("key {path:?} is ignored: {}", dotted_name_hint(path)));
        self.unknown_keys.iter().filter(|key| key.closest.is_some()).map(UnknownKey::to_string).chain(dotted)
    }

    /// Whether a key is set, whatever its type.
    pub(super) fn has(&self, path: &str) -> bool {
        self.value(path).is_some()
    }

    /// A key's value, whatever its type.
    pub(super) fn value(&self, path: &str) -> Option<&Value> {
        lookup(&self.members, path)
    }

    fn get(&self, path: &str, kind: ValueKind) -> Option<&Value> {
        debug_assert!(
            schema::find_key(path).is_some_and(|key| key.kind == kind),
            "the configuration schema has no key {path} of type {kind:?}"
        );
        lookup(&self.members, path)
    }

    /// Returns a string, or `None` if unset.
    pub(super) fn text(&self, path: &str) -> Option<&str> {
        self.get(path, ValueKind::Text)?.as_str()
    }

    /// Returns a boolean.
    pub(super) fn bool(&self, path: &str) -> Option<bool> {
        self.get(path, ValueKind::Bool)?.as_bool()
    }

    /// Returns an integer.
    pub(super) fn int(&self, path: &str) -> Option<i64> {
        self.get(path, ValueKind::Int)?.as_i64()
    }

    /// Returns a float.
    pub(super) fn float(&self, path: &str) -> Option<f64> {
        self.get(path, ValueKind::Float)?.as_f64()
    }

    /// Returns an unparsed byte size, or `None` if it is unset or an empty string.
    pub(super) fn raw_size(&self, path: &str) -> Option<&Value> {
        self.get(path, ValueKind::Size).filter(|value| value.as_str() != Some(""))
    }

    /// Returns a list of strings; empty if unset.
    pub(super) fn list(&self, path: &str) -> Vec<String> {
        let items = self.get(path, ValueKind::List).and_then(Value::as_array);
        items.into_iter().flatten().filter_map(|item| item.as_str().map(str::to_owned)).collect()
    }

    /// Returns a map of strings; empty if unset.
    pub(super) fn map(&self, path: &str) -> BTreeMap<String, String> {
        let members = self.get(path, ValueKind::Map).and_then(Value::as_object);
        let pairs = members.into_iter().flatten();
        pairs.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect()
    }

    /// The definitions under `services` or `checks`.
    pub(super) fn definitions(&self, path: &str) -> Vec<Value> {
        match self.get(path, ValueKind::Any) {
            Some(Value::Array(items)) => items.clone(),
            Some(one) => vec![one.clone()],
            None => Vec::new(),
        }
    }

    /// The keys that have no effect and are set to a value other than their default.
    pub(super) fn ignored_keys(&self) -> Vec<&'static str> {
        let set = schema::all().filter(|(_, key)| key.tier == KeySupport::Ignored);
        set.filter(|(path, key)| lookup(&self.members, path).is_some_and(|value| !is_default(value, key)))
            .map(|(path, _)| path)
            .collect()
    }
}

fn lookup<'a>(members: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    match path.split_once('.') {
        None => members.get(path),
        Some((group, rest)) => match members.get(group)? {
            Value::Object(inner) => lookup(inner, rest),
            _ => None,
        },
    }
}

fn is_default(value: &Value, key: &Key) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(bool) => bool.to_string() == key.default,
        Value::Number(number) => number.to_string() == key.default,
        Value::String(text) => text.is_empty() || text == key.default,
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
    }
}

impl DecodeErrors {
    fn into_result(self, source: SourceText<'_>) -> Result<(), ConfigError> {
        let name = source.name;
        if !self.type_errors.is_empty() {
            let mut kinds = self.type_errors;
            kinds.sort();
            let lines: String = kinds.iter().map(|line| format!("\n* {line}")).collect();
            let count = kinds.len();
            let message = format!("failed to parse {name}: {count} error(s) decoding:\n{lines}");
            return Err(ConfigError { hints: self.hints, ..ConfigError::new(message) });
        }
        if !self.unknown.is_empty() {
            let lines: Vec<String> = self.unknown.iter().map(|path| format!("invalid config key {path}")).collect();
            let message = format!("failed to parse {name}: {}", error_list(&lines));
            return Err(ConfigError { hints: source.hints_for_settings(&self.unknown), ..ConfigError::new(message) });
        }
        Ok(())
    }

    fn record_type_error(&mut self, path: &str, wanted: &str, value: &Value) {
        let cure = match schema::is_duration(path) && value.is_number() {
            true => format!(": write it with its unit, such as \"{value}s\""),
            false => String::new(),
        };
        self.type_errors
            .push(format!("'{path}' expected type '{wanted}', got unconvertible type '{}'{cure}", go_type(value)));
    }
}

/// Returns Go's name for the type of a decoded value.
fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "nil",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}

/// Returns the valid fields of the object at `path`, and records the invalid fields in `mistakes`.
fn type_check_object(path: &str, members: Map<String, Value>, mistakes: &mut DecodeErrors) -> Map<String, Value> {
    let mut known = Map::new();
    for (name, value) in members {
        let name_known = name.to_ascii_lowercase();
        let inner = if path.is_empty() { name_known.clone() } else { format!("{path}.{name_known}") };
        // Consul 1.9 to 1.12 advised this setting. It is not in the schema, whose names contain no dot.
        if inner == "telemetry.disable_compat_1.9" {
            continue;
        }
        // A name such as "acl.enabled" matches a path of the schema, but nothing would read it.
        let is_plain = !name.contains('.');
        if is_plain && let Some(key) = schema::find_key(&inner) {
            if let Some(value) = type_check(&inner, key.kind, value, mistakes) {
                known.insert(name_known, value);
            }
        } else if is_plain && schema::has_nested_keys(&inner) {
            if let Some(inner_members) = unwrap_object(&inner, value, mistakes) {
                known.insert(name_known, Value::Object(type_check_object(&inner, inner_members, mistakes)));
            }
        } else if (schema::find_key(&inner).is_some() || schema::has_nested_keys(&inner))
            && !may_restrict(&inner, &value)
        {
            mistakes.dotted.push(inner);
        } else {
            mistakes.unknown.push(if path.is_empty() { name } else { format!("{path}.{name}") });
        }
    }
    known
}

/// Returns an object, unwrapping a single-item list. Returns `None` for null or on error.
fn unwrap_object(path: &str, value: Value, mistakes: &mut DecodeErrors) -> Option<Map<String, Value>> {
    let kind = match unwrap_single_item(value) {
        Value::Object(members) => return Some(members),
        Value::Null => return None,
        Value::Array(items) => {
            if items.len() > 1 && items.iter().all(Value::is_object) {
                let count = items.len();
                mistakes.hints.push(format!(
                    "the file has {count} `{path}` blocks, but only one is allowed. Merge them, or put \
                        them in separate files."
                ));
            }
            "slice"
        }
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int",
        Value::String(_) => "string",
    };
    mistakes.type_errors.push(format!("'{path}' expected a map, got '{kind}'"));
    None
}

/// Type-checks and normalizes a value. Returns `None` for null or on error.
fn type_check(path: &str, kind: ValueKind, value: Value, mistakes: &mut DecodeErrors) -> Option<Value> {
    if value.is_null() {
        return None;
    }
    match kind {
        ValueKind::Text => {
            type_check_scalar(path, "string", value, mistakes, |value| value.is_string().then(|| value.clone()))
        }
        ValueKind::Bool => {
            type_check_scalar(path, "bool", value, mistakes, |value| value.is_boolean().then(|| value.clone()))
        }
        ValueKind::Int => {
            type_check_scalar(path, "int", value, mistakes, |value| truncate_to_int(value).map(Value::from))
        }
        ValueKind::Float => {
            type_check_scalar(path, "float64", value, mistakes, |value| value.is_number().then(|| value.clone()))
        }
        ValueKind::Size => type_check_scalar(path, "string", value, mistakes, |value| match value {
            Value::String(_) => Some(value.clone()),
            number => truncate_to_int(number).map(Value::from),
        }),
        ValueKind::List => type_check_string_list(path, value, mistakes),
        ValueKind::Map => type_check_string_map(path, value, mistakes),
        ValueKind::Any => match value {
            // Wrap a `fleet.*` object in a list, so that each file's block stays separate. Otherwise, merging two files
            // would combine their commands or grants into one object.
            Value::Object(_) if path.starts_with("fleet.") => Some(Value::Array(vec![value])),
            Value::Object(_) | Value::Array(_) => Some(value),
            other => {
                mistakes.type_errors.push(format!("'{path}' expected a map, got '{}'", go_type(&other)));
                None
            }
        },
    }
}

fn type_check_scalar(
    path: &str,
    wanted: &str,
    value: Value,
    mistakes: &mut DecodeErrors,
    convert: impl Fn(&Value) -> Option<Value>,
) -> Option<Value> {
    let value = unwrap_single_item(value);
    let converted = convert(&value);
    if converted.is_none() {
        mistakes.record_type_error(path, wanted, &value);
    }
    converted
}

/// Truncates a number to an `i64`.
fn truncate_to_int(value: &Value) -> Option<i64> {
    let number = value.as_number()?;
    // The cast saturates, which is harmless because no key has a useful value near the limits.
    #[allow(clippy::cast_possible_truncation)]
    number.as_i64().or_else(|| number.as_f64().map(|fraction| fraction as i64))
}

fn type_check_string_list(path: &str, value: Value, mistakes: &mut DecodeErrors) -> Option<Value> {
    let Value::Array(mut items) = value else {
        let kind = if value.is_object() { "map" } else { go_type(&value) };
        mistakes.type_errors.push(format!("'{path}': source data must be an array or slice, got {kind}"));
        return None;
    };
    if path == "shared_ports" {
        items.iter_mut().filter(|item| item.is_number()).for_each(|item| *item = item.to_string().into());
    }
    for (position, item) in items.iter().enumerate().filter(|(_, item)| !item.is_string()) {
        mistakes.record_type_error(&format!("{path}[{position}]"), "string", item);
    }
    Some(Value::Array(items))
}

fn type_check_string_map(path: &str, value: Value, mistakes: &mut DecodeErrors) -> Option<Value> {
    let members = unwrap_object(path, value, mistakes)?;
    for (name, value) in members.iter().filter(|(_, value)| !value.is_string()) {
        mistakes.record_type_error(&format!("{path}[{name}]"), "string", value);
    }
    Some(Value::Object(members))
}

/// Unwraps a single-item list, because HCL 1 represents every object as a list with one item.
fn unwrap_single_item(value: Value) -> Value {
    match value {
        Value::Array(mut items) if items.len() == 1 => items.pop().unwrap_or(Value::Null),
        other => other,
    }
}

/// Moves the definitions under `one` to the end of the list under `many`.
fn move_definitions_to_plural_key(members: &mut Map<String, Value>, one: &str, many: &str) {
    let items: Vec<Value> = [many, one]
        .into_iter()
        .filter_map(|name| members.remove(name))
        .flat_map(|found| match found {
            Value::Array(items) => items,
            object => vec![object],
        })
        .collect();
    if !items.is_empty() {
        members.insert(many.to_owned(), Value::Array(items));
    }
}

fn merge_objects(members: &mut Map<String, Value>, later: Map<String, Value>) {
    for (name, value) in later {
        match (members.get_mut(&name), value) {
            (Some(Value::Object(present)), Value::Object(value)) => merge_objects(present, value),
            (Some(Value::Array(present)), Value::Array(value)) => present.extend(value),
            (_, value) => {
                members.insert(name, value);
            }
        }
    }
}
