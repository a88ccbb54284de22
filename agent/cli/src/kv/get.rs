//! `kv get`: prints a value, a subtree or key names.

use agent_api::kv::KvEntry;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::read;
use crate::command::{Failure, Invocation, too_many_arguments_error};
use crate::{table, terminal};

/// Runs `kv get`.
pub fn get(run: &mut Invocation) -> Result<(), Failure> {
    let key = match run.args() {
        [] => "",
        [key] => key,
        more => return Err(too_many_arguments_error(1, more.len())),
    }
    .to_owned();
    let keys = run.flags.bool("keys");
    let recurse = run.flags.bool("recurse");
    if key.is_empty() && !keys && !recurse {
        return Err(Failure::new("Error! Missing KEY argument"));
    }
    let key = key.strip_prefix('/').unwrap_or(&key).to_owned();
    if keys {
        let separator = run.flags.last("separator").unwrap_or(if recurse { "" } else { "/" });
        let names = read(run, |kv| kv.keys(&key, separator))?;
        if run.wants_json()? {
            return run.print_json(&names);
        }
        for name in names {
            run.print_line(&terminal::escape_list_item(&name));
        }
        return Ok(());
    }
    let entries = if recurse { read(run, |kv| kv.list(&key))? } else { Vec::from_iter(read(run, |kv| kv.get(&key))?) };
    if !recurse && entries.is_empty() {
        return Err(Failure::new(format!("Error! No key exists at: {key}")));
    }
    if run.wants_json()? {
        return run.print_json(&Value::from_iter(entries.iter().map(entry_json)));
    }
    print_entries(run, &entries, recurse)
}

/// Returns an entry as the HTTP API does, with its value in base64.
fn entry_json(entry: &KvEntry) -> Value {
    json!({
        "Key": entry.key, "Value": STANDARD.encode(&entry.value), "Flags": entry.flags, "Session": entry.session,
        "LockIndex": entry.lock_index, "CreateIndex": entry.create_index, "ModifyIndex": entry.modify_index,
    })
}

fn print_entries(run: &mut Invocation, entries: &[KvEntry], recurse: bool) -> Result<(), Failure> {
    let detailed = run.flags.bool("detailed");
    let encoded = run.flags.bool("base64");
    for (at, entry) in entries.iter().enumerate() {
        let value = if encoded { STANDARD.encode(&entry.value).into_bytes() } else { entry.value.clone() };
        if detailed {
            if at > 0 {
                run.print_line("");
            }
            let shown = format_entry_details(entry, &String::from_utf8_lossy(&value));
            run.print_raw(format!("{shown}\n").as_bytes());
            continue;
        }
        if recurse {
            run.print_escaped(format!("{}:", terminal::escape_list_item(&entry.key)).as_bytes());
        }
        run.print_raw(&value);
        run.print_line("");
    }
    Ok(())
}

fn format_entry_details(entry: &KvEntry, value: &str) -> String {
    let rows = [
        ("CreateIndex", entry.create_index.to_string()),
        ("Flags", entry.flags.to_string()),
        ("Key", terminal::escape_list_item(&entry.key)),
        ("LockIndex", entry.lock_index.to_string()),
        ("ModifyIndex", entry.modify_index.to_string()),
        ("Session", terminal::escape_list_item(entry.session.as_deref().unwrap_or("-"))),
        ("Value", value.to_owned()),
    ];
    table::format_pairs(&rows.map(|(name, value)| (name.to_owned(), value)))
}
