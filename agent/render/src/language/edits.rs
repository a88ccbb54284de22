//! Emulates in-place changes to maps. In Go, a change to a map is visible through every reference to it, but maps here
//! are immutable.
//!
//! A function such as `sprig_set` modifies a copy of the map, which is recorded under the identity of the original.
//! Whenever the evaluator uses a map, it first looks for such a copy. The edits last for one run of the template.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::identity::{MapIdentities, MapIdentity};
use super::value::{DEPTH_MAX, Key, Map, Value, nesting_limit_message};

/// The maximum number of values that one call of `apply_edits_deep` visits. Maps that refer to each other can expand to
/// exponentially many values.
const VISITED_VALUES_MAX: usize = 1_000_000;

/// The current contents of the maps that a run has modified.
#[derive(Default)]
pub struct ModifiedMaps(BTreeMap<MapIdentity, Arc<Map>>);

impl ModifiedMaps {
    /// Sets an entry of `map`.
    ///
    /// # Errors
    /// The value would be nested too deeply.
    pub fn insert(&mut self, map: &Arc<Map>, key: Key, value: Value) -> Result<(), String> {
        self.modifiable(map).insert(key, value)
    }

    /// Removes an entry of `map`.
    pub fn remove(&mut self, map: &Arc<Map>, key: &Key) {
        self.modifiable(map).entries.remove(key);
    }

    fn modifiable(&mut self, map: &Arc<Map>) -> &mut Map {
        Arc::make_mut(self.0.entry(map.identity).or_insert_with(|| Arc::clone(map)))
    }

    /// The latest version of `map`. The maps nested in it are not updated.
    #[must_use]
    pub fn latest<'a>(&'a self, map: &'a Arc<Map>) -> &'a Arc<Map> {
        self.0.get(&map.identity).unwrap_or(map)
    }

    /// If `value` is a map that has been modified, returns its latest version. Otherwise returns `value`.
    #[must_use]
    pub fn apply_edits_shallow(&self, value: Value) -> Value {
        match &value {
            Value::Map(map) if let Some(latest) = self.0.get(&map.identity) => Value::Map(Arc::clone(latest)),
            _ => value,
        }
    }

    /// Returns `value` with every modified map, at any depth, replaced by its latest version.
    ///
    /// # Errors
    /// A map contains itself, or the value is too large.
    pub fn apply_edits_deep(&self, value: Value) -> Result<Value, String> {
        Ok(self.updated(&value, 0, &mut 0)?.unwrap_or(value))
    }

    fn may_affect(&self, maps: MapIdentities) -> bool {
        maps.range().is_some_and(|range| self.0.range(range).next().is_some())
    }

    /// Returns `None` if `value` is up to date.
    fn updated(&self, value: &Value, depth: usize, visits: &mut usize) -> Result<Option<Value>, String> {
        crate::count_work();
        if !self.may_affect(value.map_identities()) {
            return Ok(None);
        }
        *visits += 1;
        if depth > DEPTH_MAX {
            return Err(nesting_limit_message());
        }
        if *visits > VISITED_VALUES_MAX {
            return Err(format!("the modified map has more than {VISITED_VALUES_MAX} values, which is the limit"));
        }
        match value {
            Value::List(items) => {
                let mut copy = None;
                for (place, item) in items.iter().enumerate() {
                    if let Some(item) = self.updated(item, depth + 1, visits)? {
                        copy.get_or_insert_with(|| items.to_vec())[place] = item;
                    }
                }
                Ok(copy.map(Value::list))
            }
            Value::Map(original) => {
                let latest = self.latest(original);
                let mut copy = Arc::clone(latest);
                if self.may_affect(latest.nested_maps) {
                    for (key, item) in &latest.entries {
                        if let Some(item) = self.updated(item, depth + 1, visits)? {
                            Arc::make_mut(&mut copy).insert(key.clone(), item)?;
                        }
                    }
                }
                Ok((!Arc::ptr_eq(&copy, original)).then_some(Value::Map(copy)))
            }
            _ => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_a_nested_map_is_visible_through_its_parent() {
        let printed = crate::tests::render_without_dependencies(concat!(
            "{{ $m := sprig_dict }}{{ range $i := loop 500 }}{{ $k := print $i }}",
            "{{ if not (sprig_hasKey $m $k) }}{{ $_ := sprig_set $m $k (sprig_dict) }}{{ end }}",
            r#"{{ $_ := sprig_set (sprig_get $m $k) "n" (len $m) }}{{ $_ := index $m $k "n" }}{{ end }}"#,
            r#"{{ index $m "41" "n" }} {{ sprig_pick $m "7" | toJSON }}"#,
        ));
        assert_eq!(printed, br#"42 {"7":{"n":8}}"#);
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
