//! A set of template values, for functions that would otherwise compare each item of a list with every other.

use std::collections::BTreeMap;

use crate::language::{Value, format_value};

/// Values have no order, so they are grouped by their printed form.
#[derive(Default)]
pub struct ValueSet<'a>(BTreeMap<String, Vec<&'a Value>>);

impl<'a> ValueSet<'a> {
    /// Adds a value. Returns whether it is new.
    pub fn insert(&mut self, value: &'a Value) -> bool {
        let alike = self.0.entry(format_value(value)).or_default();
        let is_new = !alike.contains(&value);
        alike.extend(is_new.then_some(value));
        is_new
    }

    /// Whether the set has an equal value.
    pub fn contains(&self, value: &Value) -> bool {
        self.0.get(&format_value(value)).is_some_and(|alike| alike.contains(&value))
    }
}
