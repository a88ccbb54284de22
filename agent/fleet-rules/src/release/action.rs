//! The inputs and outputs of the [`Updater`].

use std::time::Duration;

use agent_fleet_records::applied::NodeDefinitions;
use agent_fleet_records::applied::upcoming::UpcomingReleases;

#[cfg(doc)]
use super::Updater;
use agent_core::Instant;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::release::AssignedReleases;
use agent_fleet_records::window::RestartPermission;
use agent_monitor_rules::node_status::NodeApplyProgress;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};

use super::{AcceptedReleases, ReleaseRecord};

/// The releases that this node should run, according to the bundle that its site has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReleaseAssignment {
    /// The revision that assigns the releases.
    pub revision: RevisionId,
    /// The applied revision, if the site has taken nothing but the releases from `revision`.
    pub ahead_of: Option<RevisionId>,
    /// How long an agent that runs a new release may hang or fail to reach the hub before the release counts as failed.
    pub timeout: Duration,
    /// The agent release and the configuration release in the bundle.
    pub releases: AssignedReleases,
    /// The releases to download ahead of the maintenance window.
    pub announced: AssignedReleases,
}

impl ReleaseAssignment {
    /// Combines the releases of the applied bundle with those of a bundle that the site has not applied yet.
    pub fn new(applied: &NodeDefinitions, upcoming: Option<UpcomingReleases<String>>) -> ReleaseAssignment {
        match upcoming.unwrap_or_default() {
            UpcomingReleases { due: Some((revision, timeout)), releases } => ReleaseAssignment {
                revision,
                ahead_of: Some(applied.revision),
                timeout: timeout.duration(),
                releases,
                announced: AssignedReleases::default(),
            },
            UpcomingReleases { due: None, releases: announced } => ReleaseAssignment {
                revision: applied.revision,
                ahead_of: None,
                timeout: applied.unconfirmed.unwrap_or_default().duration(),
                releases: applied.releases.clone(),
                announced,
            },
        }
    }
}

/// What the agent must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpdateAction {
    /// Wait until the node's `ReleaseAssignment` changes, or until the given time if there is one.
    Wait(Option<Instant>),
    /// Download, install and check the files of these releases. Then call [`Updater::record_staging_result`], unless
    /// the node's `ReleaseAssignment` has changed in the meantime.
    Stage(Box<AcceptedReleases>),
    /// Test the connection to the hub through the site's leader, and pass the result to
    /// [`Updater::record_connection_test`]. The hub's response also says whether `revision` is the fleet's stable
    /// revision.
    TestConnection {
        /// The applied revision, or zero if it is unknown.
        revision: RevisionId,
        /// Whether this server should test a direct connection to the hub, in addition to the route through the leader.
        opens_connection: bool,
    },
    /// Try to acquire the restart lock, which lets only one server restart at a time. Then call
    /// [`Updater::record_lock_result`].
    AcquireRestartLock,
    /// Free the restart lock if this server holds it, so that another server can restart. Then call
    /// [`Updater::record_unlock_result`].
    FreeRestartLock,
    /// Write the node's release record to disk durably. Then call [`Updater::record_disk_write_result`].
    Store(Box<ReleaseRecord>),
    /// Stop the agent without leaving the cluster. The supervisor then starts the release that the stored
    /// `ReleaseRecord` selects.
    Restart,
}

/// The hub's response to [`UpdateAction::TestConnection`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionTestResponse {
    /// Whether the revision is the fleet's stable revision, which a rollout's health gate cannot undo.
    pub is_stable: bool,
    /// Whether this node has also opened a direct connection to the hub, in addition to reaching it through the site's
    /// leader. Always false for a client agent.
    pub has_own_connection: bool,
    /// Which nodes may restart for a release, according to the site's maintenance window and the hub's clock.
    pub restarts: RestartPermission,
}

/// Why [`UpdateAction::Stage`] has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StagingError {
    /// The download was interrupted. The next attempt resumes it.
    #[error("could not be downloaded: {0}")]
    Interrupted(String),
    /// The node lacks disk space or precompiled plugins, or cannot write its files.
    #[error("could not be installed: {0}")]
    Shortage(String),
    /// The files do not work on this node. The text is the reason, such as "could not be unpacked: ...". Messages put
    /// the release's name in front of it.
    #[error("{0}")]
    Unusable(String),
}

/// The result of [`UpdateAction::AcquireRestartLock`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestartLockResult {
    /// This server has acquired the restart lock, and may restart.
    Acquired,
    /// Another server holds the restart lock, or the site has no leader.
    Busy,
    /// The site would lose its quorum during a restart, because the listed servers are down.
    Unsafe(Vec<String>),
}

/// What a node reports about its releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReleaseUpdateStatus {
    /// The revision that the status is about.
    pub revision: RevisionId,
    /// Whether the update has an outcome: success or a problem. It is a success once the node has reached the hub while
    /// running its assigned releases.
    pub is_settled: bool,
    /// The problem with the update, if any, as `(name, detail)`. These become the fields of a `Problem`.
    pub problem: Option<(String, String)>,
}

impl ReleaseUpdateStatus {
    /// Adds this update status to `progress`, the node's overall progress in applying a revision.
    ///
    /// If `self.revision` differs from `progress.revision`, the status is outdated. This method then only sets
    /// `progress.settled` to false.
    pub fn add_to_progress(&self, progress: &mut NodeApplyProgress) {
        let is_current = self.revision == progress.revision;
        progress.settled &= is_current && self.is_settled;
        if let Some((name, detail)) = self.problem.clone().filter(|_| is_current) {
            let kind = ProblemKind::Definition;
            let node = String::new();
            let service = String::new();
            progress.problems.insert(0, Problem { kind, node, service, name, detail });
        }
    }
}
