//! Plugin rules that need no WebAssembly runtime: config schemas, release files and version rollout.
//!
//! `agent-wasm` runs plugins, and [`agent_core::state::plugin`] stores their files.

pub mod discovery;
pub mod history;
pub mod notification;
pub mod oci;
pub mod release;
pub mod render;
pub mod report;
pub mod rollout;
pub mod saved_state;
pub mod schema;
pub mod tls;

pub use schema::{Schema, SchemaError};
