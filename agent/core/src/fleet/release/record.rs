//! What a node stores about its releases.
//!
//! The supervisor and the agent both write the record, but the supervisor does so only while no agent runs. The
//! supervisor is the installed binary, which may be years older than the agent. Later versions must therefore add no
//! enum variants, and may add a field only if it is safe for an older supervisor to drop that field.

use std::time::Duration;

use semver::Version;
use serde::{Deserialize, Serialize};

use super::{Part, PerPart, ReleaseKey, SignedRelease};
use crate::digest::Digest;
use crate::fleet::blob::readable_digest;
use crate::level::Level;

/// A release whose signature this node has verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ReleaseRef {
    /// See [`SignedRelease::id`].
    #[serde(rename = "ID", with = "readable_digest")]
    pub id: Digest,
    /// The name for operators.
    pub name: String,
    sequence: u64,
    version: String,
    trusted_keys: Vec<ReleaseKey>,
}

impl ReleaseRef {
    pub(super) fn of(SignedRelease { id, manifest, .. }: &SignedRelease) -> ReleaseRef {
        let (name, version) = (manifest.name.clone(), manifest.version.clone());
        ReleaseRef { id: *id, name, sequence: manifest.sequence, version, trusted_keys: manifest.trusted_keys.clone() }
    }

    /// Whether the installed binary has a later version than the release's builds.
    pub(super) fn is_superseded_by(&self, installed_version: &str) -> bool {
        let versions = Version::parse(installed_version).ok().zip(Version::parse(&self.version).ok());
        versions.is_some_and(|(installed, released)| installed.cmp_precedence(&released).is_gt())
    }
}

/// The release for each part. `None` selects the installed binary for the agent part, and no fragment for the
/// configuration part.
pub type Selection = PerPart<Option<ReleaseRef>>;

impl Selection {
    /// The releases of both parts.
    pub fn releases(&self) -> impl Iterator<Item = &ReleaseRef> {
        self.agent.iter().chain(&self.config)
    }

    /// The names of the releases, such as `0.8.1+settings-3`.
    pub fn name(&self) -> Option<String> {
        match (&self.agent, &self.config) {
            (None, None) => None,
            (Some(agent), Some(config)) if agent.id != config.id => Some(format!("{}+{}", agent.name, config.name)),
            (Some(release), _) | (None, Some(release)) => Some(release.name.clone()),
        }
    }

    /// Names the releases in a message.
    pub fn title(&self) -> String {
        self.name().map_or_else(|| "the installed version".to_owned(), |name| format!("release {name}"))
    }
}

/// The newest data that a version of lictor can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Compatibility {
    /// The highest feature level.
    pub level: Level,
    /// The newest format of the Raft data.
    pub disk_format: u8,
}

/// Releases that the node runs, but has not confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Trial {
    /// The releases.
    pub selection: Selection,
    /// The newest data that the confirmed version can read. During the trial, the agent must not write data in a newer
    /// format or at a higher feature level.
    pub compatibility: Compatibility,
    pub(super) timeout_seconds: u64,
    /// Whether this server could open its own connection to the hub before the trial. If so, the server must also be
    /// able to open one during the trial.
    pub(super) needs_own_connection: bool,
    /// Whether the agent has rejoined its site and reached the hub with these releases.
    pub(super) is_proven: bool,
    /// How often the supervisor has started the releases since they last reached the hub.
    pub(super) starts: u32,
}

impl Trial {
    /// How long the releases may hang or fail to reach the hub.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_seconds)
    }

    /// Whether the agent has rejoined its site and reached the hub with these releases.
    pub fn is_proven(&self) -> bool {
        self.is_proven
    }
}

/// How certain it is that a release has caused a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// The release could not be executed, crashed or hung.
    Fault,
    /// The failure may instead have been caused by an outage or a power cut.
    Uncertain,
}

/// Releases that have failed on this node. The entry is kept until the releases are confirmed or are no longer
/// assigned. Reaching the hub does not clear the entry, because releases can still fail afterward.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Failure {
    pub selection: Selection,
    pub reason: String,
    /// The number of failed attempts.
    pub attempts: u32,
    /// How many of the attempts ended with [`FailureCause::Fault`].
    pub faults: u32,
    /// The revision of the last attempt. The counts are reset when the revision changes.
    pub revision: Option<u64>,
}

/// The release keys from a confirmed release, which replace the configured release keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Rotation {
    /// The value of `fleet.release_keys` at the time of the rotation. The rotation is void once the node's own
    /// configuration has different keys.
    replaced: Vec<ReleaseKey>,
    keys: Vec<ReleaseKey>,
    sequence: u64,
}

/// The releases of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Record {
    /// The last good releases.
    pub confirmed: Selection,
    /// The releases that the node runs instead of the confirmed releases, if any.
    pub trial: Option<Trial>,
    pub(super) failure: Option<Failure>,
    /// The highest sequence number that the node has confirmed for each part.
    pub(super) sequences: PerPart<u64>,
    rotation: Option<Rotation>,
}

impl Record {
    /// Whether the node runs only the installed binary and its own configuration.
    pub fn is_unused(&self) -> bool {
        self.trial.is_none() && self.confirmed == Selection::default()
    }

    /// The keys that may sign releases, given the keys in `fleet.release_keys`.
    pub fn trusted_keys<'a>(&'a self, configured: &'a [ReleaseKey]) -> &'a [ReleaseKey] {
        self.rotation_of(configured).map_or(configured, |rotation| &rotation.keys)
    }

    fn rotation_of(&self, configured: &[ReleaseKey]) -> Option<&Rotation> {
        self.rotation.as_ref().filter(|rotation| rotation.replaced == configured)
    }

    /// Ends the trial, if there is one, as a failure.
    pub fn fail_trial(&mut self, cause: FailureCause, reason: &str) {
        if let Some(trial) = self.trial.take() {
            self.add_failure(trial.selection, cause, reason);
        }
    }

    pub(super) fn add_failure(&mut self, selection: Selection, cause: FailureCause, reason: &str) {
        let earlier = self.failure.take().filter(|failure| failure.selection == selection);
        let (attempts, faults, revision) = earlier.map_or((0, 0, None), |it| (it.attempts, it.faults, it.revision));
        self.failure = Some(Failure {
            selection,
            reason: reason.to_owned(),
            attempts: attempts.saturating_add(1),
            faults: faults.saturating_add(u32::from(cause == FailureCause::Fault)),
            revision,
        });
    }

    /// Makes the releases on trial the last good ones.
    pub(super) fn confirm_trial(&mut self, configured_keys: &[ReleaseKey]) {
        let Some(Trial { selection, .. }) = self.trial.take() else { return };
        for part in Part::ALL {
            let Some(release) =
                selection.get(part).as_ref().filter(|_| selection.get(part) != self.confirmed.get(part))
            else {
                continue;
            };
            *self.sequences.get_mut(part) = release.sequence;
            let is_newest = self.rotation_of(configured_keys).is_none_or(|last| last.sequence < release.sequence);
            if is_newest && !release.trusted_keys.is_empty() {
                let (replaced, keys) = (configured_keys.to_vec(), release.trusted_keys.clone());
                self.rotation = Some(Rotation { replaced, keys, sequence: release.sequence });
            }
        }
        (self.confirmed, self.failure) = (selection, None);
    }

    /// Drops the binaries that are older than the installed one.
    pub(super) fn drop_superseded_binaries(&mut self, installed_version: &str) {
        let is_superseded = |release: &ReleaseRef| release.is_superseded_by(installed_version);
        self.confirmed.agent.take_if(|release| is_superseded(release));
        self.trial.take_if(|trial| trial.selection.agent.as_ref().is_some_and(is_superseded));
    }
}
