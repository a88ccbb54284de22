//! Ansible's filters and tests for regular expressions.

use minijinja::value::Tuple;
use minijinja::{State, Value};

use crate::arguments::{Arguments, Function};
use crate::error::{Result, invalid};
use crate::python::pattern::{Match, Search};

pub const FILTERS: &[Function] = &[
    ("regex_replace", &["pattern", "replacement", "ignorecase", "multiline", "count"], replace),
    ("regex_search", &["pattern", "*", "ignorecase", "multiline"], search),
    ("regex_findall", &["pattern", "multiline", "ignorecase"], find_all),
    ("regex_escape", &[], escape),
];

pub const TESTS: &[Function] = &[
    ("match", &["pattern", "ignorecase", "multiline"], |_, call| Ok((match_start(call)? == Some(0)).into())),
    ("search", &["pattern", "ignorecase", "multiline"], |_, call| Ok(match_start(call)?.is_some().into())),
    ("regex", &["pattern", "ignorecase", "multiline"], |_, call| Ok(match_start(call)?.is_some().into())),
];

fn prepare<'a>(call: &Arguments, text: &'a str) -> Result<Search<'a>> {
    Search::new(call.string("pattern")?, text, call.flag("ignorecase", false), call.flag("multiline", false))
}

fn match_start(call: &Arguments) -> Result<Option<usize>> {
    Ok(prepare(call, &call.text()?)?.first().map(|found| found.range.start))
}

fn replace(_: &mut State, call: &Arguments) -> Result {
    let text = call.text()?;
    let count = call.size("count", 0)?;
    let search = prepare(call, &text)?;
    let mut result = String::new();
    let mut copied = 0;
    for found in search.all()?.iter().take(if count == 0 { usize::MAX } else { count }) {
        result += &text[copied..found.range.start];
        expand(call.string_or("replacement", "")?, &search, found, &mut result)?;
        copied = found.range.end;
    }
    Ok((result + &text[copied..]).into())
}

fn expand(mut replacement: &str, search: &Search, found: &Match, result: &mut String) -> Result<()> {
    while let Some((literal, escape)) = replacement.split_once('\\') {
        let (inserted, rest) = match (split_group_name(escape), escape.bytes().next()) {
            (Some((name, rest)), _) => (found.group(search.group_index(name)?).unwrap_or_default(), rest),
            (None, Some(b'n')) => ("\n", &escape[1..]),
            (None, Some(b'r')) => ("\r", &escape[1..]),
            (None, Some(b't')) => ("\t", &escape[1..]),
            (None, Some(b'\\')) => ("\\", &escape[1..]),
            (None, Some(other)) if !other.is_ascii_alphanumeric() => ("\\", escape),
            (None, _) => return Err(invalid("regex_replace: the replacement has an unsupported escape sequence")),
        };
        result.extend([literal, inserted]);
        replacement = rest;
    }
    result.push_str(replacement);
    Ok(())
}

/// Reads `1` or `g<name>` after a backslash. A leading zero or a third digit would be an octal escape.
fn split_group_name(escape: &str) -> Option<(&str, &str)> {
    match escape.bytes().take_while(u8::is_ascii_digit).count() {
        digits @ (1 | 2) if !escape.starts_with('0') => Some(escape.split_at(digits)),
        _ => escape.strip_prefix("g<")?.split_once('>'),
    }
}

fn search(_: &mut State, call: &Arguments) -> Result {
    let text = call.text()?;
    let search = prepare(call, &text)?;
    let Some(found) = search.first() else { return Ok(().into()) };
    let group = |reference: &Value| {
        let name = reference.as_str().and_then(|reference| split_group_name(reference.strip_prefix('\\')?));
        let (name, _) = name.ok_or_else(|| call.error(r"write a group as '\\1' or '\\g<name>'"))?;
        Ok(Value::from(found.group(search.group_index(name)?)))
    };
    if call.rest.is_empty() { Ok(found.group(0).into()) } else { call.rest.iter().map(group).collect() }
}

fn find_all(_: &mut State, call: &Arguments) -> Result {
    let text = call.text()?;
    let search = prepare(call, &text)?;
    let to_item = |found: &Match| {
        let group = |index| Value::from(found.group(index).unwrap_or_default());
        match search.group_count() {
            only @ (0 | 1) => group(only),
            count => Tuple::from(Vec::from_iter((1..=count).map(group))).into(),
        }
    };
    Ok(search.all()?.iter().map(to_item).collect())
}

fn escape(_: &mut State, call: &Arguments) -> Result {
    let mut result = String::new();
    for character in call.text()?.chars() {
        result.extend("\t\n\x0b\x0c\r #$&()*+-.?[\\]^{|}~".contains(character).then_some('\\'));
        result.push(character);
    }
    Ok(result.into())
}
