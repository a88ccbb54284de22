//! The service mesh commands.

pub mod authority;
pub mod config_entry;
pub mod exports;
pub mod intention;
pub mod peering;
pub mod proxy;

use agent_compat::go;

use super::command::Failure;
use crate::input;

/// Reads a text file, which may be encoded as UTF-8 or UTF-16.
fn read_text_file(path: &str) -> Result<String, Failure> {
    let read = input::read_file(path, input::TEXT_BYTES_MAX)
        .map_err(|error| Failure::new(format!("open {path}: {}", go::format_io_error(&error))))?;
    let text = agent_compat::text::decode(&read);
    text.map(std::borrow::Cow::into_owned).map_err(|error| Failure::new(format!("{path}: {error}")))
}
