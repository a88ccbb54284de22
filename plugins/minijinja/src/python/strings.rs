//! The string methods that minijinja-contrib lacks, or implements differently from Python.

use minijinja::value::Tuple;
use minijinja::{State, Value};

use super::{items, print, require_defined};
use crate::arguments::{Arguments, Function};
use crate::error::Result;

pub const METHODS: &[Function] = &[
    ("ljust", &["width", "fillchar"], |_, call| pad(call, |_, _| 0)),
    ("rjust", &["width", "fillchar"], |_, call| pad(call, |missing, _| missing)),
    ("center", &["width", "fillchar"], center),
    ("zfill", &["width"], zfill),
    ("title", &[], title),
    ("join", &["values"], |state, call| join(state, &items(call.required("values")?)?, &call.text()?)),
    ("split", &["sep", "maxsplit"], split),
    ("rsplit", &["sep", "maxsplit"], rsplit),
    ("splitlines", &["keepends"], |_, call| {
        Ok(lines(&call.text()?, call.flag("keepends", false)).into_iter().collect())
    }),
    ("partition", &["sep"], |_, call| {
        let text = call.text()?;
        let separator = call.string("sep")?;
        Ok(triple(text.split_once(separator).map_or([&text, "", ""], |(left, right)| [left, separator, right])))
    }),
    ("rpartition", &["sep"], |_, call| {
        let text = call.text()?;
        let separator = call.string("sep")?;
        Ok(triple(text.rsplit_once(separator).map_or(["", "", &text], |(left, right)| [left, separator, right])))
    }),
    ("removeprefix", &["prefix"], |_, call| {
        Ok(call.text()?.strip_prefix(call.string("prefix")?).map_or(call.input.clone(), Value::from))
    }),
    ("removesuffix", &["suffix"], |_, call| {
        Ok(call.text()?.strip_suffix(call.string("suffix")?).map_or(call.input.clone(), Value::from))
    }),
];

const LINE_BREAKS: [char; 10] = ['\n', '\r', '\x0b', '\x0c', '\x1c', '\x1d', '\x1e', '\u{85}', '\u{2028}', '\u{2029}'];

pub fn lines(mut text: &str, keep_ends: bool) -> Vec<&str> {
    let mut lines = Vec::new();
    while !text.is_empty() {
        let (end, ending) = text.match_indices(LINE_BREAKS).next().unwrap_or((text.len(), ""));
        let next = end + if text[end..].starts_with("\r\n") { 2 } else { ending.len() };
        lines.push(&text[..if keep_ends { next } else { end }]);
        text = &text[next..];
    }
    lines
}

pub fn join(state: &State, values: &[Value], separator: &str) -> Result {
    let texts = values.iter().map(|value| require_defined(state, value).and_then(|()| print::text(value)));
    Ok(texts.collect::<Result<Vec<_>>>()?.join(separator).into())
}

/// An odd padding puts its extra character on the left only if the width is odd too.
pub fn center(_: &mut State, call: &Arguments) -> Result {
    pad(call, |missing, width| (missing + width % 2) / 2)
}

pub fn split(_: &mut State, call: &Arguments) -> Result {
    let separator = call.optional("sep").map(|_| call.string("sep")).transpose()?;
    minijinja::filters::split(call.input, separator.map(Into::into), Some(call.integer("maxsplit", -1)?))
}

fn rsplit(_: &mut State, call: &Arguments) -> Result {
    let count = usize::try_from(call.integer("maxsplit", -1)?).unwrap_or(usize::MAX).saturating_add(1);
    let parts: Vec<_> = call.text()?.rsplitn(count, call.string("sep")?).map(Value::from).collect();
    Ok(parts.into_iter().rev().collect())
}

fn pad(call: &Arguments, left_share: fn(usize, usize) -> usize) -> Result {
    let text = call.text()?;
    let width = call.size("width", 80)?;
    let fill = call.string_or("fillchar", " ")?;
    let missing = width.saturating_sub(text.chars().count());
    let left = left_share(missing, width);
    Ok(format!("{}{text}{}", fill.repeat(left), fill.repeat(missing - left)).into())
}

fn zfill(_: &mut State, call: &Arguments) -> Result {
    let text = call.text()?;
    let (sign, digits) = text.split_at(text.starts_with(['+', '-']).into());
    Ok([sign, &"0".repeat(call.size("width", 0)?.saturating_sub(text.chars().count())), digits].concat().into())
}

/// Unlike the filter `title`, the method starts a word after every character that is not a letter.
fn title(state: &mut State, call: &Arguments) -> Result {
    let text = call.text()?;
    let words = text.split_inclusive(|character: char| !character.is_lowercase() && !character.is_uppercase());
    let words = words.map(|word| state.apply_filter("capitalize", &[word.into()])).collect::<Result<Vec<_>>>()?;
    join(state, &words, "")
}

fn triple(parts: [&str; 3]) -> Value {
    Tuple::from(parts.map(Value::from).to_vec()).into()
}
