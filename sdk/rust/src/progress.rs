//! Saves what a check has found so far.

use crate::Status;
use crate::bindings::capabilities::lictor::plugin::progress;

/// Saves a line. If the run later crashes or exceeds a limit, the check's output has these lines, problems first.
/// Does nothing in a native unit test.
pub fn found(status: Status, line: &str) {
    if cfg!(target_family = "wasm") {
        progress::found(line, status != Status::Passing);
    }
}

/// Sets the [state](crate::state) that the next run gets if this one crashes or exceeds a limit.
///
/// # Errors
/// The value cannot be encoded as JSON.
pub fn set_fallback_state(value: &impl serde::Serialize) -> std::io::Result<()> {
    progress::set_fallback_state(&serde_json::to_vec(value)?);
    Ok(())
}
