//! Prints values like Go's `%v`.

use core::fmt::NumBuffer;

use agent_compat::go::{Notation, format_float, format_time};

use super::value::{Key, Value};

/// Prints the result of an action. Nil is printed as `<no value>`.
pub fn print(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Absent | Value::Nil => out.extend_from_slice(b"<no value>"),
        value => print_nested(value, out),
    }
}

/// Prints several values like Go's `fmt.Sprint`, with a space between two values if neither is a string.
#[must_use]
pub fn print_values_to_bytes(values: &[Value]) -> Vec<u8> {
    let mut out = Vec::new();
    for (place, value) in values.iter().enumerate() {
        let is_text = |value: &Value| matches!(value, Value::Text(_));
        if place > 0 && !is_text(value) && !is_text(&values[place - 1]) {
            out.push(b' ');
        }
        print_nested(value, &mut out);
    }
    out
}

/// Formats a value as a string.
#[must_use]
pub fn format_value(value: &Value) -> String {
    let mut out = Vec::new();
    print_nested(value, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}

/// Prints a value that is nested in another value.
pub fn print_nested(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Absent | Value::Nil => out.extend_from_slice(b"<nil>"),
        Value::Bool(on) => out.extend_from_slice(on.to_string().as_bytes()),
        Value::Int(number) => out.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes()),
        Value::Uint(number) => out.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes()),
        Value::Float(number) => out.extend_from_slice(format_float(*number, Notation::Shorter, None).as_bytes()),
        Value::Text(text) => out.extend_from_slice(text.bytes()),
        Value::List(items) => {
            out.push(b'[');
            print_space_separated(items.iter(), out, print_nested);
            out.push(b']');
        }
        Value::Map(map) => {
            out.extend_from_slice(b"map[");
            print_space_separated(map.entries.iter(), out, |(key, item), out| {
                print_key(key, out);
                out.push(b':');
                print_nested(item, out);
            });
            out.push(b']');
        }
        // If the record's Go type has a `String` method, print that method's result, as Go does.
        Value::Record(record) if let Some(text) = record.get("String") => print_nested(text, out),
        Value::Record(record) => {
            // Most records model Go pointers to structs, which Go prints with a leading `&`.
            out.extend_from_slice(if record.shape.name.starts_with('*') { b"&{" } else { b"{" });
            print_space_separated(record.values.iter(), out, print_nested);
            out.push(b'}');
        }
        Value::Time(at) => out.extend_from_slice(format_time(*at, "2006-01-02 15:04:05.999 -0700 MST").as_bytes()),
        Value::Numbers(start, end) => out.extend_from_slice(format!("{start}..{end}").as_bytes()),
        Value::Object(name) => out.extend_from_slice(name.as_bytes()),
    }
}

/// Prints a map's key.
pub fn print_key(key: &Key, out: &mut Vec<u8>) {
    match key {
        Key::Text(text) => out.extend_from_slice(text.bytes()),
        number => out.extend_from_slice(number.name().as_bytes()),
    }
}

/// Prints items with a space between them.
pub fn print_space_separated<I>(
    items: impl Iterator<Item = I>,
    out: &mut Vec<u8>,
    mut each: impl FnMut(I, &mut Vec<u8>),
) {
    for (place, item) in items.enumerate() {
        if place > 0 {
            out.push(b' ');
        }
        each(item, out);
    }
}
