//! Writes TOML like consul-template: sorted keys, and tables indented by 2 spaces.

use agent_compat::go::{Notation, format_float};

use crate::language::Value;

/// Encodes a map or a struct as a TOML document, and anything else as a TOML value.
///
/// # Errors
/// TOML cannot represent the value.
pub fn write(value: &Value) -> Result<String, String> {
    let mut out = String::new();
    match table_entries(value) {
        Some(members) => write_table(&members, &mut Vec::new(), &mut out)?,
        None => write_plain_value(value, &mut out)?,
    }
    Ok(out.trim().to_owned())
}

/// Returns the entries of a map or the fields of a struct.
fn table_entries(value: &Value) -> Option<Vec<(String, Value)>> {
    match value {
        Value::Map(map) => {
            Some(map.entries.iter().map(|(key, item)| (key.name().into_owned(), item.clone())).collect())
        }
        Value::Record(record) => {
            let fields = record.shape.fields.iter().zip(&record.values);
            Some(fields.map(|(name, item)| ((*name).to_owned(), item.clone())).collect())
        }
        _ => None,
    }
}

/// Writes a table's plain values, then its nested tables.
fn write_table(members: &[(String, Value)], path: &mut Vec<String>, out: &mut String) -> Result<(), String> {
    let indent = "  ".repeat(path.len());
    let is_table = |value: &Value| matches!(value, Value::Map(_) | Value::Record(_));
    let are_tables =
        |value: &Value| matches!(value, Value::List(items) if !items.is_empty() && items.iter().all(is_table));
    for (name, value) in members.iter().filter(|(_, value)| !is_table(value) && !are_tables(value)) {
        // TOML cannot represent nil.
        if !matches!(value, Value::Nil | Value::Absent) {
            out.push_str(&format!("{indent}{} = ", format_key(name)));
            write_plain_value(value, out)?;
            out.push('\n');
        }
    }
    for (name, value) in members {
        let inner = match value {
            Value::List(items) if are_tables(value) => items.to_vec(),
            value if is_table(value) => vec![value.clone()],
            _ => continue,
        };
        path.push(format_key(name));
        let (open, close) = if are_tables(value) { ("[[", "]]") } else { ("[", "]") };
        for item in inner {
            let members = self::table_entries(&item).unwrap_or_default();
            // Write an empty line before a top-level table, and before each table in an array of tables. Other nested
            // tables get no empty line.
            if !out.is_empty() && (path.len() == 1 || open == "[[") {
                out.push('\n');
            }
            out.push_str(&format!("{indent}{open}{}{close}\n", path.join(".")));
            write_table(&members, path, out)?;
        }
        path.pop();
    }
    Ok(())
}

fn format_key(name: &str) -> String {
    let is_bare = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '-');
    match !name.is_empty() && name.chars().all(is_bare) {
        true => name.to_owned(),
        false => quote_string(name),
    }
}

fn write_plain_value(value: &Value, out: &mut String) -> Result<(), String> {
    match value {
        Value::Bool(on) => out.push_str(if *on { "true" } else { "false" }),
        Value::Int(number) => out.push_str(&number.to_string()),
        Value::Uint(number) => out.push_str(&number.to_string()),
        Value::Float(number) => {
            let written = format_float(*number, Notation::Plain, None);
            out.push_str(&written);
            if !written.contains('.') {
                out.push_str(".0");
            }
        }
        Value::Text(text) if text.is_json_number() => out.push_str(&text.chars()),
        Value::Text(text) => out.push_str(&quote_string(&text.chars())),
        Value::List(items) => {
            out.push('[');
            for (place, item) in items.iter().enumerate() {
                if place > 0 {
                    out.push_str(", ");
                }
                write_plain_value(item, out)?;
            }
            out.push(']');
        }
        _ if let Some(members) = table_entries(value) => {
            out.push('{');
            let present = members.iter().filter(|(_, item)| !matches!(item, Value::Nil | Value::Absent));
            for (place, (name, item)) in present.enumerate() {
                out.push_str(&format!("{}{} = ", if place > 0 { ", " } else { "" }, format_key(name)));
                write_plain_value(item, out)?;
            }
            out.push('}');
        }
        other => return Err(format!("toml: unsupported type: {}", other.type_name())),
    }
    Ok(())
}

fn quote_string(text: &str) -> String {
    let mut out = String::from("\"");
    for letter in text.chars() {
        match letter {
            '"' | '\\' => out.extend(['\\', letter]),
            '\u{8}' => out.push_str("\\b"),
            '\t' => out.push_str("\\t"),
            '\n' => out.push_str("\\n"),
            '\u{c}' => out.push_str("\\f"),
            '\r' => out.push_str("\\r"),
            '\0'..='\u{1f}' | '\u{7f}' => out.push_str(&format!("\\u{:04x}", u32::from(letter))),
            other => out.push(other),
        }
    }
    out.push('"');
    out
}
