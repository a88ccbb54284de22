//! Releases: signed agent binaries and configuration fragments that a hub delivers, but cannot forge.
//!
//! ```text
//! manifest.rs    what a release contains
//! signature.rs   the signed form of a manifest, and the keys that nodes pin
//! record.rs      what a node stores: its confirmed releases, and the releases on trial
//! acceptance.rs  whether a node accepts the assigned releases
//! updater.rs     the agent's rules: when to stage, try, confirm or leave a release
//! action.rs      the inputs and outputs of those rules
//! supervisor.rs  the installed binary's rules: which release to start, and what an exit means
//! turn.rs        lets the servers of a site restart one at a time
//! ```
//!
//! A site has at most one release for each [`Part`]. The signed manifest is delivered as a KV key in the bundle, so
//! plans, rollouts, maintenance windows and permissions treat it like any other key. The files are downloaded
//! separately, by digest.
//!
//! A new release starts on *trial*. It is *proven* once the node has reached the hub while running it. A proven release
//! is *confirmed* once the hub has made the revision stable. Before confirmation, the node can return to its previous
//! release. After confirmation, the node rejects all older releases.

mod acceptance;
mod action;
mod manifest;
mod record;
mod signature;
mod supervisor;
#[cfg(test)]
mod tests;
pub mod transfer;
mod turn;
mod updater;

use serde::{Deserialize, Serialize};

pub use acceptance::{Candidate, NodeFacts, Rejection};
pub use action::{Action, Assignment, HubContact, PROBLEM_PREFIX, StageError, TurnResult, UpdateStatus};
pub use manifest::{Build, Encoding, FILE_BYTES_MAX, Manifest, ManifestError, Package, ReleaseFile};
pub use record::{Compatibility, FailureCause, Record, ReleaseRef, Selection, Trial};
pub use signature::{InvalidReleaseKey, ReleaseKey, SIGNED_RELEASE_BYTES_MAX, SignedRelease};
pub use supervisor::{Exit, Launch, LaunchMode, Supervisor};
pub use turn::{TurnDecision, TurnQueue, end_turn_ops};
pub use updater::{Updater, rolling_restart_timeout_min};

use super::applied::item_id;
use super::desired::ItemKind;
use crate::state::State;

/// The prefix of the keys that hold signed releases.
pub const KEY_PREFIX: &str = "lictor-release/";

/// A part of a node's installation. Releases can replace each of the two parts independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The agent binary and its bundled plugins.
    Agent,
    /// The configuration fragment.
    Config,
}

impl Part {
    /// Both parts.
    pub const ALL: [Part; 2] = [Part::Agent, Part::Config];

    /// The bundle's KV key that holds the release for this part. A release that has both parts is stored under both
    /// keys.
    pub fn key(self) -> &'static str {
        match self {
            Part::Agent => "lictor-release/agent",
            Part::Config => "lictor-release/config",
        }
    }

    /// The name in messages.
    pub fn description(self) -> &'static str {
        match self {
            Part::Agent => "agent binary",
            Part::Config => "configuration fragment",
        }
    }
}

/// One value for each [`Part`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PerPart<T> {
    /// The value for [`Part::Agent`].
    pub agent: T,
    /// The value for [`Part::Config`].
    pub config: T,
}

impl<T> PerPart<T> {
    /// The value for a part.
    pub fn get(&self, part: Part) -> &T {
        match part {
            Part::Agent => &self.agent,
            Part::Config => &self.config,
        }
    }

    fn get_mut(&mut self, part: Part) -> &mut T {
        match part {
            Part::Agent => &mut self.agent,
            Part::Config => &mut self.config,
        }
    }
}

/// The releases that a bundle assigns, each as the unverified text of a [`SignedRelease`].
pub type AssignedReleases = PerPart<Option<String>>;

impl State {
    /// The releases of the applied bundle. Unreadable content becomes an empty string, which nodes report as invalid.
    /// Changes are signaled on [`super::applied::topic`].
    pub fn assigned_releases(&self) -> AssignedReleases {
        let read = |part: Part| {
            let item = self.applied_items(item_id(ItemKind::Key, part.key())).find(|item| item.name == part.key())?;
            let is_bounded = item.content.size <= SIGNED_RELEASE_BYTES_MAX as u64;
            let bytes = is_bounded.then(|| self.blob(&item.content)).flatten();
            Some(bytes.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default())
        };
        PerPart { agent: read(Part::Agent), config: read(Part::Config) }
    }
}
