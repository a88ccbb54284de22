//! Reads a configuration block key by key. Keys that remain at the end are reported as unknown.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_compat::go::parse_bool;
use agent_compat::{duration, spelling};
use serde_json::{Map, Value};

/// A configuration block and its path, which is used in error messages.
#[derive(Clone, Debug, Default)]
pub struct ConfigBlock {
    /// The dotted path, such as `template.exec`. Empty for the root.
    path: String,
    keys: Map<String, Value>,
    /// The keys that have been requested, for "did you mean" hints.
    known: Vec<&'static str>,
    /// The first key that was rejected as unknown in the root block or in any nested block.
    rejected: Arc<OnceLock<UnknownKey>>,
}

/// A key that is not a known setting of the block in which it appears.
#[derive(Clone, Debug)]
pub struct UnknownKey {
    /// The dotted path of the block, without labels.
    pub block: String,
    /// The key.
    pub name: String,
    /// The valid key that was probably meant.
    pub closest: Option<&'static str>,
}

impl ConfigBlock {
    /// Creates the root block.
    pub fn new(keys: Map<String, Value>) -> ConfigBlock {
        ConfigBlock { keys, ..ConfigBlock::default() }
    }

    fn child_block(&self, key: &str, keys: Map<String, Value>) -> ConfigBlock {
        ConfigBlock { path: self.full_key_name(key), keys, known: Vec::new(), rejected: Arc::clone(&self.rejected) }
    }

    /// Runs `decode`, and returns the key that `decode` rejected as unknown, if any.
    pub fn find_unknown_key<T>(self, decode: impl FnOnce(ConfigBlock) -> Result<T, String>) -> Option<UnknownKey> {
        let rejected = Arc::clone(&self.rejected);
        decode(self).err().and_then(|_| rejected.get().cloned())
    }

    /// Returns the full name of a key, for error messages.
    pub fn full_key_name(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Removes and returns a value. `null` counts as absent.
    fn take(&mut self, key: &'static str) -> Option<Value> {
        self.known.push(key);
        self.keys.remove(key).filter(|value| !value.is_null())
    }

    fn type_error<T>(&self, key: &str, expected: &str, got: &Value) -> Result<T, String> {
        Err(format!("{} must be {expected}, not {got}", self.full_key_name(key)))
    }

    /// Takes a string. Numbers and booleans are converted to strings.
    ///
    /// # Errors
    /// The value has the wrong type or format.
    pub fn take_string(&mut self, key: &'static str) -> Result<Option<String>, String> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(value @ (Value::Number(_) | Value::Bool(_))) => Ok(Some(value.to_string())),
            Some(other) => self.type_error(key, "a string", &other),
        }
    }

    /// Takes a boolean, which may be quoted.
    ///
    /// # Errors
    /// The value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_bool(&mut self, key: &'static str) -> Result<Option<bool>, String> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::Bool(on)) => Ok(Some(on)),
            Some(Value::String(text)) if parse_bool(&text).is_some() => Ok(parse_bool(&text)),
            Some(other) => self.type_error(key, "true or false", &other),
        }
    }

    /// Takes a non-negative integer, which may be quoted.
    ///
    /// # Errors
    /// The value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_number(&mut self, key: &'static str) -> Result<Option<u64>, String> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::Number(number)) if number.is_u64() => Ok(number.as_u64()),
            Some(Value::String(text)) if text.parse::<u64>().is_ok() => Ok(text.parse().ok()),
            Some(other) => self.type_error(key, "a whole number", &other),
        }
    }

    /// Takes a file mode: an HCL number such as `0644`, or a string of octal digits.
    ///
    /// # Errors
    /// The value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_file_mode(&mut self, key: &'static str) -> Result<Option<u32>, String> {
        let Some(value) = self.take(key) else { return Ok(None) };
        let mode = match &value {
            Value::Number(number) => number.as_u64().and_then(|mode| u32::try_from(mode).ok()),
            Value::String(digits) => u32::from_str_radix(digits.trim_start_matches("0o"), 8).ok(),
            _ => None,
        };
        match mode.filter(|mode| *mode <= 0o7777) {
            Some(mode) => Ok(Some(mode)),
            None => self.type_error(key, "a mode such as 0644", &value),
        }
    }

    /// Takes a file mode from a TOML file. The digits are read as octal, whether or not they are quoted.
    ///
    /// # Errors
    /// The value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_octal_file_mode(&mut self, key: &'static str) -> Result<Option<u32>, String> {
        let Some(digits) = self.take_string(key)?.filter(|digits| !digits.is_empty()) else { return Ok(None) };
        match u32::from_str_radix(digits.trim_start_matches("0o"), 8) {
            Ok(mode) if mode <= 0o7777 => Ok(Some(mode)),
            _ => self.type_error(key, "a mode such as \"0644\"", &Value::String(digits)),
        }
    }

    /// Takes a duration such as `5s`.
    ///
    /// # Errors
    /// The value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_duration(&mut self, key: &'static str) -> Result<Option<Duration>, String> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::Number(number)) if number.as_u64() == Some(0) => Ok(Some(Duration::ZERO)),
            Some(Value::String(text)) => match duration::parse_ms(&text) {
                Ok(ms) => Ok(Some(Duration::from_millis(ms))),
                Err(error) => Err(format!("{}: {error}", self.full_key_name(key))),
            },
            Some(other) => self.type_error(key, "a duration such as \"5s\"", &other),
        }
    }

    /// Takes a list of strings. A single string counts as a one-element list.
    ///
    /// # Errors
    /// The value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_strings(&mut self, key: &'static str) -> Result<Option<Vec<String>>, String> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(vec![text])),
            Some(Value::Array(items)) => {
                let texts: Option<Vec<String>> = items.iter().map(|item| item.as_str().map(str::to_owned)).collect();
                match texts {
                    Some(texts) => Ok(Some(texts)),
                    None => self.type_error(key, "a list of strings", &Value::Array(items)),
                }
            }
            Some(other) => self.type_error(key, "a list of strings", &other),
        }
    }

    /// Takes a nested block. Repeated blocks are merged, and later values win.
    ///
    /// # Errors
    /// The value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_block(&mut self, key: &'static str) -> Result<Option<ConfigBlock>, String> {
        let Some(value) = self.take(key) else { return Ok(None) };
        let mut keys = Map::new();
        for part in block_occurrences(&value) {
            match part {
                Value::Object(part) => merge(&mut keys, part.clone()),
                other => return self.type_error(key, "a block", other),
            }
        }
        Ok(Some(self.child_block(key, keys)))
    }

    /// Takes all blocks with this name.
    ///
    /// # Errors
    /// The value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_blocks(&mut self, key: &'static str) -> Result<Vec<ConfigBlock>, String> {
        let Some(value) = self.take(key) else { return Ok(Vec::new()) };
        let blocks = block_occurrences(&value).iter().map(|part| match part {
            Value::Object(keys) => Ok(self.child_block(key, keys.clone())),
            other => self.type_error(key, "a block", other),
        });
        blocks.collect()
    }

    /// Takes all blocks of the form `name "label" { }`, with their labels.
    ///
    /// # Errors
    /// A block has no label, or the value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_labeled_blocks(&mut self, key: &'static str) -> Result<Vec<(String, ConfigBlock)>, String> {
        let Some(value) = self.take(key) else { return Ok(Vec::new()) };
        let mut found = Vec::new();
        for part in block_occurrences(&value) {
            let Value::Object(labels) = part else { return self.type_error(key, "a block with a name", part) };
            for (label, inner) in labels {
                let mut keys = Map::new();
                for part in block_occurrences(inner) {
                    let Value::Object(part) = part else { return self.type_error(key, "a block with a name", &value) };
                    merge(&mut keys, part.clone());
                }
                found.push((label.clone(), self.child_block(key, keys)));
            }
        }
        Ok(found)
    }

    /// Takes an arbitrary object as JSON text. Returns `{}` if the key is absent.
    ///
    /// # Errors
    /// The value has the wrong type or format, as in [`ConfigBlock::take_string`].
    pub fn take_object_as_json(&mut self, key: &'static str) -> Result<String, String> {
        match self.take(key) {
            None => Ok("{}".to_owned()),
            Some(Value::Array(items)) if items.len() == 1 && items[0].is_object() => Ok(items[0].to_string()),
            Some(value @ Value::Object(_)) => Ok(value.to_string()),
            // `hcl::key_order` has already encoded the object.
            Some(Value::String(json)) if serde_json::from_str::<Value>(&json).is_ok_and(|it| it.is_object()) => {
                Ok(json)
            }
            Some(other) => self.type_error(key, "an object", &other),
        }
    }

    /// Returns whether the key holds a string rather than a block.
    pub(crate) fn holds_string(&self, key: &str) -> bool {
        matches!(self.keys.get(key), Some(Value::String(_)))
    }

    /// The full names of the keys that have not been read.
    pub(crate) fn remaining_keys(&self) -> Vec<String> {
        self.keys.keys().map(|key| self.full_key_name(key)).collect()
    }

    /// Rejects keys that have not been read.
    ///
    /// # Errors
    /// A key is unknown. The message names the first unknown key and suggests a similar known key.
    pub fn finish(self) -> Result<(), String> {
        let Some(key) = self.keys.iter().find(|(_, value)| !value.is_null()).map(|(key, _)| key) else { return Ok(()) };
        let close = spelling::closest(key, self.known.iter().copied());
        self.rejected.get_or_init(|| UnknownKey { block: self.path.clone(), name: key.clone(), closest: close });
        let hint = close.map_or(String::new(), |known| format!("; did you mean {known}?"));
        Err(format!("{} is not a known setting{hint}", self.full_key_name(key)))
    }
}

/// Returns the occurrences of a block. HCL yields an array if a block is repeated.
pub(crate) fn block_occurrences(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        single => std::slice::from_ref(single),
    }
}

/// Merges `more` into `keys`. Blocks are merged, `template` blocks are appended, and other values are replaced.
pub fn merge(keys: &mut Map<String, Value>, more: Map<String, Value>) {
    for (key, value) in more {
        let merged = match (keys.remove(&key), value) {
            (Some(known), value) if key == "template" => {
                Value::Array([block_occurrences(&known).to_vec(), block_occurrences(&value).to_vec()].concat())
            }
            (Some(known), value) if is_block(&known) && is_block(&value) => {
                let mut inner = Map::new();
                for part in block_occurrences(&known).iter().chain(block_occurrences(&value)) {
                    merge(&mut inner, part.as_object().cloned().unwrap_or_default());
                }
                Value::Object(inner)
            }
            (_, value) => value,
        };
        keys.insert(key, merged);
    }
}

fn is_block(value: &Value) -> bool {
    block_occurrences(value).iter().all(Value::is_object)
}
