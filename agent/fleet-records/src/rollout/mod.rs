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
//! hold.rs            no delivery after a restore, until an operator acts
//! ```

pub(crate) mod hold;
mod policy;
mod record;
mod targets;

pub use hold::{ConfirmEffect, DeliveryHold, HoldRecord, end_hold_op};
pub use policy::{CountOrPercent, OnFailure, Policy, PolicyText, StageScope};
pub use record::{
    Activity, Counts, HealthBaseline, MemberBatch, Phase, RevisionPart, Rollout, RolloutHead, RolloutMember,
    RolloutRecords, Stage, put_member_batch_op,
};
pub use targets::TargetRevisions;
