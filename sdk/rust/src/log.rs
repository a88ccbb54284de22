//! Writes to the agent's log. A run may write 64 lines of up to 1 KiB; the agent drops and counts any further lines.

use crate::bindings::check::lictor::plugin::logging::{Level, log};

/// Logs a message for debugging the plugin.
pub fn debug(message: &str) {
    log(Level::Debug, message);
}

/// Logs information for operators.
pub fn info(message: &str) {
    log(Level::Info, message);
}

/// Logs an unexpected condition that is not a failure.
pub fn warn(message: &str) {
    log(Level::Warn, message);
}

/// Logs a failure.
pub fn error(message: &str) {
    log(Level::Error, message);
}
