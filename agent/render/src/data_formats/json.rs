//! Values as JSON, as Go's `encoding/json` reads and writes it.

use std::collections::BTreeMap;

use agent_compat::go::{self, Notation, format_float};

use crate::language::{Key, Value, memory};

/// JSON output options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Style {
    /// Whether to put each element on its own line, indented by two spaces.
    pub is_pretty: bool,
    /// Whether to escape `<`, `>` and `&`, for embedding in HTML.
    pub escapes_html: bool,
}

impl Style {
    /// Matches Go's `Marshal`.
    pub const COMPACT: Style = Style { is_pretty: false, escapes_html: true };
    /// Matches Go's `MarshalIndent`.
    pub(crate) const PRETTY: Style = Style { is_pretty: true, escapes_html: true };
}

/// Encodes a value as JSON.
///
/// # Errors
/// The value contains NaN or an infinity.
pub fn write(value: &Value, style: Style) -> Result<String, String> {
    let mut writer = Writer { style, depth: 0, out: String::new() };
    writer.write_value(value)?;
    Ok(writer.out)
}

struct Writer {
    style: Style,
    depth: usize,
    out: String,
}

impl Writer {
    fn write_value(&mut self, value: &Value) -> Result<(), String> {
        match value {
            Value::Absent | Value::Nil | Value::Object(_) => self.out.push_str("null"),
            Value::Bool(on) => self.out.push_str(if *on { "true" } else { "false" }),
            Value::Int(number) => self.out.push_str(&number.to_string()),
            Value::Uint(number) => self.out.push_str(&number.to_string()),
            Value::Float(number) => self.out.push_str(&format_json_float(*number)?),
            Value::Text(text) if text.is_json_number() => self.out.push_str(&text.chars()),
            Value::Text(text) => self.write_quoted_string(&text.chars()),
            Value::Time(at) => self.write_quoted_string(&go::format_time(*at, "2006-01-02T15:04:05.999Z07:00")),
            Value::List(items) => self.write_delimited_items('[', ']', items.iter(), Self::write_value)?,
            Value::Numbers(start, end) => {
                self.write_delimited_items('[', ']', (*start..*end).take(1 << 20), |writer, number| {
                    writer.write_value(&Value::Int(number))
                })?;
            }
            Value::Map(map) => self.write_delimited_items('{', '}', map.entries.iter(), |writer, (key, item)| {
                writer.write_quoted_string(&key.name());
                writer.write_member_value(item)
            })?,
            Value::Record(record) => {
                let members = record.shape.fields.iter().zip(&record.values);
                self.write_delimited_items('{', '}', members, |writer, (name, item)| {
                    writer.write_quoted_string(name);
                    writer.write_member_value(item)
                })?;
            }
        }
        Ok(())
    }

    /// Writes the colon that follows a field name, and then the field's value.
    fn write_member_value(&mut self, item: &Value) -> Result<(), String> {
        self.out.push_str(if self.style.is_pretty { ": " } else { ":" });
        self.write_value(item)
    }

    fn write_delimited_items<I>(
        &mut self,
        open: char,
        close: char,
        items: impl Iterator<Item = I>,
        mut each: impl FnMut(&mut Self, I) -> Result<(), String>,
    ) -> Result<(), String> {
        self.out.push(open);
        self.depth += 1;
        let mut any = false;
        for item in items {
            if any {
                self.out.push(',');
            }
            any = true;
            self.new_line();
            each(self, item)?;
        }
        self.depth -= 1;
        if any {
            self.new_line();
        }
        self.out.push(close);
        Ok(())
    }

    fn new_line(&mut self) {
        if self.style.is_pretty {
            self.out.push('\n');
            self.out.extend(std::iter::repeat_n("  ", self.depth));
        }
    }

    fn write_quoted_string(&mut self, text: &str) {
        self.out.push('"');
        for letter in text.chars() {
            match letter {
                '"' | '\\' => self.out.extend(['\\', letter]),
                '\u{8}' => self.out.push_str("\\b"),
                '\u{c}' => self.out.push_str("\\f"),
                '\n' => self.out.push_str("\\n"),
                '\r' => self.out.push_str("\\r"),
                '\t' => self.out.push_str("\\t"),
                '<' | '>' | '&' if self.style.escapes_html => self.write_unicode_escape(letter),
                '\0'..='\u{1f}' | '\u{2028}' | '\u{2029}' => self.write_unicode_escape(letter),
                other => self.out.push(other),
            }
        }
        self.out.push('"');
    }

    fn write_unicode_escape(&mut self, letter: char) {
        self.out.push_str(&format!("\\u{:04x}", u32::from(letter)));
    }
}

/// Formats a number like JavaScript: with an exponent only if it is very large or small.
fn format_json_float(number: f64) -> Result<String, String> {
    if !number.is_finite() {
        let shown = format_float(number, Notation::Shorter, None);
        return Err(format!("json: unsupported value: {shown}"));
    }
    let size = number.abs();
    Ok(match size != 0.0 && !(1e-6..1e21).contains(&size) {
        false => format_float(number, Notation::Plain, None),
        true => format_float(number, Notation::Exponent, None).replace("e-0", "e-"),
    })
}

/// Parses JSON into a value. All numbers are floats, as in Go.
///
/// # Errors
/// The JSON is invalid. The message matches Go's decoder.
pub fn read(text: &str) -> Result<Value, String> {
    // The memory limit does not track the tree that `serde_json` builds. So before parsing, estimate an upper bound for
    // the tree's size and check that bound against the limit.
    let tree_bytes = text.matches([',', '[']).count() * 64 + text.matches('{').count() * 512;
    if !memory::admit_allocation(tree_bytes) {
        return Ok(Value::Nil);
    }
    let value: serde_json::Value = serde_json::from_str(text).map_err(|error| go::json_error(text, &error))?;
    Ok(json_to_template_value(&value))
}

/// Converts parsed JSON to a value.
#[must_use]
pub fn json_to_template_value(json: &serde_json::Value) -> Value {
    match json {
        serde_json::Value::Null => Value::Nil,
        serde_json::Value::Bool(on) => Value::Bool(*on),
        serde_json::Value::Number(number) => Value::Float(number.as_f64().unwrap_or(f64::NAN)),
        serde_json::Value::String(text) => Value::from(text),
        serde_json::Value::Array(items) => Value::list(items.iter().map(json_to_template_value)),
        serde_json::Value::Object(members) => {
            let entries: BTreeMap<Key, Value> =
                members.iter().map(|(name, item)| (Key::from(name), json_to_template_value(item))).collect();
            Value::map(entries)
        }
    }
}
