//! `kv delete`: removes a key, or everything under a prefix.

use super::write;
use crate::command::{Failure, Invocation, too_many_arguments_error};

/// Runs `kv delete`.
pub fn delete(run: &mut Invocation) -> Result<(), Failure> {
    let key = match run.args() {
        [] => String::new(),
        [key] => key.clone(),
        more => return Err(too_many_arguments_error(1, more.len())),
    };
    let cas = run.flags.bool("cas");
    let recurse = run.flags.bool("recurse");
    let index = run.flags.uint("modify-index");
    let refusal = match (cas, recurse) {
        (_, false) if key.is_empty() => Some("Error! Missing KEY argument"),
        (_, true) if key.is_empty() => {
            Some("Error! Missing PREFIX argument. To delete all keys, pass / as the prefix.")
        }
        (true, _) if index == 0 => Some("Must specify -modify-index with -cas!"),
        (true, true) => Some("Cannot specify both -cas and -recurse!"),
        (false, _) if index != 0 => Some("Cannot specify -modify-index without -cas!"),
        _ => None,
    };
    if let Some(refusal) = refusal {
        return Err(Failure::new(refusal));
    }
    let key = key.strip_prefix('/').unwrap_or(&key).to_owned();
    let deleted = write(run, |kv| match (recurse, cas) {
        (true, _) => kv.delete_tree(&key),
        (false, true) => kv.delete_cas(&key, index),
        (false, false) => kv.delete(&key),
    });
    let failed = |error: String| match (recurse, cas) {
        (true, _) => Failure::new(format!("Error! Did not delete prefix {key}: {error}")),
        (false, true) => Failure::new(format!("Error! Did not delete key {key}: {error}")),
        (false, false) => Failure::new(format!("Error deleting key {key}: {error}")),
    };
    if !deleted.map_err(failed)? {
        return Err(Failure::new(format!("Error! Did not delete key {key}: CAS failed")));
    }
    let what = if recurse { "keys with prefix" } else { "key" };
    run.print_line(&format!("Success! Deleted {what}: {key}"));
    Ok(())
}
