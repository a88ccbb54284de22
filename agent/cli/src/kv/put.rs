//! `kv put`: writes a key, optionally with check-and-set or a lock operation.

use ::base64::prelude::{BASE64_STANDARD, Engine};
use agent_api::kv::{Condition, KvEntry};
use agent_compat::go::base64;
use serde_json::{Value, json};

use super::{load_argument_data, write};
use crate::client::{Call, Client};
use crate::command::{Failure, Invocation, json_field_text};
use crate::input;

/// How often a write without DATA is tried while other clients change the key.
const ATTEMPTS_MAX: usize = 10;

/// Runs `kv put`.
pub fn put(run: &mut Invocation) -> Result<(), Failure> {
    let (key, data) = match run.args() {
        [] => return Err(Failure::new("Error! Missing KEY argument")),
        [key] => (key.clone(), Vec::new()),
        [key, data] => (key.clone(), load_argument_data(data, input::VALUE_BYTES_MAX)?),
        more => return Err(Failure::new(format!("Error! Too many arguments (expected 1 or 2, got {})", more.len()))),
    };
    let flags = &run.flags;
    let session = flags.last("session").unwrap_or_default().to_owned();
    let cas = flags.bool("cas");
    let acquire = flags.bool("acquire");
    let release = flags.bool("release");
    if cas && flags.uint("modify-index") == 0 {
        return Err(Failure::new("Must specify -modify-index with -cas!"));
    }
    if (acquire || release) && session.is_empty() {
        return Err(Failure::new("Error! Missing -session (required with -acquire and -release)"));
    }
    let data = if flags.bool("base64") {
        let undecodable = |error: String| Failure::new(format!("Error! Cannot base 64 decode data: {error}"));
        // Decode the input as text first, because the base64 string may have been saved as UTF-16 or with a byte order
        // mark (BOM).
        let text = agent_compat::text::decode(&data).map_err(|error| undecodable(error.to_string()))?;
        base64::decode(text.as_bytes()).map_err(undecodable)?
    } else {
        data
    };
    if key.starts_with('/') {
        return Err(Failure::new(format!(
            "Error! Failed writing data: Invalid key. Key must not begin with a '/': {key}"
        )));
    }
    let condition = match (cas, acquire, release) {
        (true, _, _) => Condition::Cas(flags.uint("modify-index")),
        (false, true, _) => Condition::Acquire(&session),
        (false, false, true) => Condition::Release(&session),
        (false, false, false) => Condition::Always,
    };
    let result = match run.args().len() == 1 && !key.is_empty() {
        true => put_without_data(run, &key, condition),
        false => write(run, |kv| kv.put_with(&key, data, flags.uint("flags"), condition)),
    };
    run.print_line(&format_write_result(&key, condition, result).map_err(Failure::new)?);
    Ok(())
}

/// Writes a key without changing its value, because an unset shell variable may have taken the place of DATA. Returns
/// whether `condition` was met.
fn put_without_data(run: &Invocation, key: &str, condition: Condition) -> Result<bool, String> {
    let client = run.client().map_err(|failure| failure.message)?;
    let kv = client.api().kv();
    for _ in 0..ATTEMPTS_MAX {
        let entry = client.block_on(kv.get(key))?;
        let stored_flags = entry.as_ref().filter(|_| !run.flags.is_set("flags")).map(|entry| entry.flags);
        let flags = stored_flags.unwrap_or_else(|| run.flags.uint("flags"));
        let put = |index| client.block_on(kv.put_with(key, Vec::new(), flags, Condition::Cas(index)));
        let outcome = match condition {
            Condition::Acquire(session) => change_lock(&client, "lock", session, key, entry.as_ref(), flags)?,
            Condition::Release(session) => change_lock(&client, "unlock", session, key, entry.as_ref(), flags)?,
            Condition::Always | Condition::Cas(_) if entry.as_ref().is_some_and(|entry| !entry.value.is_empty()) => {
                return Err(format!("DATA is missing, and {key} has a value. To empty the key, pass \"\" as DATA."));
            }
            Condition::Cas(index) => Some(put(index)?),
            Condition::Always => put(entry.map_or(0, |entry| entry.modify_index))?.then_some(true),
        };
        if let Some(is_written) = outcome {
            return Ok(is_written);
        }
    }
    Err(format!("other clients keep changing {key}: try again"))
}

/// Locks or unlocks a key, and keeps the value of `entry`. Returns whether that succeeded, or `None` if the key has
/// changed since `entry` was read.
fn change_lock(
    client: &Client,
    verb: &str,
    session: &str,
    key: &str,
    entry: Option<&KvEntry>,
    flags: u64,
) -> Result<Option<bool>, String> {
    let check = match entry {
        Some(entry) => json!({"Verb": "check-index", "Key": key, "Index": entry.modify_index}),
        None => json!({"Verb": "check-not-exists", "Key": key}),
    };
    let value = entry.map(|entry| BASE64_STANDARD.encode(&entry.value));
    let change = json!({"Verb": verb, "Key": key, "Session": session, "Value": value, "Flags": flags});
    let response = client.send(Call::new("PUT", "/v1/txn").json(&json!([{"KV": check}, {"KV": change}])))?;
    if response.status != 409 {
        response.ok()?;
        return Ok(Some(true));
    }
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let error = &body["Errors"][0];
    match json_field_text(error, "What") {
        cause if cause.starts_with("failed to") && error["OpIndex"] == 1 => Ok(Some(false)),
        _ if error["OpIndex"] == 0 => Ok(None),
        cause => Err(cause),
    }
}

/// Consul's message for the result of a write.
fn format_write_result(key: &str, condition: Condition, result: Result<bool, String>) -> Result<String, String> {
    match (result, condition) {
        (Ok(true), Condition::Acquire(_)) => Ok(format!("Success! Lock acquired on: {key}")),
        (Ok(true), Condition::Release(_)) => Ok(format!("Success! Lock released on: {key}")),
        (Ok(true), _) => Ok(format!("Success! Data written to: {key}")),
        (Ok(false), Condition::Acquire(_)) => Err("Error! Did not acquire lock".to_owned()),
        (Ok(false), Condition::Release(_)) => Err("Error! Did not release lock".to_owned()),
        (Ok(false), _) => Err(format!("Error! Did not write to {key}: CAS failed")),
        (Err(error), Condition::Cas(_)) => Err(format!("Error! Did not write to {key}: {error}")),
        (Err(error), _) => Err(format!("Error! Failed writing data: {error}")),
    }
}
