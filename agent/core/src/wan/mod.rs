//! The servers of all data centres: who there is, who is linked with whom, and which way leads where.
//!
//! ```text
//! pool.rs       members, kept by foca: who is up, who has failed, who has left
//! dialling.rs   which links this server opens, and when it tries again
//! directory.rs  links, which travel as foca's broadcasts: ways through other servers for those whom we can't reach directly
//! ```
//!
//! A data centre behind a router that lets nobody in is probed by way of a server that it is linked with. So "failed" means that
//! no way leads there.

pub mod dialling;
pub mod directory;
pub mod pool;
#[cfg(test)]
mod simulated_tests;
pub mod target;

pub use dialling::{Dialling, Origin, Outcome, Target};
pub use directory::{Directory, Notice, Way};
pub use pool::{Exchange, Input, Output, Pool, Server};
