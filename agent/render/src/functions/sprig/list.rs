//! Sprig's list functions.

use std::collections::BTreeMap;

use super::super::text::{SPLIT_PART_OVERHEAD_BYTES, join_strings};
use super::super::value_set::ValueSet;
use super::super::{ANY_ARGUMENT_COUNT, Function, function, variadic_function};
use super::convert::to_integer;
use crate::language::{FunctionError, Key, Value, format_value, memory};

/// The maximum length of a generated list.
const ITEMS_MAX: i64 = 1 << 20;

pub const FUNCTIONS: &[Function] = &[
    function("append", 2, |_, given| Ok(Value::list(given.existing_list(0)?.iter().chain([given.value(1)]).cloned()))),
    function("chunk", 2, |_, given| {
        let size = usize::try_from(given.integer(0)?).ok().filter(|size| *size > 0);
        let size = size.ok_or("the size of a chunk must be positive")?;
        Ok(Value::list(given.existing_list(1)?.chunks(size).map(|part| Value::list(part.iter().cloned()))))
    }),
    function("compact", 1, |_, given| {
        Ok(Value::list(given.existing_list(0)?.iter().filter(|item| item.is_true()).cloned()))
    }),
    variadic_function("concat", 0, ANY_ARGUMENT_COUNT, |_, given| {
        let mut all = Vec::new();
        for place in 0..given.count() {
            all.extend_from_slice(given.existing_list(place)?);
        }
        Ok(Value::list(all))
    }),
    function("first", 1, |_, given| Ok(given.existing_list(0)?.first().cloned().unwrap_or(Value::Nil))),
    function("has", 2, |_, given| Ok(Value::Bool(given.list(1)?.contains(given.value(0))))),
    function("initial", 1, |_, given| {
        Ok(Value::list(given.existing_list(0)?.split_last().map_or(&[][..], |(_, rest)| rest).iter().cloned()))
    }),
    function("join", 2, |_, given| {
        let items: Vec<Value> = to_strings(given.value(1)).map(Value::from).collect();
        Ok(Value::from(join_strings(&items, given.text(0)?.as_bytes())?))
    }),
    function("last", 1, |_, given| Ok(given.existing_list(0)?.last().cloned().unwrap_or(Value::Nil))),
    variadic_function("list", 0, ANY_ARGUMENT_COUNT, |_, given| Ok(Value::list(given.0.iter().cloned()))),
    function("prepend", 2, |_, given| {
        Ok(Value::list([given.value(1)].into_iter().chain(given.existing_list(0)?).cloned()))
    }),
    function("rest", 1, |_, given| Ok(Value::list(given.existing_list(0)?.iter().skip(1).cloned()))),
    function("reverse", 1, |_, given| Ok(Value::list(given.existing_list(0)?.iter().rev().cloned()))),
    variadic_function("seq", 0, 3, |_, given| {
        let number = |place| given.integer(place);
        let (start, end, step) = match given.count() {
            0 => return Ok(Value::from("")),
            1 => (1, number(0)?, if number(0)? < 1 { -1 } else { 1 }),
            2 => (number(0)?, number(1)?, if number(1)? < number(0)? { -1 } else { 1 }),
            _ => (number(0)?, number(2)?, number(1)?),
        };
        if step < 0 && end >= start {
            return Ok(Value::from(""));
        }
        let end = if step < 0 { end.saturating_sub(1) } else { end.saturating_add(1) };
        Ok(Value::from(range_with_step(start, end, step)?.iter().map(format_value).collect::<Vec<_>>().join(" ")))
    }),
    variadic_function("slice", 1, 3, |_, given| {
        let items = given.existing_list(0)?;
        if items.is_empty() {
            return Ok(Value::list([]));
        }
        let bound = |place: usize, otherwise: usize| match place < given.count() {
            true => usize::try_from(to_integer(given.value(place))).unwrap_or(usize::MAX),
            false => otherwise,
        };
        let part = items.get(bound(1, 0)..bound(2, items.len())).ok_or("slice index out of range")?;
        Ok(Value::list(part.iter().cloned()))
    }),
    function("sortAlpha", 1, |_, given| {
        let mut items: Vec<String> = to_strings(given.value(0)).collect();
        items.sort();
        Ok(Value::string_list(items))
    }),
    function("split", 2, |_, given| {
        let separator = given.text(0)?;
        let text = given.text(1)?;
        numbered_parts(split_at_most(&text, &separator, usize::MAX))
    }),
    function("splitList", 2, |_, given| {
        Ok(Value::string_list(split_at_most(&given.text(1)?, &given.text(0)?, usize::MAX)))
    }),
    function("splitn", 3, |_, given| {
        let separator = given.text(0)?;
        let most = given.integer(1)?;
        let text = given.text(2)?;
        numbered_parts(split_at_most(&text, &separator, usize::try_from(most).unwrap_or(usize::MAX)))
    }),
    function("toStrings", 1, |_, given| Ok(Value::string_list(to_strings(given.value(0))))),
    variadic_function("tuple", 0, ANY_ARGUMENT_COUNT, |_, given| Ok(Value::list(given.0.iter().cloned()))),
    function("uniq", 1, |_, given| {
        let mut seen = ValueSet::default();
        Ok(Value::list(given.existing_list(0)?.iter().filter(|item| seen.insert(item)).cloned()))
    }),
    function("until", 1, |_, given| {
        let end = given.integer(0)?;
        Ok(Value::list(range_with_step(0, end, if end < 0 { -1 } else { 1 })?))
    }),
    function("untilStep", 3, |_, given| {
        Ok(Value::list(range_with_step(given.integer(0)?, given.integer(1)?, given.integer(2)?)?))
    }),
    variadic_function("without", 1, ANY_ARGUMENT_COUNT, |_, given| {
        let unwanted = &given.0[1..];
        Ok(Value::list(given.existing_list(0)?.iter().filter(|item| !unwanted.contains(item)).cloned()))
    }),
];

/// Prints the items of a list, or any other value as the only item. Nil is left out.
fn to_strings(value: &Value) -> impl Iterator<Item = String> {
    let items: &[Value] = if let Value::List(items) = value { items } else { std::slice::from_ref(value) };
    items.iter().filter(|item| !matches!(item, Value::Absent | Value::Nil)).map(format_value)
}

/// Splits a string into at most `most` parts. The last part contains the rest of the string. With an empty separator,
/// the string is split into characters.
fn split_at_most<'t>(text: &'t str, separator: &'t str, most: usize) -> impl Iterator<Item = &'t str> {
    // With an empty separator, `splitn` also yields an empty part before the first character and after the last. Leave
    // out both parts.
    let (most, skipped) = if separator.is_empty() { (most.min(text.chars().count()) + 1, 1) } else { (most, 0) };
    text.splitn(most, separator).skip(skipped)
}

/// Builds a map of the parts with the keys `_0`, `_1` and so on.
fn numbered_parts<'t>(parts: impl Iterator<Item = &'t str>) -> Result<Value, FunctionError> {
    let mut named = BTreeMap::new();
    for (place, part) in
        parts.enumerate().take_while(|(place, _)| memory::admit_allocation(place * SPLIT_PART_OVERHEAD_BYTES))
    {
        if place as i64 >= ITEMS_MAX {
            return Err(format!("cannot create a dictionary with more than {ITEMS_MAX} entries").into());
        }
        named.insert(Key::from(format!("_{place}")), Value::from(part));
    }
    Ok(Value::map_with_default(named, Value::from("")))
}

/// Returns the numbers from `start` up to but excluding `end`.
///
/// # Errors
/// The list would be too long.
pub fn range_with_step(start: i64, end: i64, step: i64) -> Result<Vec<Value>, FunctionError> {
    if step == 0 || start == end || (end > start) != (step > 0) {
        return Ok(Vec::new());
    }
    let count = (i128::from(end) - i128::from(start)).abs() / i128::from(step).abs();
    if count > i128::from(ITEMS_MAX) {
        return Err(format!("cannot create a list of more than {ITEMS_MAX} numbers").into());
    }
    if !memory::admit_allocation(count as usize * SPLIT_PART_OVERHEAD_BYTES) {
        return Ok(Vec::new());
    }
    let next = |number: &i64| number.checked_add(step).filter(|next| if step > 0 { *next < end } else { *next > end });
    Ok(std::iter::successors(Some(start), next).map(Value::Int).collect())
}
