//! In the `lictor` dialect, some filters accept an entry that a map lacks, as in `it.meta.zone | tojson`. An undefined
//! variable is still an error.

use minijinja::Value;
use minijinja::machinery::{Instruction, Instructions};

use crate::config::Dialect;
use crate::error::Result;
use crate::python::{Map, descend, is_list, is_map, items, pairs};

const FILTERS: [&str; 5] = ["tojson", "join", "format", "escape", "e"];

/// Returns `value` with the text that `filter` gives to missing entries.
pub fn fill(dialect: Dialect, filter: &str, value: &Value) -> Result {
    let or_empty = |value: &Value| if value.is_undefined() { "".into() } else { value.clone() };
    match filter {
        _ if dialect != Dialect::Lictor || !FILTERS.contains(&filter) => Ok(value.clone()),
        "tojson" => fill_with_none(value, 0),
        "join" if is_list(value) => Ok(items(value)?.iter().map(or_empty).collect()),
        _ => Ok(or_empty(value)),
    }
}

fn fill_with_none(value: &Value, depth: usize) -> Result {
    let nested = |value: &Value| fill_with_none(value, descend(depth)?);
    if is_list(value) {
        items(value)?.iter().map(nested).collect()
    } else if is_map(value) {
        let entries = pairs(value)?.into_iter().map(|(key, value)| Ok((key, nested(&value)?)));
        entries.collect::<Result<Map>>().map(Value::from_object)
    } else {
        Ok(if value.is_undefined() { ().into() } else { value.clone() })
    }
}

/// Whether the instruction at `position` reads a variable from outside the template, and passes it to such a filter.
pub fn needs_definition(code: &Instructions, position: u32, variable: &str) -> bool {
    use Instruction::*;
    let from = |start: u32| (start..).map_while(|position| code.get(position));
    // The number of values that lie above the variable on the stack.
    let mut above = 0_usize;
    for instruction in from(position + 1) {
        let operands = match instruction {
            Lookup(_) | LoadConst(_) => 0,
            GetAttr(_) => 1,
            GetItem => 2,
            BuildList(Some(items)) => *items,
            BuildMap(entries) | BuildKwargs(entries) => 2 * entries,
            ApplyFilter(name, Some(operands), _) if FILTERS.contains(name) && usize::from(*operands) > above => {
                return !from(0).any(|other| matches!(other, StoreLocal(local) if *local == variable));
            }
            _ => break,
        };
        above = (above + 1).saturating_sub(operands);
    }
    false
}
