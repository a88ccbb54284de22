//! Lists and maps that a template can change, as in `ports.append(80)`. minijinja's own are immutable, so a value is
//! converted when it is assigned. From then on, all its names share it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use minijinja::value::{Enumerator, Object, ObjectRepr, Tuple};
use minijinja::{State, Value};

use super::deferred::resolve;
use super::{Map, descend, entries, is_group, is_list, items, pairs};
use crate::arguments::{Arguments, Function};
use crate::error::{Result, invalid};

pub const MUTATING_METHODS: &[&str] =
    &["append", "extend", "insert", "pop", "remove", "reverse", "sort", "update", "setdefault", "__setitem__"];

pub const LIST_METHODS: &[Function] = &[
    ("append", &["value"], |_, call| insert(call, i64::MAX, &[call.required("value")?.clone()])),
    ("extend", &["values"], |_, call| insert(call, i64::MAX, &items(call.required("values")?)?)),
    ("insert", &["index", "value"], |_, call| {
        insert(call, call.integer("index", 0)?, &[call.required("value")?.clone()])
    }),
    ("pop", &["index"], |_, call| remove(call, call.integer("index", -1)?)),
    ("remove", &["value"], |_, call| remove(call, position(call)?).map(|_| ().into())),
    ("index", &["value"], |_, call| Ok(position(call)?.into())),
    ("copy", &[], |_, call| Ok(call.items()?.into())),
    ("reverse", &[], |_, call| replace_items(call, call.items()?.into_iter().rev().collect())),
    ("sort", &["reverse"], sort),
];

pub const MAP_METHODS: &[Function] = &[
    ("get", &["key", "default"], |_, call| Ok(find(call)?.or(call.get("default").cloned()).unwrap_or(().into()))),
    ("copy", &[], |_, call| Ok(Value::from_object(Map::from_iter(pairs(call.input)?)))),
    ("setdefault", &["key", "value"], |_, call| find(call)?.map_or_else(|| set(call), Ok)),
    ("__setitem__", &["key", "value"], |_, call| set(call).map(|_| ().into())),
    ("pop", &["key", "default"], |_, call| {
        let removed = shared::<Map>(call.input)?.lock().shift_remove(key(call.required("key")?)?);
        removed
            .as_ref()
            .map(resolve)
            .or(call.get("default").cloned())
            .ok_or_else(|| call.error("the map does not have this key"))
    }),
];

pub fn to_mutable(value: &Value) -> Result {
    convert(value, 0)
}

pub fn update(map: &Value, arguments: &[Value]) -> Result {
    let entries = collect_entries(arguments)?;
    shared::<Map>(map)?.lock().extend(entries);
    Ok(().into())
}

/// Merges arguments as Python's `dict` does, and makes the values mutable.
pub fn collect_entries(arguments: &[Value]) -> Result<Map> {
    let mut map = Map::new();
    for argument in arguments {
        if argument.is_undefined() {
            return Err(invalid("expected a map, got an undefined value"));
        }
        for (name, value) in entries(argument)? {
            map.insert(key(&name)?.clone(), to_mutable(&value)?);
        }
    }
    Ok(map)
}

#[derive(Debug)]
struct Shared<T>(Mutex<T>);

impl<T> Shared<T> {
    /// Other lists and maps must not be read while the guard exists, because they may contain this one. Resolving
    /// a deferred entry is safe, because it reads its own copies.
    fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Object for Shared<Vec<Value>> {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Seq
    }

    fn get_value(self: &Arc<Self>, index: &Value) -> Option<Value> {
        self.lock().get(index.as_usize()?).map(resolve)
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        // As in Python, a loop sees the changes that its body makes.
        Enumerator::Iter(Box::new(Cursor { list: self.clone(), index: 0 }))
    }
}

struct Cursor {
    list: Arc<Shared<Vec<Value>>>,
    index: usize,
}

impl Iterator for Cursor {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        self.list.lock().get(self.index).map(resolve).inspect(|_| self.index += 1)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining = self.list.lock().len().saturating_sub(self.index);
        (remaining, Some(remaining))
    }
}

impl Object for Shared<Map> {
    fn get_value(self: &Arc<Self>, name: &Value) -> Option<Value> {
        self.lock().get(key(name).ok()?).map(resolve)
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Values(self.lock().keys().cloned().collect())
    }

    fn enumerator_len(self: &Arc<Self>) -> Option<usize> {
        Some(self.lock().len())
    }
}

fn convert(value: &Value, depth: usize) -> Result {
    let nested = |value: &Value| convert(value, descend(depth)?);
    if let Some(map) = value.downcast_object_ref::<Map>() {
        let map = map.iter().map(|(key, value)| Ok((key.clone(), nested(value)?))).collect::<Result<Map>>()?;
        return Ok(Value::from_object(Shared(Mutex::new(map))));
    }
    if !is_list(value) || is_group(value) || value.downcast_object_ref::<Shared<Vec<Value>>>().is_some() {
        return Ok(value.clone());
    }
    let items = items(value)?.iter().map(nested).collect::<Result<Vec<_>>>()?;
    Ok(if value.is_tuple() { Tuple::from(items).into() } else { Value::from_object(Shared(Mutex::new(items))) })
}

/// Also converts a value that was never assigned, as in `name.split(".").pop()`.
fn shared<T: 'static>(value: &Value) -> Result<Arc<Shared<T>>> {
    to_mutable(value)?.downcast_object().ok_or_else(|| invalid("this value is read-only: change a copy() of it"))
}

fn key(value: &Value) -> Result<&Value> {
    let is_scalar = |value: &Value| value.as_object().is_none();
    let is_key = is_scalar(value) || (value.is_tuple() && items(value)?.iter().all(is_scalar));
    if is_key { Ok(value) } else { Err(invalid("a list or map cannot be a key")) }
}

fn find(call: &Arguments) -> Result<Option<Value>> {
    Ok(Some(call.input.get_item(call.required("key")?)?).filter(|value| !value.is_undefined()))
}

fn set(call: &Arguments) -> Result {
    let value = to_mutable(call.get("value").unwrap_or(&().into()))?;
    shared::<Map>(call.input)?.lock().insert(key(call.required("key")?)?.clone(), value.clone());
    Ok(value)
}

fn insert(call: &Arguments, index: i64, values: &[Value]) -> Result {
    let values = values.iter().map(to_mutable).collect::<Result<Vec<_>>>()?;
    let list = shared::<Vec<Value>>(call.input)?;
    let length = list.lock().len() as i64;
    let index = if index < 0 { index + length } else { index }.clamp(0, length) as usize;
    list.lock().splice(index..index, values);
    Ok(().into())
}

fn remove(call: &Arguments, index: i64) -> Result {
    let list = shared::<Vec<Value>>(call.input)?;
    let length = list.lock().len() as i64;
    if !(-length..length).contains(&index) {
        return Err(call.error("the index is out of range"));
    }
    Ok(resolve(&list.lock().remove(index.rem_euclid(length) as usize)))
}

fn position(call: &Arguments) -> Result<i64> {
    let wanted = call.required("value")?;
    let position = call.input.try_iter()?.position(|item| item == *wanted);
    Ok(position.ok_or_else(|| call.error("the value is not in the list"))? as i64)
}

fn sort(state: &mut State, call: &Arguments) -> Result {
    let options = [("case_sensitive", Value::from(true)), ("reverse", call.flag("reverse", false).into())];
    replace_items(call, items(&minijinja::filters::sort(state, call.input.clone(), options.into_iter().collect())?)?)
}

fn replace_items(call: &Arguments, items: Vec<Value>) -> Result {
    *shared::<Vec<Value>>(call.input)?.lock() = items;
    Ok(().into())
}
