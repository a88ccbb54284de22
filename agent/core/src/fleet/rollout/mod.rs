//! Staged rollouts: which revision each site should run.
//!
//! All sites get the *stable* revision, except the members of the active rollout. A site becomes a member only while it
//! is online, and only by a Raft write. A site that is offline therefore never gets a revision that is later undone.
//!
//! Members, failures and passed gates are replicated. Timers are not: a new leader restarts the wait time of the
//! current stage, so neither a leader change nor a clock step can shorten the wait.
//!
//! ```text
//! policy.rs          stages and limits, as the operator writes them
//! record.rs          the replicated records
//! targets.rs         the revision of each site
//! operations.rs      start, pause, resume and undo
//! hold.rs            no delivery after a restore, until an operator acts
//! selection.rs       the sites of each stage
//! stage_filler.rs    when a stage adds sites, and when it waits for more
//! revision_parts.rs  the parts of a revision that need a stage of their own
//! health.rs          compares a member's report with its health before the rollout
//! gate.rs            the timers of one stage
//! controller.rs      the leader's state machine
//! ```

mod controller;
mod gate;
mod health;
pub(crate) mod hold;
pub mod operations;
mod policy;
mod record;
mod revision_parts;
mod selection;
mod stage_filler;
mod targets;
#[cfg(test)]
mod tests;

pub use controller::{Controller, ControllerStep};
pub use gate::ReportRequest;
pub use hold::{ConfirmEffect, DeliveryHold};
pub use policy::{CountOrPercent, OnFailure, Policy, PolicyText, StageScope};
pub use record::{Activity, Counts, Phase, Rollout, RolloutHead, RolloutMember, Stage};
pub use revision_parts::RevisionPart;
pub use selection::{SiteFacts, Sites};
pub use targets::TargetRevisions;

// Version 0.7 exposed these through `agent-api`.
#[doc(hidden)]
pub use self::{CountOrPercent as Amount, StageScope as Scope};
