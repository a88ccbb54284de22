//! HTTP connections and messages, without endpoints.
//!
//! hyper is generic and is compiled in the crate that instantiates it. Fixing its types here lets the shipped binaries
//! optimize this hot path for speed and other crates for size.
//!
//! There is no web framework. Consul's router differs from axum's (405 with `Allow`, keys with `//`, raw paths,
//! `OPTIONS`), and one route table takes less code than the exceptions would.

mod connection;
mod content;
mod eager;
pub mod message;
mod request_line;

pub use connection::{ResponseFuture, Service, Stream, serve};
pub use content::{Chunks, Content};
