//! Watches: blocking queries that run a handler whenever their result changes.
//!
//! A [`Plan`] describes the query, and a [`Handler`] describes the script or HTTP request. Both the agent's `watches`
//! blocks and the `watch` command use these types.

mod handler;
mod plan;
mod progress;

use serde_json::{Map, Value};

pub use handler::{Handler, HttpTarget, Script, ScriptResult, feed};
pub use plan::{Kind, Plan};
pub use progress::WatchState;

/// A watch that the agent runs, from a `watches` block of its configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Watch {
    /// The query to watch.
    pub plan: Plan,
    /// The handler to run on each change.
    pub handler: Handler,
}

impl Watch {
    /// Parses a watch from a configuration file.
    ///
    /// # Errors
    /// A field is missing, unknown or of the wrong type. Messages match Consul's.
    pub fn parse(written: &Value) -> Result<Watch, String> {
        let mut fields = Fields::of(written)?;
        let handler = Handler::take(&mut fields)?;
        let plan = Plan::take(&mut fields)?;
        fields.reject_unknown()?;
        Ok(Watch { plan, handler })
    }
}

/// The fields of a watch block. Reading a field removes it, so the fields that remain at the end are unknown fields.
#[derive(Clone, Debug, Default)]
pub struct Fields(Map<String, Value>);

impl Fields {
    /// The fields of an object.
    ///
    /// # Errors
    /// The value is not an object.
    pub fn of(written: &Value) -> Result<Fields, String> {
        match unwrap_single_item_list(written) {
            Value::Object(fields) => Ok(Fields(fields.clone())),
            _ => Err("a watch must be an object".to_owned()),
        }
    }

    /// Sets a field, for example from a command-line flag.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(name.to_owned(), value.into());
    }

    fn take_string(&mut self, name: &str) -> Result<String, String> {
        match self.0.remove(name).as_ref().map(unwrap_single_item_list) {
            None | Some(Value::Null) => Ok(String::new()),
            Some(Value::String(text)) => Ok(text.clone()),
            Some(_) => Err(format!("Expecting {name} to be a string")),
        }
    }

    fn take_bool(&mut self, name: &str) -> Result<bool, String> {
        match self.0.remove(name).as_ref().map(unwrap_single_item_list) {
            None | Some(Value::Null) => Ok(false),
            Some(Value::Bool(bool)) => Ok(*bool),
            Some(Value::String(text)) => {
                agent_compat::go::parse_bool(text).ok_or_else(|| format!("Expecting {name} to be a boolean"))
            }
            Some(_) => Err(format!("Expecting {name} to be a boolean")),
        }
    }

    /// Reads a list of strings. A single string is accepted as a list.
    fn take_string_list(&mut self, name: &str) -> Result<Option<Vec<String>>, String> {
        let refused = || format!("Expecting {name} to be a list of strings");
        match self.0.remove(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(vec![text])),
            Some(Value::Array(items)) => {
                let texts = items.iter().map(|item| item.as_str().map(str::to_owned).ok_or_else(refused));
                texts.collect::<Result<_, _>>().map(Some)
            }
            Some(_) => Err(refused()),
        }
    }

    fn take_object(&mut self, name: &str) -> Option<Fields> {
        match self.0.remove(name).as_ref().map(unwrap_single_item_list) {
            Some(Value::Object(fields)) => Some(Fields(fields.clone())),
            _ => None,
        }
    }

    /// Rejects any fields that remain after parsing. Reading a field removes it, so the remaining fields are unknown.
    ///
    /// # Errors
    /// Some fields were not read. The message lists them in Consul's format.
    pub fn reject_unknown(&self) -> Result<(), String> {
        let names: Vec<&str> = self.0.keys().map(String::as_str).collect();
        if names.is_empty() { Ok(()) } else { Err(format!("Invalid parameters: [{}]", names.join(" "))) }
    }
}

/// Unwraps a single-item list, which is how HCL 1 represents an object.
fn unwrap_single_item_list(value: &Value) -> &Value {
    match value {
        Value::Array(items) if items.len() == 1 => &items[0],
        other => other,
    }
}
