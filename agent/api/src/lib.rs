//! A typed, asynchronous client for the HTTP API of lictor and Consul. It runs on Tokio.
//!
//! ```no_run
//! # async fn example() -> Result<(), agent_api::Error> {
//! use agent_api::{Client, Config};
//!
//! let client = Client::connect(Config::from_env()?).await?;
//! client.kv().put("app/color", "blue").await?;
//!
//! let mut instances = client.health().service("web").passing().watch();
//! loop {
//!     match instances.next().await {
//!         Ok(response) => println!("{} healthy instances", response.value.len()),
//!         Err(error) => eprintln!("{error}; retrying"),
//!     }
//! }
//! # }
//! ```
//!
//! `examples/service.rs` is a complete program.
//!
//! # Layers
//!
//! - [`Client`] has typed methods for [`kv`], [`session`], [`catalog`], [`health`], [`agent`] and [`status`]. Use
//!   [`Client::json`] for any other endpoint. Unknown response fields are ignored.
//! - Each method returns a [`Request`]. Await it, or turn it into a [`BlockingQuery`].
//! - A [`Transport`] sends the request. [`HttpTransport`] uses a socket. The agent has an in-process transport, so
//!   templates, watches and locks use the same code whether they run inside the agent or as CLI commands.
//! - Failures are an [`Error`]. Match on its variant or its [`Rejection`], never on its message.
//!
//! Writes are never retried. Timeouts apply only to connection attempts and to blocking queries, because a request such
//! as a restore may take minutes. Use `tokio::time::timeout` to limit other requests. Dropping a future closes its
//! connection.
//!
//! # Shared formats
//!
//! The agent and the CLI also share [`definition`] (services and checks), [`watch`] (watches and their handlers) and
//! [`snapshot`] (the archive format).
//!
//! # Compatibility
//!
//! A program that uses only the items that this crate defines keeps compiling with later versions. The other `agent-*`
//! crates are internal, and their types may change even if this crate re-exports them or names them in a signature. A
//! re-export keeps only its name. Items marked `#[doc(hidden)]` are internal too.

mod blocking;
pub mod ca;
mod change_streams;
mod client;
pub mod definition;
mod error;
pub mod federation;
pub mod history;
pub mod hold;
mod lock;
mod request;
pub mod revision;
pub mod rollout;
pub mod site;
pub mod snapshot;
pub mod template_state;
mod transport;
pub mod watch;

pub use blocking::BlockingQuery;
pub use change_streams::ChangeStreams;
pub use client::{Client, agent, catalog, health, kv, session, status};
pub use error::{Error, Rejection};
pub use lock::{Lock, LockError};
pub use request::{Request, Response};
pub use transport::http::address::{Address, Target};
pub use transport::http::config::{Config, TlsConfig};
pub use transport::http::events::{Event, Events};
pub use transport::http::{HttpTransport, ResponseStream};
pub use transport::{Call, RawResponse, Transport};
