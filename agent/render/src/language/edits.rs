//! Makes immutable maps behave like Go's, which are references.
//!
//! A function such as `sprig_set` returns a modified copy of a map. The copy is recorded under the identity of the
//! original map. Whenever the evaluator uses a map, it first looks for such a copy. The edits last for one run of the
//! template.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::value::{DEPTH_MAX, Value, too_deep_message};

/// The maximum number of values that one lookup visits. The limit is needed because resolving maps that refer to each
/// other can produce exponentially many values.
const VISITED_VALUES_MAX: usize = 1_000_000;

/// The current contents of the maps that a run has modified.
#[derive(Default)]
pub struct ModifiedMaps(BTreeMap<u64, Value>);

impl ModifiedMaps {
    /// Replaces the map `original` with `modified`. Returns the modified map.
    pub fn record(&mut self, original: &Value, mut modified: Value) -> Value {
        if let (Value::Map(original), Value::Map(map)) = (original, &mut modified) {
            Arc::make_mut(map).identity = original.identity;
            self.0.insert(original.identity.0, modified.clone());
        }
        modified
    }

    /// Returns the current contents of a map. Maps nested in the result may be outdated.
    pub fn resolve_shallow(&self, value: Value) -> Value {
        match &value {
            Value::Map(map) => self.0.get(&map.identity.0).cloned().unwrap_or(value),
            _ => value,
        }
    }

    /// Returns a copy of `value` in which every map, at any depth, has its current contents.
    ///
    /// # Errors
    /// A map contains itself, or the value is too large.
    pub fn resolve_deep(&self, value: &Value) -> Result<Value, String> {
        if self.0.is_empty() { Ok(value.clone()) } else { self.visit(value, 0, &mut 0) }
    }

    fn visit(&self, value: &Value, depth: usize, visits: &mut usize) -> Result<Value, String> {
        *visits += 1;
        if depth > DEPTH_MAX {
            return Err(too_deep_message());
        }
        if *visits > VISITED_VALUES_MAX {
            return Err(format!("the modified map has more than {VISITED_VALUES_MAX} values, which is the limit"));
        }
        Ok(match self.resolve_shallow(value.clone()) {
            Value::List(items) => {
                let mut current = Vec::with_capacity(items.len());
                for item in items.iter() {
                    current.push(self.visit(item, depth + 1, visits)?);
                }
                Value::list(current)
            }
            Value::Map(mut map) => {
                for (key, item) in Arc::clone(&map).entries.iter().filter(|(_, item)| item.depth() > 0) {
                    let item = self.visit(item, depth + 1, visits)?;
                    Arc::make_mut(&mut map).insert(key.clone(), item)?;
                }
                Value::Map(map)
            }
            other => other,
        })
    }
}
