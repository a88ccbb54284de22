//! Staged rollouts: which revision each site should run.
//!
//! All sites get the *stable* revision, except the members of the active rollout. A site becomes a member only while it
//! is online, and only by a Raft write. A site that is offline therefore never gets a revision that is later undone.

mod record;
mod targets;

pub use record::{Head, Member, Phase, Rollout};
pub use targets::Targets;
