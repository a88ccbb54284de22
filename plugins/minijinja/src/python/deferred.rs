//! An entry of a list or map that is computed when it is first read. Only [`super::containers`] resolves such entries.

use std::sync::LazyLock;

use minijinja::Value;
use minijinja::value::Object;

use crate::error::Result;

#[derive(Debug)]
struct Entry(LazyLock<Value, Box<dyn FnOnce() -> Value + Send>>);

impl Object for Entry {}

pub fn defer(compute: impl FnOnce() -> Result + Send + 'static) -> Value {
    Value::from_object(Entry(LazyLock::new(Box::new(|| compute().unwrap_or_else(Value::from)))))
}

pub fn resolve(value: &Value) -> Value {
    value.downcast_object_ref::<Entry>().map_or(value, |entry| &entry.0).clone()
}
