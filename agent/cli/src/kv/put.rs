//! `kv put`: writes a key, optionally with check-and-set or a lock operation.

use agent_api::kv::Condition;
use agent_compat::go::base64;

use super::{load_argument_data, write};
use crate::command::{Failure, Invocation};
use crate::input;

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
    let (cas, acquire, release) = (flags.bool("cas"), flags.bool("acquire"), flags.bool("release"));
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
    let result = write(run, |kv| kv.put_with(&key, data, flags.uint("flags"), condition));
    run.print_line(&format_write_result(&key, condition, result).map_err(Failure::new)?);
    Ok(())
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
