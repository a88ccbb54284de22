//! Writes YAML like Go's `yaml.v2`, and reads it with that library's YAML 1.1 rules.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use agent_compat::go::{Notation, format_float, format_time, parse_int_literal, parse_uint_literal};
use agent_compat::sort::CompactSort;
use saphyr_parser::{Event, Parser, ScalarStyle};

use crate::language::{Key, Value, format_value};

/// The preferred line width. Lines are folded at the first space after this column.
const PREFERRED_LINE_WIDTH: usize = 80;

/// The maximum number of values in a document. Aliased values count each time they appear.
const DOCUMENT_VALUES_MAX: usize = 1 << 20;

/// The maximum nesting depth.
const DEPTH_MAX: usize = 100;

/// Encodes a value as YAML, with a trailing newline.
#[must_use]
pub fn write(value: &Value) -> String {
    let mut out = String::new();
    match sorted_entries(value) {
        Some(members) if !members.is_empty() => write_members(&members, 0, &mut out),
        _ => match value {
            Value::List(items) if !items.is_empty() => write_items(items, 0, &mut out),
            value => {
                write_scalar(value, 0, 0, &mut out);
                out.push('\n');
            }
        },
    }
    out
}

/// Returns the entries of a map or the fields of a struct, in `yaml.v2`'s order: numbers within keys sort numerically.
fn sorted_entries(value: &Value) -> Option<Vec<(String, Value)>> {
    match value {
        Value::Map(map) => {
            let name = |key: &Key| match key {
                Key::Int(number) => number.to_string(),
                Key::Text(text) => quoted_key(&text.chars()),
            };
            let mut entries: Vec<(&Key, &Value)> = map.entries.iter().collect();
            entries.compact_sort_by(|(one, _), (other, _)| match (one, other) {
                (Key::Text(one), Key::Text(other)) => natural_cmp(&one.chars(), &other.chars()),
                (one, other) => one.cmp(other),
            });
            Some(entries.into_iter().map(|(key, item)| (name(key), item.clone())).collect())
        }
        Value::Record(record) => {
            let fields = record.shape.fields.iter().zip(&record.values);
            Some(fields.map(|(name, item)| (name.to_lowercase(), item.clone())).collect())
        }
        _ => None,
    }
}

/// Compares strings in natural order: embedded numbers by value, and letters after all other characters.
fn natural_cmp(one: &str, other: &str) -> Ordering {
    let (one, other): (Vec<char>, Vec<char>) = (one.chars().collect(), other.chars().collect());
    let Some(place) = one.iter().zip(&other).position(|(one, other)| one != other) else {
        return one.len().cmp(&other.len());
    };
    let first = one[place];
    let second = other[place];
    match (first.is_alphabetic(), second.is_alphabetic()) {
        (true, true) => return first.cmp(&second),
        (false, true) => return Ordering::Less,
        (true, false) => return Ordering::Greater,
        (false, false) => {}
    }
    let digits = |letters: &[char]| letters[place..].iter().take_while(|letter| letter.is_ascii_digit()).count();
    let number = |letters: &[char], count: usize| {
        let read = |number: u64, digit: &char| {
            number.saturating_mul(10).saturating_add(u64::from(digit.to_digit(10).unwrap_or(0)))
        };
        letters[place..place + count].iter().fold(0, read)
    };
    let before = one[..place].iter().rev().take_while(|letter| letter.is_ascii_digit());
    // A zero that follows a nonzero digit in the same number is significant, so it must not be treated as a leading
    // zero.
    let goes_on = (first == '0' || second == '0') && before.clone().any(|digit| *digit != '0');
    let mine = digits(&one);
    let theirs = digits(&other);
    let value = |letters: &[char], count| {
        let number = number(letters, count);
        if goes_on {
            number.saturating_add(10_u64.saturating_pow(u32::try_from(count).unwrap_or(u32::MAX)))
        } else {
            number
        }
    };
    value(&one, mine).cmp(&value(&other, theirs)).then(mine.cmp(&theirs)).then(first.cmp(&second))
}

fn write_members(members: &[(String, Value)], indent: usize, out: &mut String) {
    for (place, (name, item)) in members.iter().enumerate() {
        // Do not indent the first entry if it continues the current line after a list item's dash.
        if place > 0 || out.is_empty() || out.ends_with('\n') {
            out.push_str(&" ".repeat(indent));
        }
        out.push_str(name);
        out.push(':');
        write_mapping_value(item, indent, out);
    }
}

fn write_mapping_value(item: &Value, indent: usize, out: &mut String) {
    if let Some(inner) = sorted_entries(item).filter(|inner| !inner.is_empty()) {
        out.push('\n');
        return write_members(&inner, indent + 2, out);
    }
    match item {
        // The items of a list within a map are not indented.
        Value::List(items) if !items.is_empty() => {
            out.push('\n');
            write_items(items, indent, out);
        }
        item => {
            out.push(' ');
            let column = out.len() - out.rfind('\n').map_or(0, |place| place + 1);
            write_scalar(item, indent + 2, column, out);
            out.push('\n');
        }
    }
}

fn write_items(items: &[Value], indent: usize, out: &mut String) {
    for (place, item) in items.iter().enumerate() {
        if place > 0 || out.is_empty() || out.ends_with('\n') {
            out.push_str(&" ".repeat(indent));
        }
        out.push_str("- ");
        if let Some(inner) = sorted_entries(item).filter(|inner| !inner.is_empty()) {
            write_members(&inner, indent + 2, out);
            continue;
        }
        match item {
            Value::List(inner) if !inner.is_empty() => write_items(inner, indent + 2, out),
            item => {
                write_scalar(item, indent + 2, indent + 2, out);
                out.push('\n');
            }
        }
    }
}

fn write_scalar(value: &Value, indent: usize, column: usize, out: &mut String) {
    match value {
        Value::Absent | Value::Nil | Value::Object(_) => out.push_str("null"),
        Value::Bool(on) => out.push_str(if *on { "true" } else { "false" }),
        Value::Int(number) => out.push_str(&number.to_string()),
        Value::Uint(number) => out.push_str(&number.to_string()),
        Value::Float(number) if number.is_nan() => out.push_str(".nan"),
        Value::Float(number) if number.is_infinite() => out.push_str(if *number > 0.0 { ".inf" } else { "-.inf" }),
        Value::Float(number) => out.push_str(&format_float(*number, Notation::Shorter, None)),
        Value::Text(text) if text.is_json_number() => out.push_str(&text.chars()),
        Value::Text(text) => write_text(&text.chars(), indent, column, out),
        Value::Time(at) => out.push_str(&format_time(*at, "2006-01-02T15:04:05.999Z07:00")),
        Value::List(_) | Value::Numbers(..) => out.push_str("[]"),
        Value::Map(_) | Value::Record(_) => out.push_str("{}"),
    }
}

/// The quoting style of a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Plain,
    Single,
    Double,
    Literal,
}

fn choose_quoting_style(text: &str, is_key: bool) -> Style {
    let letters: Vec<char> = text.chars().collect();
    let at = |place: usize| letters.get(place).copied();
    let is_space = |letter: Option<char>| letter.is_none_or(|letter| matches!(letter, ' ' | '\t' | '\n' | '\r'));
    let mut is_plain = !text.starts_with("---") && !text.starts_with("...");
    let mut is_odd = false;
    for (place, letter) in letters.iter().enumerate() {
        let indicates = match letter {
            '#' | ',' | '[' | ']' | '{' | '}' | '&' | '*' | '!' | '|' | '>' | '\'' | '"' | '%' | '@' | '`'
                if place == 0 =>
            {
                true
            }
            '-' | '?' if place == 0 => is_space(at(1)),
            ':' => is_space(at(place + 1)),
            '#' => is_space(at(place - 1)),
            _ => false,
        };
        is_plain &= !indicates;
        is_odd |= *letter == '\u{feff}' || letter.is_control() && *letter != '\n';
    }
    let has_lines = text.contains('\n');
    let space_before_line = text.contains(" \n");
    let space_after_line = text.contains("\n ");
    let edge = |letter: Option<&char>| letter.is_some_and(|letter| matches!(letter, ' ' | '\n'));
    is_plain &= !edge(letters.first()) && !edge(letters.last()) && !has_lines;
    if is_odd || space_before_line {
        return Style::Double;
    }
    if has_lines {
        return if is_key || text.ends_with(' ') { Style::Double } else { Style::Literal };
    }
    // Double-quote a string that would otherwise be parsed as another type.
    if !matches!(resolve_plain_scalar(text), Value::Text(_)) || is_base_60_number(text) || is_date(text) {
        return Style::Double;
    }
    match is_plain {
        true => Style::Plain,
        false if space_after_line => Style::Double,
        false => Style::Single,
    }
}

/// Detects base 60 numbers: `1:30` is 90 in YAML 1.1.
fn is_base_60_number(text: &str) -> bool {
    let unsigned = text.trim_start_matches(['+', '-']);
    let mut parts = unsigned.split(':');
    let starts = parts.next().is_some_and(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()));
    let rest: Vec<&str> = parts.collect();
    let is_sixtieth = |part: &&str| {
        let whole = part.split('.').next().unwrap_or_default();
        (1..=2).contains(&whole.len()) && part.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
    };
    starts && !rest.is_empty() && rest.iter().all(is_sixtieth)
}

/// Detects dates such as `2001-01-01`, with or without a time.
fn is_date(text: &str) -> bool {
    let digits = |part: Option<&str>, longest| {
        part.is_some_and(|part| (1..=longest).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit()))
    };
    let day = text.split(['T', 't', ' ']).next().unwrap_or_default();
    let mut parts = day.split('-');
    parts.next().is_some_and(|year| year.len() == 4 && year.bytes().all(|byte| byte.is_ascii_digit()))
        && digits(parts.next(), 2)
        && digits(parts.next(), 2)
        && parts.next().is_none()
}

fn quoted_key(key: &str) -> String {
    let mut out = String::new();
    match choose_quoting_style(key, true) {
        Style::Plain => out.push_str(key),
        Style::Single => out.push_str(&format!("'{}'", key.replace('\'', "''"))),
        Style::Double | Style::Literal => write_double_quoted(key, 0, 0, false, &mut out),
    }
    out
}

fn write_text(text: &str, indent: usize, column: usize, out: &mut String) {
    match choose_quoting_style(text, false) {
        Style::Plain => write_folded(text, indent, column, out),
        Style::Single => {
            out.push('\'');
            write_folded(&text.replace('\'', "''"), indent, column + 1, out);
            out.push('\'');
        }
        Style::Double => write_double_quoted(text, indent, column, true, out),
        Style::Literal => {
            out.push('|');
            if text.starts_with([' ', '\n']) {
                out.push('2');
            }
            out.push_str(match (text.ends_with('\n'), text.ends_with("\n\n") || text == "\n") {
                (false, _) => "-",
                (true, true) => "+",
                (true, false) => "",
            });
            let indent = " ".repeat(indent.max(2));
            let lines = text.strip_suffix('\n').unwrap_or(text);
            for line in lines.split('\n') {
                out.push('\n');
                if !line.is_empty() {
                    out.push_str(&indent);
                    out.push_str(line);
                }
            }
        }
    }
}

/// Writes `text`, folding long lines. A line is folded only past the preferred line width, and only at a space that is
/// not next to another space.
fn write_folded(text: &str, indent: usize, mut column: usize, out: &mut String) {
    let letters: Vec<char> = text.chars().collect();
    for (place, letter) in letters.iter().enumerate() {
        let is_lone = |place: usize| letters.get(place).is_some_and(|letter| *letter != ' ');
        let breaks =
            *letter == ' ' && column > PREFERRED_LINE_WIDTH && place > 0 && is_lone(place - 1) && is_lone(place + 1);
        if breaks {
            out.push('\n');
            out.push_str(&" ".repeat(indent));
            column = indent;
        } else {
            out.push(*letter);
            column += 1;
        }
    }
}

fn write_double_quoted(text: &str, indent: usize, column: usize, may_break: bool, out: &mut String) {
    out.push('"');
    let mut column = column + 1;
    let letters: Vec<char> = text.chars().collect();
    for (place, letter) in letters.iter().enumerate() {
        let written = match letter {
            '"' | '\\' => format!("\\{letter}"),
            '\0' => "\\0".to_owned(),
            '\u{7}' => "\\a".to_owned(),
            '\u{8}' => "\\b".to_owned(),
            '\t' => "\\t".to_owned(),
            '\n' => "\\n".to_owned(),
            '\u{b}' => "\\v".to_owned(),
            '\u{c}' => "\\f".to_owned(),
            '\r' => "\\r".to_owned(),
            '\u{1b}' => "\\e".to_owned(),
            '\u{85}' => "\\N".to_owned(),
            '\u{2028}' => "\\L".to_owned(),
            '\u{2029}' => "\\P".to_owned(),
            '\u{feff}' => "\\uFEFF".to_owned(),
            other if other.is_control() => format!("\\x{:02X}", u32::from(*other)),
            other => other.to_string(),
        };
        let breaks =
            *letter == ' ' && may_break && column > PREFERRED_LINE_WIDTH && place > 0 && place + 1 < letters.len();
        if breaks {
            out.push('\n');
            out.push_str(&" ".repeat(indent));
            column = indent;
            // Escape a space at the start of the new line, because a YAML parser would otherwise drop the space.
            if letters.get(place + 1) == Some(&' ') {
                out.push('\\');
            }
            continue;
        }
        column += written.chars().count();
        out.push_str(&written);
    }
    out.push('"');
}

/// Parses the first document of a YAML string.
///
/// # Errors
/// The YAML is invalid. The message includes the line.
pub fn read(text: &str) -> Result<Value, String> {
    let mut builder = DocumentBuilder::default();
    for event in Parser::new_from_str(text) {
        let (event, at) = event.map_err(|error| {
            let line = error.marker().line();
            format!("yaml: line {line}: {}", error.info())
        })?;
        builder.handle_event(event).map_err(|reason| format!("yaml: line {}: {reason}", at.start.line()))?;
        if let Some(value) = builder.document.take() {
            return Ok(value);
        }
    }
    Ok(Value::Nil)
}

/// A list or map that is being parsed.
enum PartialCollection {
    List(Vec<Value>),
    /// The entries so far, the key awaiting its value, and the values merged with `<<`.
    Map(BTreeMap<Key, Value>, Option<Key>, Vec<Value>),
}

#[derive(Default)]
struct DocumentBuilder {
    open: Vec<(PartialCollection, usize)>,
    anchors: BTreeMap<usize, (Value, usize)>,
    values: usize,
    document: Option<Value>,
}

impl DocumentBuilder {
    fn handle_event(&mut self, event: Event<'_>) -> Result<(), String> {
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_text = style != ScalarStyle::Plain || tag.is_some_and(|tag| tag.suffix == "str");
                let value = if is_text { Value::from(text.as_bytes()) } else { resolve_plain_scalar(&text) };
                self.add(value, anchor, 1)
            }
            Event::Alias(anchor) => {
                let (value, size) = self.anchors.get(&anchor).cloned().ok_or("unknown anchor")?;
                self.add(value, 0, size)
            }
            Event::SequenceStart(anchor, _) => self.open_collection(PartialCollection::List(Vec::new()), anchor),
            Event::MappingStart(anchor, _) => {
                self.open_collection(PartialCollection::Map(BTreeMap::new(), None, Vec::new()), anchor)
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let Some((open, anchor)) = self.open.pop() else { return Ok(()) };
                let value = match open {
                    PartialCollection::List(items) => Value::list(items),
                    PartialCollection::Map(mut entries, _, merged) => {
                        for (key, item) in merged.iter().flat_map(entries_to_merge) {
                            entries.entry(key).or_insert(item);
                        }
                        Value::map(entries)
                    }
                };
                let size = count_nested_values(&value);
                self.values = self.values.saturating_sub(size);
                self.add(value, anchor, size)
            }
            _ => Ok(()),
        }
    }

    fn open_collection(&mut self, open: PartialCollection, anchor: usize) -> Result<(), String> {
        if self.open.len() >= DEPTH_MAX {
            return Err(format!("the document is nested more than {DEPTH_MAX} levels deep"));
        }
        self.open.push((open, anchor));
        Ok(())
    }

    fn add(&mut self, value: Value, anchor: usize, size: usize) -> Result<(), String> {
        self.values += size;
        if self.values > DOCUMENT_VALUES_MAX
            || !crate::language::memory::admit_allocation(self.values * size_of::<Value>())
        {
            return Err(format!("the document has more than {DOCUMENT_VALUES_MAX} values"));
        }
        if anchor > 0 {
            self.anchors.insert(anchor, (value.clone(), size));
        }
        match self.open.last_mut() {
            None => self.document = Some(value),
            Some((PartialCollection::List(items), _)) => items.push(value),
            Some((PartialCollection::Map(entries, waiting, merged), _)) => match waiting.take() {
                None => *waiting = Some(to_map_key(&value)),
                Some(key) if key == Key::from("<<") => merged.push(value),
                Some(key) => _ = entries.insert(key, value),
            },
        }
        Ok(())
    }
}

/// Returns the entries that `<<` merges from a map or a list of maps.
fn entries_to_merge(value: &Value) -> Vec<(Key, Value)> {
    match value {
        Value::Map(map) => map.entries.iter().map(|(key, item)| (key.clone(), item.clone())).collect(),
        Value::List(items) => items.iter().flat_map(entries_to_merge).collect(),
        _ => Vec::new(),
    }
}

/// Counts a value and all values nested in it.
fn count_nested_values(value: &Value) -> usize {
    match value {
        Value::List(items) => 1 + items.iter().map(count_nested_values).sum::<usize>(),
        Value::Map(map) => 1 + map.entries.values().map(count_nested_values).sum::<usize>(),
        _ => 1,
    }
}

fn to_map_key(value: &Value) -> Key {
    match value {
        Value::Int(number) => Key::Int(*number),
        Value::Text(text) => Key::Text(text.clone()),
        other => Key::from(format_value(other)),
    }
}

/// Resolves an unquoted scalar to a typed value.
fn resolve_plain_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Nil,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => return Value::Bool(true),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            return Value::Bool(false);
        }
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => return Value::Float(f64::INFINITY),
        "-.inf" | "-.Inf" | "-.INF" => return Value::Float(f64::NEG_INFINITY),
        ".nan" | ".NaN" | ".NAN" => return Value::Float(f64::NAN),
        _ => {}
    }
    let begins_number = text.starts_with(|letter: char| letter.is_ascii_digit() || matches!(letter, '+' | '-' | '.'));
    if !begins_number {
        return Value::from(text);
    }
    let plain = text.replace('_', "");
    if let Ok(number) = parse_int_literal(&plain) {
        return Value::Int(number);
    }
    if let Ok(number) = parse_uint_literal(&plain) {
        return Value::Uint(number);
    }
    let is_float = plain.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte))
        && plain.bytes().any(|byte| byte.is_ascii_digit());
    match plain.parse() {
        Ok(number) if is_float => Value::Float(number),
        _ => Value::from(text),
    }
}
