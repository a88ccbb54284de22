//! Saves up to 8 KiB of state, which the agent keeps in memory between runs. Requires `allow.state`.
//!
//! Each check, notifier or discoverer has its own state. The state is empty after the agent restarts, and after the
//! plugin's version or config changes.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::bindings::capabilities::lictor::plugin::state;
use crate::device::io_error;

/// Returns the value that an earlier run saved, or `None` in the first run.
///
/// # Errors
/// `allow.state` is not set, or the saved value has another type.
pub fn load<T: DeserializeOwned>() -> io::Result<Option<T>> {
    let bytes = state::get().map_err(io_error)?;
    Ok(if bytes.is_empty() { None } else { Some(serde_json::from_slice(&bytes)?) })
}

/// Saves a value as JSON. If the run then crashes or exceeds a limit, the previous value stays.
///
/// # Errors
/// State is not granted, or the JSON exceeds 8 KiB.
pub fn save(value: &impl Serialize) -> io::Result<()> {
    state::set(&serde_json::to_vec(value)?).map_err(io_error)
}
