//! Saves up to 8 KiB that outlast an update of the plugin and an orderly restart of the agent. Requires `allow.state`.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::bindings::capabilities::lictor::plugin::lasting_state;
use crate::device::io_error;

/// What earlier runs have left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Saved<T> {
    /// No run with this config has saved anything.
    Nothing,
    /// The value was lost in a crash or a power cut, or another version of the plugin has saved another type.
    Lost,
    /// The last value.
    Value(T),
}

/// Returns the value as it was when this run started.
///
/// # Errors
/// `allow.state` is not set.
pub fn load<T: DeserializeOwned>() -> io::Result<Saved<T>> {
    Ok(match lasting_state::get().map_err(io_error)? {
        lasting_state::Saved::Nothing => Saved::Nothing,
        lasting_state::Saved::Lost => Saved::Lost,
        lasting_state::Saved::Bytes(bytes) => serde_json::from_slice(&bytes).map_or(Saved::Lost, Saved::Value),
    })
}

/// Saves a value as JSON. If the run then crashes or exceeds a limit, the previous value stays.
///
/// # Errors
/// State is not granted, or the JSON exceeds 8 KiB.
pub fn save(value: &impl Serialize) -> io::Result<()> {
    lasting_state::set(&serde_json::to_vec(value)?).map_err(io_error)
}
