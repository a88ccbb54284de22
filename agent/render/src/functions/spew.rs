//! `spew_dump` and related functions, which print values with their types for debugging.
//!
//! The output matches go-spew, without pointer addresses.

use std::fmt::Write;

use agent_compat::go::quote;

use super::arguments::Arguments;
use super::{ANY_ARGUMENT_COUNT, Function, RenderScope, variadic_function};
use crate::language::{FunctionError, Value, format_value, printf};

pub const FUNCTIONS: &[Function] = &[
    variadic_function("spew_sdump", 0, ANY_ARGUMENT_COUNT, |_, given| Ok(Value::from(dump_arguments(given)))),
    variadic_function("spew_sprintf", 1, ANY_ARGUMENT_COUNT, |_, given| Ok(Value::from(spew_sprintf(given)?))),
    variadic_function("spew_dump", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        Ok(print_debug_output(scope, dump_arguments(given).as_bytes()))
    }),
    variadic_function("spew_printf", 1, ANY_ARGUMENT_COUNT, |scope, given| {
        Ok(print_debug_output(scope, &spew_sprintf(given)?))
    }),
];

/// Prints debugging output. Prints nothing while a dependency is missing, so that incomplete renders do not repeat the
/// output.
fn print_debug_output(scope: &RenderScope<'_>, text: &[u8]) -> Value {
    if scope.rendering.missing.is_empty() {
        // Hide secrets, because standard output often goes to the log.
        scope.host.print(if scope.holds_secrets { b"(hidden: the template reads from Vault)\n" } else { text });
    }
    Value::from("")
}

/// Dumps all arguments, each on one or more lines.
fn dump_arguments(given: &Arguments<'_>) -> String {
    let mut out = String::new();
    for value in given.0 {
        dump(value, 0, &mut out);
        out.push('\n');
    }
    out
}

fn dump(value: &Value, depth: usize, out: &mut String) {
    let open = format!("({}) ", value.type_name());
    match value {
        Value::Absent | Value::Nil => out.push_str("(interface {}) <nil>"),
        Value::Text(text) => {
            out.push_str(&open);
            dump_text(&text.chars(), text.bytes().len(), out);
        }
        Value::List(items) => {
            out.push_str(&open);
            if !items.is_empty() {
                // Writing to a `String` cannot fail.
                let _ = write!(out, "(len={0} cap={0}) ", items.len());
            }
            write_braced_items(items.iter(), depth, out, |item, out| dump(item, depth + 1, out));
        }
        Value::Map(map) => {
            out.push_str(&open);
            if !map.entries.is_empty() {
                let _ = write!(out, "(len={}) ", map.entries.len());
            }
            write_braced_items(map.entries.iter(), depth, out, |(key, item), out| {
                dump(&key.value(), depth + 1, out);
                out.push_str(": ");
                dump(item, depth + 1, out);
            });
        }
        Value::Record(record) => {
            let is_pointer = record.shape.name.starts_with('*');
            out.push_str(if is_pointer { open.trim_end() } else { &open });
            out.push_str(if is_pointer { "(" } else { "" });
            write_braced_items(record.shape.fields.iter().zip(&record.values), depth, out, |(name, item), out| {
                let _ = write!(out, "{name}: ");
                dump(item, depth + 1, out);
            });
            out.push_str(if is_pointer { ")" } else { "" });
        }
        plain => {
            out.push_str(&open);
            out.push_str(&format_value(plain));
        }
    }
}

fn dump_text(text: &str, length: usize, out: &mut String) {
    if length > 0 {
        let _ = write!(out, "(len={length}) ");
    }
    out.push_str(&quote(text));
}

/// Writes items in braces, each starting on a new line.
fn write_braced_items<I>(
    items: impl ExactSizeIterator<Item = I>,
    depth: usize,
    out: &mut String,
    mut each: impl FnMut(I, &mut String),
) {
    out.push_str("{\n");
    let count = items.len();
    for (place, item) in items.enumerate() {
        out.push_str(&" ".repeat(depth + 1));
        each(item, out);
        out.push_str(if place + 1 < count { ",\n" } else { "\n" });
    }
    out.push_str(&" ".repeat(depth));
    out.push('}');
}

/// Formats the arguments like `printf`, except that `%#v` prints types too.
fn spew_sprintf(given: &Arguments<'_>) -> Result<Vec<u8>, FunctionError> {
    let format = given.text(0)?;
    let mut plain = String::new();
    let mut values = given.0[1..].to_vec();
    let mut rest = &*format;
    let mut next = 0;
    while let Some((before, after)) = rest.split_once('%') {
        let flags = after.len() - after.trim_start_matches(['#', '+']).len();
        let verb = after[flags..].chars().next().unwrap_or_default();
        let is_typed = after[..flags].contains('#') && verb == 'v';
        plain.push_str(before);
        plain.push('%');
        let mut length = flags;
        if is_typed && let Some(value) = values.get_mut(next) {
            let mut text = String::new();
            write_with_types(value, &mut text);
            *value = Value::from(text);
            plain.push('s');
            length += 1;
        } else if verb == '%' {
            plain.push('%');
            length += 1;
        } else {
            plain.push_str(&after[..flags]);
        }
        next += usize::from(verb != '%');
        rest = &after[length..];
    }
    plain.push_str(rest);
    Ok(printf(plain.as_bytes(), &values))
}

/// Writes a value on one line, with the types of all nested values.
fn write_with_types(value: &Value, out: &mut String) {
    let _ = write!(out, "({})", value.type_name());
    let separated = |place: usize, out: &mut String| {
        if place > 0 {
            out.push(' ');
        }
    };
    match value {
        Value::List(items) => {
            out.push('[');
            for (place, item) in items.iter().enumerate() {
                separated(place, out);
                write_with_types(item, out);
            }
            out.push(']');
        }
        Value::Map(map) => {
            out.push_str("map[");
            for (place, (key, item)) in map.entries.iter().enumerate() {
                separated(place, out);
                let _ = write!(out, "{}:", key.name());
                write_with_types(item, out);
            }
            out.push(']');
        }
        Value::Record(record) => {
            out.push('{');
            for (place, (name, item)) in record.shape.fields.iter().zip(&record.values).enumerate() {
                separated(place, out);
                let _ = write!(out, "{name}:");
                write_with_types(item, out);
            }
            out.push('}');
        }
        plain => out.push_str(&format_value(plain)),
    }
}
