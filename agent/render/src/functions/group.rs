//! Functions that search, group and transform lists and maps.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_compat::go::{self, atoi};

use super::arguments::{Arguments, wrong_type};
use super::text::split;
use super::value_set::ValueSet;
use super::{Function, RenderScope, function};
use crate::api_query::{field_text, worst_status};
use crate::language::{FunctionError, Key, Map, ModifiedMaps, Record, Value, format_value};

pub const FUNCTIONS: &[Function] = &[
    // The `AggregatedStatus` method of a service instance's list of health checks.
    function("[].AggregatedStatus", 1, |_, given| {
        let checks = given.list(0)?.iter().map(|check| (field_text(check, "CheckID"), field_text(check, "Status")));
        Ok(Value::from(worst_status(checks)))
    }),
    function("byKey", 1, |_, given| group_by_key(given.list(0)?)),
    function("byMeta", 2, |_, given| group_by_meta(&given.text(0)?, given.list(1)?)),
    function("byPort", 1, |_, given| {
        group_records(given.list(0)?, |record| match record.get("Port").or(record.get("ServicePort")) {
            Some(Value::Int(port)) => vec![Key::Int(*port)],
            _ => Vec::new(),
        })
    }),
    function("byTag", 1, |_, given| {
        group_records(given.list(0)?, |record| match record.get("Tags").or(record.get("ServiceTags")) {
            Some(Value::List(tags)) => tags.iter().filter_map(string_to_map_key).collect(),
            _ => Vec::new(),
        })
    }),
    function("contains", 2, |_, given| Ok(Value::Bool(contains_value(given.value(1), given.value(0))))),
    function("containsAll", 2, |_, given| evaluate_list_membership(given, |found, all| found == all)),
    function("containsAny", 2, |_, given| evaluate_list_membership(given, |found, _| found > 0)),
    function("containsNone", 2, |_, given| evaluate_list_membership(given, |found, _| found == 0)),
    function("containsNotAll", 2, |_, given| evaluate_list_membership(given, |found, all| found < all)),
    function("explode", 1, |_, given| {
        let mut tree = KeyTree::default();
        for pair in given.list(0)? {
            let Value::Record(pair) = pair else { return Err(wrong_type("[]*dependency.KeyPair", pair)) };
            let value = pair.get("Value").cloned().unwrap_or(Value::Nil);
            tree.add(&field_text(&Value::Record(pair.clone()), "Key"), value, "explode")?;
        }
        Ok(tree.into_value())
    }),
    function("explodeMap", 1, |_, given| {
        let mut tree = KeyTree::default();
        for (key, value) in &map_argument(given, 0)?.entries {
            tree.add(&key.name(), value.clone(), "explodeMap")?;
        }
        Ok(tree.into_value())
    }),
    function("in", 2, |_, given| Ok(Value::Bool(contains_value(given.value(0), given.value(1))))),
    function("mergeMap", 2, |scope, given| merge_arguments(scope, given, false)),
    function("mergeMapWithOverride", 2, |scope, given| merge_arguments(scope, given, true)),
    function("splitToMap", 3, |_, given| {
        let items = given.text(0)?;
        let pair = given.text(1)?;
        let text = given.text(2)?;
        let parts = split(text.trim(), &items);
        let entries: BTreeMap<Key, Value> = parts
            .iter()
            .filter_map(|part| part.split_once(&*pair))
            .map(|(key, value)| (Key::from(key), Value::from(value)))
            .collect();
        Ok(Value::map_with_default(entries, Value::from("")))
    }),
];

/// Returns the argument at `place` as a map.
///
/// # Errors
/// The argument is not a map.
pub fn map_argument<'a>(given: &Arguments<'a>, place: usize) -> Result<&'a Arc<Map>, FunctionError> {
    match given.value(place) {
        Value::Map(map) => Ok(map),
        other => Err(wrong_type("map[string]interface {}", other)),
    }
}

fn string_to_map_key(value: &Value) -> Option<Key> {
    if let Value::Text(text) = value { Some(Key::Text(text.clone())) } else { None }
}

/// Groups structs by `keys`. A struct may belong to several groups.
fn group_records(items: &[Value], keys: impl Fn(&Record) -> Vec<Key>) -> Result<Value, FunctionError> {
    let mut groups: BTreeMap<Key, Vec<Value>> = BTreeMap::new();
    for item in items {
        let Value::Record(record) = item else { return Err(wrong_type("a list of services", item)) };
        for key in keys(record) {
            groups.entry(key).or_default().push(item.clone());
        }
    }
    Ok(Value::map_with_default(
        groups.into_iter().map(|(key, items)| (key, Value::list(items))).collect(),
        Value::list([]),
    ))
}

/// Groups KV pairs by the first segment of their keys, and indexes each group by the rest of the key.
fn group_by_key(pairs: &[Value]) -> Result<Value, FunctionError> {
    let mut groups: BTreeMap<Key, BTreeMap<Key, Value>> = BTreeMap::new();
    for pair in pairs {
        let Value::Record(record) = pair else { return Err(wrong_type("[]*dependency.KeyPair", pair)) };
        let key = field_text(pair, "Key");
        let Some((top, rest)) = key.split_once('/').filter(|(_, rest)| !rest.is_empty()) else { continue };
        let values = record.shape.fields.iter().zip(&record.values);
        let values = values.map(|(name, value)| if *name == "Key" { Value::from(rest) } else { value.clone() });
        let shortened = Value::record(record.shape, values.collect());
        groups.entry(Key::from(top)).or_default().insert(Key::from(rest), shortened);
    }
    let empty = Value::map(BTreeMap::new());
    Ok(Value::map_with_default(groups.into_iter().map(|(key, group)| (key, Value::map(group))).collect(), empty))
}

/// Groups instances by the values of the named metadata keys, joined with underscores.
fn group_by_meta(names: &str, instances: &[Value]) -> Result<Value, FunctionError> {
    let mut groups: BTreeMap<Key, Vec<Value>> = BTreeMap::new();
    for instance in instances {
        let meta = match instance {
            Value::Record(record) => record.get("ServiceMeta"),
            other => return Err(wrong_type("[]*dependency.HealthService", other)),
        };
        let of = |name: &str| match meta {
            Some(Value::Map(meta)) => meta.entries.get(&Key::from(name)).filter(|value| value.is_true()),
            _ => None,
        };
        let mut parts = Vec::new();
        for written in names.split(',') {
            let (name, is_number) = written.strip_suffix("|int").map_or((written, false), |name| (name, true));
            let value = of(name).map(format_value);
            let part = match (value, is_number) {
                (value, true) => {
                    let value = value.unwrap_or_else(|| "0".to_owned());
                    let number = atoi(&value).map_err(|reason| format!("cannot parse {value} as number : {reason}"))?;
                    // A minus sign counts toward the padded width, as in Go.
                    format!("{number:05}")
                }
                (Some(value), false) => value,
                (None, false) => format!("_no_{name}_"),
            };
            parts.push(
                part.replace(|letter: char| !letter.is_ascii_alphanumeric() && !matches!(letter, '_' | '-'), "_"),
            );
        }
        groups.entry(Key::from(parts.join("_"))).or_default().push(instance.clone());
    }
    Ok(Value::map_with_default(
        groups.into_iter().map(|(key, items)| (key, Value::list(items))).collect(),
        Value::list([]),
    ))
}

/// Whether a list contains a value, or a string contains a substring. An integer never equals a float.
fn contains_value(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::List(items), part) => items.iter().any(|item| match (item, part) {
            (Value::Int(_), Value::Int(_)) | (Value::Float(_), Value::Float(_)) | (Value::Text(_), Value::Text(_)) => {
                item == part
            }
            _ => false,
        }),
        (Value::Text(whole), Value::Text(part)) => whole.chars().contains(&*part.chars()),
        _ => false,
    }
}

/// Implements `containsAll` and the related functions. Returns `decide(found, total)`. `total` is the length of the
/// first argument, a list, and `found` is how many of its items occur in the second argument.
fn evaluate_list_membership(given: &Arguments<'_>, decide: fn(usize, usize) -> bool) -> Result<Value, FunctionError> {
    let wanted = given.list(0)?;
    let found = match given.value(1) {
        Value::List(items) => {
            let mut present = ValueSet::default();
            let comparable =
                items.iter().filter(|item| matches!(item, Value::Int(_) | Value::Float(_) | Value::Text(_)));
            comparable.for_each(|item| _ = present.insert(item));
            wanted.iter().filter(|item| present.contains(item)).count()
        }
        whole => wanted.iter().filter(|item| contains_value(whole, item)).count(),
    };
    Ok(Value::Bool(decide(found, wanted.len())))
}

/// Merges the other arguments into the first one, which is modified. Nil is an empty map.
///
/// # Errors
/// An argument is not a map.
pub fn merge_arguments(
    scope: &mut RenderScope<'_>,
    given: &Arguments<'_>,
    overrides: bool,
) -> Result<Value, FunctionError> {
    let is_nil = |value: &Value| matches!(value, Value::Absent | Value::Nil);
    let result = if is_nil(given.value(0)) { Value::map(BTreeMap::new()) } else { given.value(0).clone() };
    let into = Arc::clone(map_argument(&Arguments(std::slice::from_ref(&result)), 0)?);
    for place in (1..given.count()).filter(|place| !is_nil(given.value(*place))) {
        merge_maps(&mut scope.edits, &into, map_argument(given, place)?, overrides)?;
    }
    Ok(result)
}

/// Merges `from` into `into`, and nested maps recursively. With `overrides`, every other value of `from` wins, also an
/// empty one. Without it, a value only fills an entry that is missing or empty.
fn merge_maps(edits: &mut ModifiedMaps, into: &Arc<Map>, from: &Map, overrides: bool) -> Result<(), String> {
    for (key, value) in &from.entries {
        let existing = edits.latest(into).entries.get(key).map(|known| edits.apply_edits_shallow(known.clone()));
        match (existing, value) {
            (Some(Value::Map(existing)), Value::Map(value)) => merge_maps(edits, &existing, value, overrides)?,
            (_, Value::Absent | Value::Nil) if !overrides => {}
            (Some(existing), _) if !overrides && existing.is_true() => {}
            _ => edits.insert(into, key.clone(), value.clone())?,
        }
    }
    Ok(())
}

/// The maximum number of path segments in a key. The limit prevents clients that write KV keys from creating
/// arbitrarily deep values.
const KEY_SEGMENTS_MAX: usize = 100;

/// Values nested by the path segments of their keys.
#[derive(Default)]
struct KeyTree(BTreeMap<String, KeyTreeNode>);

enum KeyTreeNode {
    Value(Value),
    Tree(KeyTree),
}

impl KeyTree {
    fn add(&mut self, key: &str, value: Value, function: &str) -> Result<(), FunctionError> {
        if key.matches('/').count() >= KEY_SEGMENTS_MAX {
            return Err(format!(
                "{function}: a key has more than {KEY_SEGMENTS_MAX} path segments, which is the limit"
            )
            .into());
        }
        let mut tree = self;
        let mut rest = key;
        let mut before = key;
        while let Some((top, below)) = rest.split_once('/') {
            match tree.0.entry(top.to_owned()).or_insert_with(|| KeyTreeNode::Tree(KeyTree::default())) {
                KeyTreeNode::Tree(inner) => tree = inner,
                KeyTreeNode::Value(taken) => {
                    let path = go::quote(before);
                    let top = go::quote(top);
                    let taken = go::quote(&format_value(taken));
                    return Err(format!("{function}: not a map: {path}: {top} already has value {taken}").into());
                }
            }
            (before, rest) = (rest, below);
        }
        if !rest.is_empty() {
            tree.0.insert(rest.to_owned(), KeyTreeNode::Value(value));
        }
        Ok(())
    }

    fn into_value(self) -> Value {
        let value = |branch| match branch {
            KeyTreeNode::Value(value) => value,
            KeyTreeNode::Tree(tree) => tree.into_value(),
        };
        Value::map(self.0.into_iter().map(|(name, branch)| (Key::from(name), value(branch))).collect())
    }
}
