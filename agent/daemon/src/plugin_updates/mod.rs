//! Keeps plugins up to date: finds new versions, tries them beside the one that serves, and swaps them in.
//!
//! ```text
//!  follow.rs  the loop of one plugin: its source names a version, the rules of `core::plugin::rollout` say what to do
//!  source.rs  where versions come from: a file of this host, or what the servers publish
//!  fetch.rs   gets what is published, by the agent's own API; files.rs keeps it on disk
//!  trial.rs   runs a new version beside the old one, without effect
//! ```

mod follow;
mod source;
mod trial;

pub use follow::{Deps, follow};
