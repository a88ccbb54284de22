//! Emulates in-place changes to maps. In Go, a change to a map is visible through every reference to it, but maps here
//! are immutable.
//!
//! A function such as `sprig_set` returns a modified copy of a map. The copy is recorded under the identity of the
//! original map. Whenever the evaluator uses a map, it first looks for such a copy. The edits last for one run of the
//! template.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::value::{DEPTH_MAX, Value, nesting_limit_message};

/// The maximum number of values that one call of `apply_edits_deep` visits. Maps that refer to each other can expand to
/// exponentially many values.
const VISITED_VALUES_MAX: usize = 1_000_000;

/// The current contents of the maps that a run has modified.
#[derive(Default)]
pub struct ModifiedMaps(BTreeMap<u64, Value>);

impl ModifiedMaps {
    /// Replaces the map `original` with `modified`. Returns the modified map.
    pub fn replace_map(&mut self, original: &Value, mut modified: Value) -> Value {
        if let (Value::Map(original), Value::Map(map)) = (original, &mut modified) {
            Arc::make_mut(map).identity = original.identity;
            self.0.insert(original.identity.0, modified.clone());
        }
        modified
    }

    /// If `value` is a map that has been modified, returns its latest version. Otherwise returns `value`. Maps nested
    /// in the result are not updated.
    pub fn apply_edits_shallow(&self, value: Value) -> Value {
        match &value {
            Value::Map(map) => self.0.get(&map.identity.0).cloned().unwrap_or(value),
            _ => value,
        }
    }

    /// Returns a copy of `value` in which every modified map, at any depth, is replaced by its latest version.
    ///
    /// # Errors
    /// A map contains itself, or the value is too large.
    pub fn apply_edits_deep(&self, value: &Value) -> Result<Value, String> {
        if self.0.is_empty() { Ok(value.clone()) } else { self.apply_edits_recursively(value, 0, &mut 0) }
    }

    fn apply_edits_recursively(&self, value: &Value, depth: usize, visits: &mut usize) -> Result<Value, String> {
        *visits += 1;
        #[cfg(test)]
        tests::VISITS.set(tests::VISITS.get() + 1);
        if depth > DEPTH_MAX {
            return Err(nesting_limit_message());
        }
        if *visits > VISITED_VALUES_MAX {
            return Err(format!("the modified map has more than {VISITED_VALUES_MAX} values, which is the limit"));
        }
        Ok(match self.apply_edits_shallow(value.clone()) {
            Value::List(items) => {
                let mut current = Vec::with_capacity(items.len());
                for item in items.iter() {
                    current.push(self.apply_edits_recursively(item, depth + 1, visits)?);
                }
                Value::list(current)
            }
            Value::Map(mut map) => {
                for (key, item) in Arc::clone(&map).entries.iter().filter(|(_, item)| item.depth() > 0) {
                    let item = self.apply_edits_recursively(item, depth + 1, visits)?;
                    Arc::make_mut(&mut map).insert(key.clone(), item)?;
                }
                Value::Map(map)
            }
            other => other,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::language::Key;

    thread_local! {
        pub static VISITS: Cell<usize> = const { Cell::new(0) };
    }

    #[test]
    fn filling_a_map_visits_each_entry_a_few_times() {
        let printed = crate::tests::render_without_dependencies(concat!(
            "{{ $m := sprig_dict }}{{ range $i := loop 500 }}{{ $k := print $i }}",
            "{{ if not (sprig_hasKey $m $k) }}{{ $_ := sprig_set $m $k (sprig_dict) }}{{ end }}",
            r#"{{ $_ := sprig_set (sprig_get $m $k) "n" (len $m) }}{{ $_ := index $m $k "n" }}{{ end }}"#,
            r#"{{ index $m "41" "n" }} {{ sprig_pick $m "7" | toJSON }}"#,
        ));
        assert_eq!(printed, br#"42 {"7":{"n":8}}"#);
        assert!(VISITS.get() < 5 * 500, "{}", VISITS.get());
    }

    #[test]
    fn a_modified_copy_shares_most_entries_with_the_original() {
        let Value::List(list) = Value::list([]) else { unreachable!() };
        let entries = (0..5000).map(|key| (Key::Int(key), Value::List(Arc::clone(&list))));
        let Value::Map(original) = Value::map(entries.collect()) else { unreachable!() };
        let mut copy = (*original).clone();
        copy.insert(Key::Int(7), Value::Nil).unwrap();
        assert!(Arc::strong_count(&list) < 5100);
    }
}
