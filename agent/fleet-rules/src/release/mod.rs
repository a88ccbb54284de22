//! Decides which release a node runs. Manifests and signatures are in [`agent_fleet_records::release`].
//!
//! ```text
//! acceptance.rs    whether a node accepts the assigned releases
//! action.rs        the inputs and outputs of those rules
//! record.rs        what a node stores: its confirmed releases, and the releases on trial
//! restart_lock.rs  lets the servers of a site restart one at a time
//! supervisor.rs    the installed binary's rules: which release to start, and what an exit means
//! updater.rs       the agent's rules: when to stage, try, confirm or leave a release
//! restarts.rs      which nodes may restart while the maintenance window is closed
//! ```

mod acceptance;
mod action;
mod record;
mod restart_lock;
mod restarts;
mod supervisor;
#[cfg(test)]
mod tests;
mod updater;

pub use acceptance::{AcceptedReleases, NodeProperties, Rejection};
pub use action::{
    ConnectionTestResponse, ReleaseAssignment, ReleaseUpdateStatus, RestartLockResult, StagingError, UpdateAction,
};
pub use record::{ReleaseRecord, ReleaseTrial, SupportedDataFormats, UpdateFailureCause};
pub use restart_lock::{RestartCoordinator, RestartDecision, ops_to_free_restart_lock};
pub use restarts::RestartRules;
pub use supervisor::{AgentExit, LaunchMode, LaunchParameters, Supervisor};
pub use updater::{Updater, shortest_rolling_restart_timeout};
