//! Staged rollouts: which revision each site should run.
//!
//! All sites get the *stable* revision, except the members of the active rollout. A site becomes a member only while it
//! is online, and only by a Raft write. A site that is offline therefore never gets a revision that is later undone.
//!
//! Members, failures and passed gates are replicated. Timers are not: a new leader restarts the wait time of the
//! current stage, so neither a leader change nor a clock step can shorten the wait.
//!
//! ```text
//! policy.rs      stages and limits, as the operator writes them
//! record.rs      the replicated records
//! targets.rs     the revision of each site
//! operations.rs  start, pause, resume and undo
//! hold.rs        no delivery after a restore, until an operator acts
//! selection.rs   the sites of each stage
//! filling.rs     when a stage adds sites, and when it waits for more
//! parts.rs       the parts of a revision that need a stage of their own
//! health.rs      compares a member's report with its health before the rollout
//! gate.rs        the timers of one stage
//! controller.rs  the leader's state machine
//! ```

mod controller;
mod filling;
mod gate;
mod health;
pub(crate) mod hold;
pub mod operations;
mod parts;
mod policy;
mod record;
mod selection;
mod targets;
#[cfg(test)]
mod tests;

pub use controller::{Controller, Step};
pub use gate::Probe;
pub use hold::{ConfirmEffect, Hold};
pub use parts::Part;
pub use policy::{OnFailure, Policy, PolicyText, Scope, SiteAmount};
pub use record::{Activity, Counts, Member, Phase, Rollout, RolloutHead, Stage};
pub use selection::{SiteFacts, Sites};
pub use targets::Targets;
