//! `scratch`: mutable storage for the duration of one render.

use std::collections::BTreeMap;

use agent_compat::go;

use super::arguments::Arguments;
use super::{Function, RenderScope, function};
use crate::language::{FunctionError, Key, Value};

pub const FUNCTIONS: &[Function] = &[
    function("scratch", 0, |_, _| Ok(Value::Object("scratch"))),
    function("scratch.Get", 1, |scope, given| Ok(scope.scratch.get(&*given.text(0)?).cloned().unwrap_or(Value::Nil))),
    function("scratch.Key", 1, |scope, given| Ok(Value::Bool(scope.scratch.contains_key(&*given.text(0)?)))),
    function("scratch.MapSet", 3, |scope, given| set_in_map(scope, given, true)),
    function("scratch.MapSetX", 3, |scope, given| set_in_map(scope, given, false)),
    function("scratch.MapValues", 1, |scope, given| {
        Ok(match scope.scratch.get(&*given.text(0)?) {
            Some(Value::Map(map)) => Value::list(scope.edits.latest(map).entries.values().cloned()),
            _ => Value::list([]),
        })
    }),
    function("scratch.Set", 2, |scope, given| {
        scope.scratch.insert(given.text(0)?.into_owned(), given.value(1).clone());
        Ok(Value::from(""))
    }),
    function("scratch.SetX", 2, |scope, given| {
        scope.scratch.entry(given.text(0)?.into_owned()).or_insert_with(|| given.value(1).clone());
        Ok(Value::from(""))
    }),
];

fn set_in_map(scope: &mut RenderScope<'_>, given: &Arguments<'_>, replaces: bool) -> Result<Value, FunctionError> {
    let name = given.text(0)?;
    let key = Key::Text(given.bytes(1)?.clone());
    let known = scope.scratch.entry(name.clone().into_owned()).or_insert_with(|| Value::map(BTreeMap::new()));
    let Value::Map(map) = known else {
        return Err(format!("{} is not a map", go::quote(&name)).into());
    };
    if replaces || !scope.edits.latest(map).entries.contains_key(&key) {
        scope.edits.insert(map, key, given.value(2).clone())?;
    }
    Ok(Value::from(""))
}
