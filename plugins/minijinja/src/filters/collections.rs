//! Ansible's filters for lists and maps.

use indexmap::IndexSet;
use minijinja::value::Tuple;
use minijinja::{State, Value};

use crate::arguments::{Arguments, Function};
use crate::error::Result;
use crate::python::{Map, descend, is_list, is_map, items, pairs};

pub const FILTERS: &[Function] = &[
    ("combine", &["*", "recursive", "list_merge"], combine),
    ("dict2items", &["key_name", "value_name"], dict2items),
    ("items2dict", &["key_name", "value_name"], items2dict),
    ("extract", &["container", "morekeys"], extract),
    ("flatten", &["levels", "skip_nulls"], |_, call| {
        Ok(flatten(call.input, call.integer("levels", i64::MAX)?, call.flag("skip_nulls", true), 0)?.into())
    }),
    ("product", &["*"], product),
    ("union", &["other"], |_, call| select_members(call, |_, _| true)),
    ("intersect", &["other"], |_, call| select_members(call, |left, right| left && right)),
    ("difference", &["other"], |_, call| select_members(call, |_, right| !right)),
    ("symmetric_difference", &["other"], |_, call| select_members(call, |left, right| left != right)),
];

const PRODUCT_LENGTH_MAX: usize = 100_000;

fn combine(_: &mut State, call: &Arguments) -> Result {
    let operands = Value::from_iter([call.input].into_iter().chain(call.rest).cloned());
    let mut maps = flatten(&operands, 1, true, 0)?.into_iter().rev();
    let last = maps.next().unwrap_or(Value::from_object(Map::new()));
    maps.try_fold(last, |overrides, base| merge(call, &base, &overrides, 0))
}

fn merge(call: &Arguments, base: &Value, overrides: &Value, depth: usize) -> Result {
    let mut result = Map::from_iter(pairs(base)?);
    if base == overrides {
        return Ok(Value::from_object(Map::from_iter(pairs(overrides)?)));
    }
    for (key, new) in pairs(overrides)? {
        let merged = match result.get(&key) {
            Some(old) if is_map(old) && is_map(&new) && call.flag("recursive", false) => {
                merge(call, old, &new, descend(depth)?)?
            }
            Some(old) if is_list(old) && is_list(&new) => merge_lists(call, items(old)?, items(&new)?)?,
            _ => new,
        };
        result.insert(key, merged);
    }
    Ok(Value::from_object(result))
}

fn merge_lists(call: &Arguments, mut old: Vec<Value>, new: Vec<Value>) -> Result {
    let mode = call.string_or("list_merge", "replace")?;
    if mode.ends_with("_rp") {
        old.retain(|item| !new.contains(item));
    }
    Ok(Value::from(match mode {
        "replace" => new,
        "keep" => old,
        "append" | "append_rp" => [old, new].concat(),
        "prepend" | "prepend_rp" => [new, old].concat(),
        _ => return Err(call.error("list_merge must be replace, keep, append, prepend, append_rp or prepend_rp")),
    }))
}

fn dict2items(_: &mut State, call: &Arguments) -> Result {
    let key_name = call.string_or("key_name", "key")?;
    let value_name = call.string_or("value_name", "value")?;
    let to_item = |(key, value)| Value::from_object(Map::from([(key_name.into(), key), (value_name.into(), value)]));
    Ok(pairs(call.input)?.into_iter().map(to_item).collect())
}

fn items2dict(_: &mut State, call: &Arguments) -> Result {
    let key_name = call.string_or("key_name", "key")?;
    let value_name = call.string_or("value_name", "value")?;
    let mut map = Map::new();
    for item in call.items()? {
        let key = item.get_attr(key_name)?;
        let value = item.get_attr(value_name)?;
        if key.is_undefined() || value.is_undefined() {
            return Err(call.error("each item needs the fields that key_name and value_name specify"));
        }
        map.insert(key, value);
    }
    Ok(Value::from_object(map))
}

fn extract(_: &mut State, call: &Arguments) -> Result {
    let keys = match call.optional("morekeys") {
        Some(keys) if is_list(keys) => items(keys)?,
        key => Vec::from_iter(key.cloned()),
    };
    keys.iter().try_fold(call.required("container")?.get_item(call.input)?, |parent, key| parent.get_item(key))
}

fn flatten(list: &Value, levels: i64, skip_nulls: bool, depth: usize) -> Result<Vec<Value>> {
    let mut result = Vec::new();
    for item in items(list)? {
        let is_null = item.is_none() || matches!(item.as_str(), Some("None" | "null"));
        if is_list(&item) && levels > 0 {
            result.extend(flatten(&item, levels - 1, skip_nulls, descend(depth)?)?);
        } else if !(is_null && skip_nulls) {
            result.push(item);
        }
    }
    Ok(result)
}

fn product(_: &mut State, call: &Arguments) -> Result {
    let mut rows = vec![Vec::new()];
    for factor in [call.input].into_iter().chain(call.rest) {
        let factor = items(factor)?;
        if rows.len().saturating_mul(factor.len()) > PRODUCT_LENGTH_MAX {
            return Err(call.error(&format!("the result has more than {PRODUCT_LENGTH_MAX} items")));
        }
        rows = rows.iter().flat_map(|row| factor.chunks(1).map(move |item| [row, item].concat())).collect();
    }
    Ok(rows.into_iter().map(Tuple::from).collect())
}

/// Selects items by whether they are in the input and in the other list. Ansible's order is arbitrary. This one is
/// stable, so that an unchanged file is not written again.
fn select_members(call: &Arguments, is_selected: fn(bool, bool) -> bool) -> Result {
    let left = call.items()?;
    let right = items(call.required("other")?)?;
    if left.iter().chain(&right).all(|item| item.as_str().is_some()) {
        let [left, right] = [left, right].map(IndexSet::<Value>::from_iter);
        let selected = left.union(&right).filter(|item| is_selected(left.contains(*item), right.contains(*item)));
        return Ok(selected.cloned().collect());
    }
    // Equal maps have different hashes if their order differs.
    let mut result = Vec::new();
    for item in left.iter().chain(&right) {
        if is_selected(left.contains(item), right.contains(item)) && !result.contains(item) {
            result.push(item.clone());
        }
    }
    Ok(result.into())
}
