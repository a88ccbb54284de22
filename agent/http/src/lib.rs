//! HTTP connections and messages, without endpoints.
//!
//! hyper is generic, so its code is compiled in the crate that instantiates it. This crate instantiates hyper with
//! concrete types. The shipped binaries can therefore optimize this hot path for speed and other crates for size.
//!
//! This crate uses no web framework. Consul's router differs from axum's (405 with `Allow`, keys with `//`, raw paths,
//! `OPTIONS`), and one route table takes less code than working around those differences would.

mod connection;
mod content;
mod eager_polling;
pub mod message;
mod request_line;

pub use connection::{ResponseFuture, Service, Stream, serve};
pub use content::{BodyError, ChunkSender, Chunks, Content};
