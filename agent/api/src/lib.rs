//! Types and a client for the HTTP API.

pub mod call;
pub mod definition;
pub mod lock_keys;
pub mod snapshot;
pub mod template_state;
pub mod watch;
