//! The behavior of Python's values that templates can observe: printing, operators and methods.

pub mod containers;
pub mod deferred;
pub mod literal;
pub mod operators;
pub mod pattern;
pub mod print;
pub mod strings;

use indexmap::IndexMap;
use minijinja::value::{Rest, ValueKind, ValueOrKwargs};
use minijinja::{Environment, State, Value};
use minijinja_contrib::{globals, pycompat};

use crate::arguments;
use crate::config::Dialect;
use crate::error::{Result, invalid};

pub type Map = IndexMap<Value, Value>;

const DEPTH_MAX: usize = 128;

pub fn register(environment: &mut Environment, dialect: Dialect) {
    operators::register(environment, dialect);
    environment.set_unknown_method_callback(move |state, input, name, values| {
        call_method(state, dialect, input, name, values)
    });
    environment.add_function("joiner", globals::joiner);
    environment.add_function("cycler", |items: Rest<Value>| globals::cycler(items.0));
    let namespace = Value::from_function(minijinja::functions::namespace);
    environment.add_function("namespace", move |state: &mut State, values: Rest<ValueOrKwargs>| {
        let fields = Value::from_object(containers::collect_entries(&values.into_values())?);
        namespace.call(state, &[fields])
    });
}

/// Fails with the name of an undefined value. The result of an inline `if` without `else` counts as defined.
pub fn require_defined(state: &State, value: &Value) -> Result<()> {
    if value.is_undefined() {
        minijinja::filters::bool(state, value)?;
    }
    Ok(())
}

pub fn is_list(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable)
}

/// Whether the value is a group of `groupby`, which is a tuple with named fields.
pub fn is_group(value: &Value) -> bool {
    is_list(value) && value.get_attr("grouper").is_ok_and(|grouper| !grouper.is_undefined())
}

pub fn is_map(value: &Value) -> bool {
    value.kind() == ValueKind::Map
}

pub fn as_float(value: &Value) -> Option<f64> {
    (value.is_number() && !value.is_integer()).then(|| value.clone().try_into().ok()).flatten()
}

pub fn items(value: &Value) -> Result<Vec<Value>> {
    value.try_iter()?.checked().collect()
}

pub fn pairs(value: &Value) -> Result<Vec<(Value, Value)>> {
    let pairs = value.as_object().filter(|_| is_map(value)).and_then(|map| map.try_iter_pairs());
    Ok(pairs.ok_or_else(|| invalid(format!("expected a map, got {}", value.kind())))?.collect())
}

/// Returns the entries of a map, sorted by key if `sort_keys` is set.
pub fn ordered_pairs(value: &Value, sort_keys: bool) -> Result<Vec<(Value, Value)>> {
    let mut pairs = pairs(value)?;
    if sort_keys {
        pairs.sort_by(|left, right| left.0.cmp(&right.0));
    }
    Ok(pairs)
}

/// Reads a map, or a list of pairs.
pub fn entries(value: &Value) -> Result<Vec<(Value, Value)>> {
    let to_pair = |item| <[Value; 2]>::try_from(items(&item)?).map(Into::into).map_err(|_| invalid("expected pairs"));
    if is_map(value) { pairs(value) } else { items(value)?.into_iter().map(to_pair).collect() }
}

/// Returns the next depth of a recursion over a value, which may contain itself.
pub fn descend(depth: usize) -> Result<usize> {
    if depth < DEPTH_MAX { Ok(depth + 1) } else { Err(invalid(format!("a value has more than {DEPTH_MAX} levels"))) }
}

fn call_method(state: &mut State, dialect: Dialect, input: &Value, name: &str, values: &[Value]) -> Result {
    require_defined(state, input)?;
    let methods = match input.kind() {
        ValueKind::Map if name == "update" => return containers::update(input, values),
        ValueKind::Map => containers::MAP_METHODS,
        ValueKind::Seq | ValueKind::Iterable => containers::LIST_METHODS,
        ValueKind::String => strings::METHODS,
        _ => &[],
    };
    if let Some(method) = methods.iter().find(|method| method.0 == name) {
        return arguments::call(method, state, dialect, input, values);
    }
    values.iter().try_for_each(|value| require_defined(state, value))?;
    pycompat::unknown_method_callback(state, input, name, values)
}
