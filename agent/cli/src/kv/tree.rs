//! `kv export` and `kv import`: subtrees as JSON.
//!
//! The format is Consul's: a list of objects with the key, flags and base64-encoded value.

use ::base64::prelude::{BASE64_STANDARD, Engine};
use agent_api::kv::Condition;
use agent_compat::go::{base64, format_json_field_error, json_error, json_type_error};
use serde_json::Value;

use super::{load_argument_data, read, write};
use crate::command::{Failure, Invocation, too_many_arguments_error};
use crate::input;

/// Runs `kv export`.
pub fn export(run: &mut Invocation) -> Result<(), Failure> {
    // Both formats are JSON.
    run.wants_json()?;
    let prefix = match run.args() {
        [] => String::new(),
        [prefix] => prefix.clone(),
        more => return Err(too_many_arguments_error(1, more.len())),
    };
    let prefix = prefix.strip_prefix('/').unwrap_or(&prefix).to_owned();
    let entries = read(run, |kv| kv.list(&prefix))?;
    if run.observations.take_filtered() {
        return Err(Failure::new(format!(
            "Error! The export would be incomplete, because ACLs hide keys with the prefix {prefix:?}. Export a \
             longer prefix, or set CONSUL_HTTP_TOKEN to a token that can read all of these keys."
        )));
    }
    let exported: Vec<String> = entries
        .iter()
        .map(|entry| {
            let key = Value::String(entry.key.clone()).to_string();
            format!(
                "\t{{\n\t\t\"key\": {},\n\t\t\"flags\": {},\n\t\t\"value\": \"{}\"\n\t}}",
                escape_html_like_go(&key),
                entry.flags,
                BASE64_STANDARD.encode(&entry.value)
            )
        })
        .collect();
    run.print_line(&if exported.is_empty() { "[]".to_owned() } else { format!("[\n{}\n]", exported.join(",\n")) });
    Ok(())
}

/// Escapes the HTML characters that Go's JSON encoder escapes.
fn escape_html_like_go(json: &str) -> String {
    json.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
}

/// Runs `kv import`.
pub fn import(run: &mut Invocation) -> Result<(), Failure> {
    let data = match run.args() {
        [] => return Err(Failure::new("Error! Missing DATA argument")),
        [data] if data.is_empty() => return Err(Failure::new("Error! Empty DATA argument")),
        [data] => load_argument_data(data, input::EXPORT_BYTES_MAX)?,
        more => return Err(Failure::new(format!("Error! Too many arguments (expected 1, got {})", more.len()))),
    };
    let prefix = run.flags.last("prefix").unwrap_or_default().trim_matches('/').to_owned();
    let entries = parse_entries(&data)?;
    let count = entries.len();
    for (index, Entry { key, flags, value }) in entries.into_iter().enumerate() {
        let location = if key.is_empty() { entry_location(index, count, None) } else { String::new() };
        let key = if prefix.is_empty() { key } else { format!("{prefix}/{}", key.trim_start_matches('/')) };
        let value = base64::decode(value.as_bytes())
            .map_err(|error| Failure::new(format!("Error base 64 decoding value for key {key}: {error}{location}")))?;
        write(run, |kv| kv.put_with(&key, value, flags, Condition::Always))
            .map_err(|error| Failure::new(format!("Error! Failed writing data for key {key}: {error}{location}")))?;
        run.print_line(&format!("Imported: {key}"));
    }
    Ok(())
}

/// A key in an exported tree.
#[derive(Default)]
struct Entry {
    key: String,
    flags: u64,
    value: String,
}

/// Parses all entries of an exported tree before any is written, so a parse error changes nothing.
fn parse_entries(data: &[u8]) -> Result<Vec<Entry>, Failure> {
    let unreadable = |reason: String| Failure::new(format!("Cannot unmarshal data: {reason}"));
    let text = agent_compat::text::decode(data).map_err(|error| unreadable(error.to_string()))?;
    let tree: Value = serde_json::from_str(&text).map_err(|error| {
        let location = if error.line() > 1 { format!(" (line {})", error.line()) } else { String::new() };
        unreadable(json_error(&text, &error) + &location)
    })?;
    match &tree {
        Value::Null => Ok(Vec::new()),
        Value::Array(entries) => {
            let parse = |(index, value): (usize, &Value)| {
                let location = || entry_location(index, entries.len(), value["key"].as_str());
                parse_entry(value).map_err(|reason| unreadable(reason + &location()))
            };
            entries.iter().enumerate().map(parse).collect()
        }
        other => Err(unreadable(json_type_error(other, "[]*impexp.Entry"))),
    }
}

/// Returns an error message suffix that identifies the entry at `index` among `count` entries. The suffix is empty if
/// there is only one entry.
fn entry_location(index: usize, count: usize, key: Option<&str>) -> String {
    let key = key.map(|key| format!(", key {key:?}")).unwrap_or_default();
    if count == 1 { String::new() } else { format!(" (entry {} of {count}{key})", index + 1) }
}

fn parse_entry(value: &Value) -> Result<Entry, String> {
    let members = value.as_object().ok_or_else(|| json_type_error(value, "impexp.Entry"))?;
    let mut entry = Entry::default();
    let has_value = members.keys().any(|name| name.eq_ignore_ascii_case("value"));
    for (name, value) in members {
        let wrong = |field: &str, wanted: &str| format_json_field_error(value, &format!("Entry.{field}"), wanted);
        // As in Go's decoder, names are case-insensitive and null leaves a field unchanged.
        match (name.to_lowercase().as_str(), value) {
            (_, Value::Null) => {}
            ("key", value) => entry.key = value.as_str().ok_or_else(|| wrong("key", "string"))?.to_owned(),
            ("flags", value) => entry.flags = value.as_u64().ok_or_else(|| wrong("flags", "uint64"))?,
            ("value", value) => entry.value = value.as_str().ok_or_else(|| wrong("value", "string"))?.to_owned(),
            ("namespace" | "partition", scope) if scope == "" || scope == "default" => {}
            ("namespace" | "partition", scope) => {
                return Err(format!(
                    "the {name} {scope} is not supported: remove the field, and keep the keys apart with -prefix"
                ));
            }
            // A misspelled value would empty the key.
            _ if !has_value => return Err(format!("the field {name:?} is unknown: use key, flags and value")),
            _ => {}
        }
    }
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn import_accepts_utf8_with_bom_and_utf16() {
        let text = "\u{feff}[{\"key\": \"küche\", \"flags\": 7, \"value\": \"aGk=\"}]\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf16] {
            let read = parse_entries(bytes).map_err(|failure| failure.message).expect("a tree");
            let read: Vec<_> =
                read.iter().map(|entry| (entry.key.as_str(), entry.flags, entry.value.as_str())).collect();
            assert_eq!(read, [("küche", 7, "aGk=")]);
        }
        let refusal = parse_entries(b"[{\"key\": \"k\xfcche\"}]").map(|_| ()).map_err(|failure| failure.message);
        let place = "line 1, column 12: byte 0xFC is not UTF-8; save the text as UTF-8";
        assert_eq!(refusal, Err(format!("Cannot unmarshal data: {place}")));
    }
}
