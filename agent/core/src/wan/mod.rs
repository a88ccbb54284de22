//! WAN federation rules: membership, connections and routes between the servers of all datacenters.
//!
//! ```text
//! pool.rs       membership and failure detection, using foca
//! dialling.rs   which connections this server opens, and when it retries
//! directory.rs  routes through other servers, from connection lists that are broadcast by gossip
//! ```
//!
//! A datacenter behind NAT is probed through a server that it is connected to. A server is therefore marked as failed
//! only if no route reaches it.

pub mod dialling;
pub mod directory;
pub mod pool;
#[cfg(test)]
mod simulated_tests;
pub mod target;

pub use dialling::{DialSchedule, Origin, Outcome, Target};
pub use directory::{Directory, Notice, WanRoute};
pub use pool::{Exchange, Input, Output, Pool, Server};
