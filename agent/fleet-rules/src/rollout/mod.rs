//! Drives staged rollouts. Their records are in [`agent_fleet_records::rollout`].
//!
//! ```text
//! controller.rs      the leader's state machine
//! gate.rs            the timers of one stage
//! operations.rs      start, pause, resume and undo
//! stage_filler.rs    when a stage adds sites, and when it waits for more
//! health.rs          compares a member's report with its health before the rollout
//! selection.rs       the sites of each stage
//! revision_parts.rs  the parts of a revision that need a stage of their own
//! ```

mod controller;
mod gate;
mod health;
pub mod operations;
#[cfg(test)]
mod restore_tests;
mod revision_parts;
mod selection;
mod stage_filler;
#[cfg(test)]
mod tests;

pub use controller::{Controller, ControllerStep};
pub use gate::ReportRequest;
pub use selection::{SiteFacts, Sites};
