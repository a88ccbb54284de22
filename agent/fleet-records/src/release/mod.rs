//! Releases: signed agent binaries and configuration fragments that a hub delivers, but cannot forge.
//!
//! ```text
//! manifest.rs      what a release contains
//! selection.rs     the releases that a node runs
//! signature.rs     the signed form of a manifest, and the keys that nodes pin
//! ```
//!
//! A site has at most one release for each [`ReleasePart`]. The signed manifest is delivered as a KV key in the bundle,
//! so plans, rollouts, maintenance windows and permissions treat it like any other key. The files are downloaded
//! separately, by digest.
//!
//! A new release starts on *trial*. It is *proven* once the node has reached the hub while running it. A proven release
//! is *confirmed* once the hub has made the revision stable. Before confirmation, the node can return to its previous
//! release. After confirmation, the node rejects all older releases.

mod manifest;
mod selection;
mod signature;
pub mod transfer;

use serde::{Deserialize, Serialize};

use crate::applied::AppliedRecords;

pub use manifest::{Encoding, FILE_BYTES_MAX, Manifest, ManifestError, Package, PlatformBuild, ReleaseFile};
pub use selection::{ReleaseRef, SelectedReleases};
pub use signature::{InvalidReleaseKey, ReleaseKey, SIGNED_RELEASE_BYTES_MAX, SignedRelease};

use agent_core::state::State;

use super::applied::item_id;
use super::desired::ItemKind;

/// The prefix of the keys that hold signed releases.
pub const KEY_PREFIX: &str = "lictor-release/";

/// When a node reports a problem with its assigned releases, the problem's name starts with this prefix.
pub const RELEASE_PROBLEM_NAME_PREFIX: &str = "lictor:release-";

/// What a release can replace on a node: the agent binary or the configuration fragment. The two are updated
/// independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReleasePart {
    /// The agent binary and its bundled plugins.
    Agent,
    /// A fragment of agent configuration, which the node loads in addition to its own configuration.
    Config,
}

impl ReleasePart {
    /// The agent part and the configuration part.
    pub const ALL: [ReleasePart; 2] = [ReleasePart::Agent, ReleasePart::Config];

    /// The KV key under which a bundle holds the signed release for this part. A release with both an agent binary and
    /// a configuration fragment is stored under both keys.
    pub fn key(self) -> &'static str {
        match self {
            ReleasePart::Agent => "lictor-release/agent",
            ReleasePart::Config => "lictor-release/config",
        }
    }

    /// The name of this part in messages for operators.
    pub fn description(self) -> &'static str {
        match self {
            ReleasePart::Agent => "agent binary",
            ReleasePart::Config => "configuration fragment",
        }
    }
}

/// One value for each [`ReleasePart`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PerReleasePart<T> {
    /// The value for [`ReleasePart::Agent`].
    pub agent: T,
    /// The value for [`ReleasePart::Config`].
    pub config: T,
}

impl<T> PerReleasePart<T> {
    /// Returns the `agent` or the `config` value, depending on `part`.
    pub fn get(&self, part: ReleasePart) -> &T {
        match part {
            ReleasePart::Agent => &self.agent,
            ReleasePart::Config => &self.config,
        }
    }

    /// The value for `part`.
    pub fn get_mut(&mut self, part: ReleasePart) -> &mut T {
        match part {
            ReleasePart::Agent => &mut self.agent,
            ReleasePart::Config => &mut self.config,
        }
    }
}

/// The releases that a bundle assigns, each as the unverified text of a [`SignedRelease`].
pub type AssignedReleases = PerReleasePart<Option<String>>;

/// Reads the records of releases from the [`State`].
pub trait ReleaseRecords {
    /// The releases that the applied bundle assigns. To watch for changes, subscribe to
    /// [`super::applied::applied_bundle_topic`].
    fn assigned_releases(&self) -> AssignedReleases;
}

impl ReleaseRecords for State {
    fn assigned_releases(&self) -> AssignedReleases {
        let find = |key| self.applied_items(item_id(ItemKind::Key, key)).find(|item| item.name == key);
        let [agent, config] = ReleasePart::ALL.map(|part| Some(find(part.key())?.content));
        PerReleasePart { agent, config }.read(self)
    }
}
