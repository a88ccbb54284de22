//! HTTP connections and messages, without endpoints.
//!
//! hyper is generic and is compiled in the crate that instantiates it. Fixing its types here lets the shipped binaries
//! optimize this hot path for speed and other crates for size.

mod connection;
mod content;
mod eager;
pub mod message;
mod request_line;

pub use connection::{Answer, Service, Stream, serve};
pub use content::{Content, Pieces};
