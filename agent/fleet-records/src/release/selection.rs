//! Identifies the releases that a node runs.

use agent_core::digest::Digest;
use agent_core::state::blob::readable_digest;
use semver::Version;
use serde::{Deserialize, Serialize};

use super::{PerReleasePart, ReleaseKey, SignedRelease};

/// A release whose signature this node has verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ReleaseRef {
    /// See [`SignedRelease::id`].
    #[serde(rename = "ID", with = "readable_digest")]
    pub id: Digest,
    /// The name of the release, as shown to operators.
    pub name: String,
    /// The sequence number in the release's manifest.
    pub sequence: u64,
    /// The version of the release's builds.
    pub version: String,
    /// The signing keys that the release's manifest lists.
    pub trusted_keys: Vec<ReleaseKey>,
}

impl ReleaseRef {
    /// Describes a verified release.
    pub fn of(SignedRelease { id, manifest, .. }: &SignedRelease) -> ReleaseRef {
        let name = manifest.name.clone();
        let version = manifest.version.clone();
        ReleaseRef { id: *id, name, sequence: manifest.sequence, version, trusted_keys: manifest.trusted_keys.clone() }
    }

    /// Whether the installed binary has a later version than the release's builds.
    pub fn is_superseded_by(&self, installed_version: &str) -> bool {
        let versions = Version::parse(installed_version).ok().zip(Version::parse(&self.version).ok());
        versions.is_some_and(|(installed, released)| installed.cmp_precedence(&released).is_gt())
    }
}

/// The releases that supply a node's agent binary and its configuration fragment. If `agent` is `None`, the node runs
/// the installed binary. If `config` is `None`, the node uses only its own configuration.
pub type SelectedReleases = PerReleasePart<Option<ReleaseRef>>;

impl SelectedReleases {
    /// The agent release and the configuration release, if they are set.
    pub fn releases(&self) -> impl Iterator<Item = &ReleaseRef> {
        self.agent.iter().chain(&self.config)
    }

    /// The combined name of the selected releases, such as `0.11.1+settings-3`.
    pub fn name(&self) -> Option<String> {
        match (&self.agent, &self.config) {
            (None, None) => None,
            (Some(agent), Some(config)) if agent.id != config.id => Some(format!("{}+{}", agent.name, config.name)),
            (Some(release), _) | (None, Some(release)) => Some(release.name.clone()),
        }
    }

    /// Describes the selection for a message, as "release NAME" or "the installed version".
    pub fn description(&self) -> String {
        self.name().map_or_else(|| "the installed version".to_owned(), |name| format!("release {name}"))
    }
}
