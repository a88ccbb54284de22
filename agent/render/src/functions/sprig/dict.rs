//! Sprig's dictionary functions.

use std::collections::BTreeSet;

use imbl::OrdMap;

use super::super::arguments::{Arguments, wrong_type};
use super::super::group::{map_argument, merge_arguments};
use super::super::{ANY_ARGUMENT_COUNT, Function, function, variadic_function};
use crate::language::{FunctionError, Key, Value, format_value};

pub const FUNCTIONS: &[Function] = &[
    function("deepCopy", 1, |_, given| Ok(deep_copy(given.value(0)))),
    variadic_function("dict", 0, ANY_ARGUMENT_COUNT, |_, given| {
        let pairs = given
            .0
            .chunks(2)
            .map(|pair| (Key::from(format_value(&pair[0])), pair.get(1).cloned().unwrap_or_else(|| Value::from(""))));
        Ok(Value::map(pairs.collect()))
    }),
    variadic_function("dig", 3, ANY_ARGUMENT_COUNT, |scope, given| {
        let last = given.count() - 1;
        let mut found = given.value(last).clone();
        for place in 0..last - 1 {
            let Value::Map(map) = &found else { return Err(wrong_type("map[string]interface {}", &found)) };
            match scope.edits.latest(map).entries.get(&Key::Text(given.bytes(place)?.clone())) {
                Some(value) => found = value.clone(),
                None => return Ok(given.value(last - 1).clone()),
            }
        }
        Ok(found)
    }),
    function("get", 2, |_, given| {
        let found = map_argument(given, 0)?.entries.get(&Key::Text(given.bytes(1)?.clone())).cloned();
        Ok(found.unwrap_or_else(|| Value::from("")))
    }),
    function("hasKey", 2, |_, given| {
        Ok(Value::Bool(map_argument(given, 0)?.entries.contains_key(&Key::Text(given.bytes(1)?.clone()))))
    }),
    variadic_function("keys", 1, ANY_ARGUMENT_COUNT, |_, given| {
        let mut all = Vec::new();
        for place in 0..given.count() {
            all.extend(map_argument(given, place)?.entries.keys().map(Key::value));
        }
        Ok(Value::list(all))
    }),
    variadic_function("merge", 1, ANY_ARGUMENT_COUNT, |scope, given| merge_arguments(scope, given, false)),
    variadic_function("mergeOverwrite", 1, ANY_ARGUMENT_COUNT, |scope, given| merge_arguments(scope, given, true)),
    variadic_function("omit", 1, ANY_ARGUMENT_COUNT, |_, given| {
        let named = named_keys(given)?;
        Ok(filter_by_key(&map_argument(given, 0)?.entries, |key| !named.contains(key)))
    }),
    variadic_function("pick", 1, ANY_ARGUMENT_COUNT, |_, given| {
        let entries = &map_argument(given, 0)?.entries;
        let entry = |key: Key| entries.get(&key).map(|value| (key, value.clone()));
        Ok(Value::map(named_keys(given)?.into_iter().filter_map(entry).collect()))
    }),
    variadic_function("pluck", 1, ANY_ARGUMENT_COUNT, |_, given| {
        let key = Key::Text(given.bytes(0)?.clone());
        let mut found = Vec::new();
        for place in 1..given.count() {
            found.extend(map_argument(given, place)?.entries.get(&key).cloned());
        }
        Ok(Value::list(found))
    }),
    function("set", 3, |scope, given| {
        scope.edits.insert(map_argument(given, 0)?, Key::Text(given.bytes(1)?.clone()), given.value(2).clone())?;
        Ok(given.value(0).clone())
    }),
    function("unset", 2, |scope, given| {
        scope.edits.remove(map_argument(given, 0)?, &Key::Text(given.bytes(1)?.clone()));
        Ok(given.value(0).clone())
    }),
    function("values", 1, |_, given| Ok(Value::list(map_argument(given, 0)?.entries.values().cloned()))),
];

/// The arguments after the first, as keys.
fn named_keys(given: &Arguments<'_>) -> Result<BTreeSet<Key>, FunctionError> {
    Ok(given.strings_starting_at(1)?.into_iter().map(Key::from).collect())
}

/// Copies a value recursively, so that modifying a map in the copy does not affect the original.
fn deep_copy(value: &Value) -> Value {
    match value {
        Value::List(items) => Value::list(items.iter().map(deep_copy)),
        Value::Map(map) => {
            let entries = map.entries.iter().map(|(key, item)| (key.clone(), deep_copy(item)));
            Value::map_with_default(entries.collect(), map.absent.clone())
        }
        other => other.clone(),
    }
}

fn filter_by_key(entries: &OrdMap<Key, Value>, keeps: impl Fn(&Key) -> bool) -> Value {
    Value::map(entries.iter().filter(|(key, _)| keeps(key)).map(|(key, value)| (key.clone(), value.clone())).collect())
}
