//! The inputs and outputs of the [`Updater`].

use std::time::Duration;

#[cfg(doc)]
use super::Updater;
use super::{AssignedReleases, Candidate, Record};
use crate::Instant;
use crate::fleet::desired::RevisionId;
use crate::fleet::report::{NodeProgress, Problem, ProblemKind};
use crate::fleet::window::RestartPermission;

/// The name prefix of the problem that a node reports about its assigned releases.
pub const PROBLEM_PREFIX: &str = "lictor:release-";

/// The releases of the bundle that the node's servers have applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The applied revision.
    pub revision: RevisionId,
    /// How long a new release may hang or fail to reach the hub.
    pub timeout: Duration,
    /// The releases.
    pub releases: AssignedReleases,
}

/// What the agent must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Wait until this time, or until the assignment changes.
    Wait(Option<Instant>),
    /// Download, install and check the files. Then call [`Updater::record_staging`], unless the assignment has changed.
    Stage(Box<Candidate>),
    /// Ask the hub about a revision, through the site's leader. Then call [`Updater::record_test`].
    Test {
        /// The applied revision, or zero if it is unknown.
        revision: RevisionId,
        /// Whether the test also checks that this server can open its own connection to the hub.
        opens_connection: bool,
    },
    /// Try to take this server's turn to restart. Then call [`Updater::record_turn`].
    TakeTurn,
    /// End this server's turn, if it has the turn. Then call [`Updater::record_end_of_turn`].
    EndTurn,
    /// Store the record durably. Then call [`Updater::record_storing`].
    Store(Box<Record>),
    /// Stop the agent without leaving the cluster, and let the supervisor start the agent from the stored record.
    Restart,
}

/// The hub's response to [`Action::Test`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubContact {
    /// Whether the revision is the fleet's stable revision, which a rollout's health gate cannot undo.
    pub is_stable: bool,
    /// Whether this server has opened its own connection to the hub.
    pub has_own_connection: bool,
    /// What the site's maintenance window permits, by the hub's clock.
    pub restarts: RestartPermission,
}

/// Why [`Action::Stage`] has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StageError {
    /// The download was interrupted. The next attempt resumes it.
    #[error("could not be downloaded: {0}")]
    Interrupted(String),
    /// The node lacks disk space, or cannot write its files.
    #[error("could not be installed: {0}")]
    Shortage(String),
    /// The files do not work on this node. The text completes a sentence whose subject is the release.
    #[error("{0}")]
    Unusable(String),
}

/// The result of [`Action::TakeTurn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TurnResult {
    /// This server has the turn.
    Taken,
    /// Another server has the turn, or the site has no leader.
    Busy,
    /// The site would lose its quorum during a restart, because the listed servers are down.
    Unsafe(Vec<String>),
}

/// What a node reports about its releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpdateStatus {
    /// The revision that the status is about.
    pub revision: RevisionId,
    /// Whether the outcome is known: the node has reached the hub while running the assigned releases, or it has a
    /// problem with those releases.
    pub is_settled: bool,
    /// The name and the detail of the problem.
    pub problem: Option<(String, String)>,
}

impl UpdateStatus {
    /// Merges this status into `progress`, which describes how far the node has applied its definitions. If this status
    /// and `progress` are for different revisions, the status is outdated, and the node counts as not settled.
    pub fn add_to(&self, progress: &mut NodeProgress) {
        let is_current = self.revision == progress.revision;
        progress.settled &= is_current && self.is_settled;
        if let Some((name, detail)) = self.problem.clone().filter(|_| is_current) {
            let (kind, node, service) = (ProblemKind::Definition, String::new(), String::new());
            progress.problems.insert(0, Problem { kind, node, service, name, detail });
        }
    }
}
