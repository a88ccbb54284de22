//! What a node stores about its releases.
//!
//! The supervisor and the agent both write the record, but the supervisor does so only while no agent runs. The
//! supervisor is the installed binary, which may be years older than the agent. Later versions must therefore add no
//! enum variants, and may add a field only if it is safe for an older supervisor to drop that field.

use std::time::Duration;

use agent_core::level::Level;
use agent_fleet_records::release::{PerReleasePart, ReleaseKey, ReleasePart, ReleaseRef, SelectedReleases};
use serde::{Deserialize, Serialize};

/// The highest feature level and disk format that a version of lictor can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SupportedDataFormats {
    /// The highest feature level that the version supports.
    pub level: Level,
    /// The newest format of the Raft data that the version can read.
    pub disk_format: u8,
}

/// A trial run of a new agent release, configuration release, or both. Until the node confirms them, it can return to
/// its previous releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ReleaseTrial {
    /// The releases that the node runs during the trial.
    pub selection: SelectedReleases,
    /// The highest disk format and feature level that the node's previous lictor version supports. The agent must not
    /// exceed them until the trial ends, so that the node can still roll back.
    pub compatibility: SupportedDataFormats,
    pub(super) timeout_seconds: u64,
    /// True if this server could connect to the hub directly before the update. It must then be able to do so with the
    /// new release too. Reaching the hub through the site's leader is not enough.
    pub(super) needs_own_connection: bool,
    /// Whether the update has been shown to work: since its last start with these releases, the agent has
    /// rejoined its site and reached the hub.
    pub(super) is_proven: bool,
    /// How many times the supervisor has started the agent during this trial. Reset to zero when the agent reaches the
    /// hub.
    pub(super) starts: u32,
}

impl ReleaseTrial {
    /// How long the agent may hang or fail to reach the hub before the trial fails.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_seconds)
    }

    /// Whether the agent has rejoined its site and reached the hub while running the new releases.
    pub fn has_reached_hub(&self) -> bool {
        self.is_proven
    }
}

/// Why an update failed: because of a defect in the release, or for an unknown reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateFailureCause {
    /// The release could not be executed, crashed or hung.
    Fault,
    /// The cause may be the release, but may also be an outage or a power cut.
    Uncertain,
}

/// Describes a failed update on this node. The node keeps this record until a retry succeeds and is confirmed, or until
/// the hub stops assigning these releases.
///
/// A retry that reaches the hub does not clear the record yet, because the retry can still fail afterward.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ReleaseFailure {
    pub selection: SelectedReleases,
    pub reason: String,
    /// The number of failed attempts.
    pub attempts: u32,
    /// How many of the failed attempts were the release's own fault ([`UpdateFailureCause::Fault`]).
    pub faults: u32,
    /// The fleet revision at the time of the last attempt. `attempts` and `faults` are reset when the revision changes.
    pub revision: Option<u64>,
}

/// New trusted signing keys, which a confirmed release has supplied. They replace the keys in `fleet.release_keys`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SigningKeyRotation {
    /// The keys that `fleet.release_keys` listed at the time of the rotation. If an operator changes that setting, the
    /// node ignores this rotation.
    replaced: Vec<ReleaseKey>,
    keys: Vec<ReleaseKey>,
    sequence: u64,
}

/// The release state that a node stores: its confirmed releases, its current trial and its latest failure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseRecord {
    /// The releases that the node last confirmed as good. One supplies the agent binary, and one supplies the
    /// configuration.
    pub confirmed: SelectedReleases,
    /// The trial in progress, if any. During a trial, the node runs the trial's releases instead of `confirmed`.
    pub trial: Option<ReleaseTrial>,
    pub(super) failure: Option<ReleaseFailure>,
    /// The highest sequence numbers that the node has confirmed: one for the agent binary, and one for the
    /// configuration.
    pub(super) sequences: PerReleasePart<u64>,
    rotation: Option<SigningKeyRotation>,
}

impl ReleaseRecord {
    /// Whether the node has neither a confirmed release nor a release on trial. It then runs the installed binary with
    /// its own configuration.
    pub fn has_no_releases(&self) -> bool {
        self.trial.is_none() && self.confirmed == SelectedReleases::default()
    }

    /// The keys that may sign releases. These are the `configured` keys from `fleet.release_keys`, unless a confirmed
    /// release has replaced them.
    pub fn trusted_keys<'a>(&'a self, configured: &'a [ReleaseKey]) -> &'a [ReleaseKey] {
        self.active_key_rotation(configured).map_or(configured, |rotation| &rotation.keys)
    }

    fn active_key_rotation(&self, configured: &[ReleaseKey]) -> Option<&SigningKeyRotation> {
        self.rotation.as_ref().filter(|rotation| rotation.replaced == configured)
    }

    /// Describes the last failed update, unless the node is trying an update now.
    pub fn describe_failure(&self) -> Option<String> {
        let failure = self.failure.as_ref().filter(|_| self.trial.is_none())?;
        Some(format!("{} failed: {}", failure.selection.description(), failure.reason))
    }

    /// Ends the trial of unconfirmed releases, if there is one, and records those releases as failed.
    pub fn mark_trial_failed(&mut self, cause: UpdateFailureCause, reason: &str) {
        if let Some(trial) = self.trial.take() {
            self.add_failure(trial.selection, cause, reason);
        }
    }

    pub(super) fn add_failure(&mut self, selection: SelectedReleases, cause: UpdateFailureCause, reason: &str) {
        let earlier = self.failure.take().filter(|failure| failure.selection == selection);
        let (attempts, faults, revision) = earlier.map_or((0, 0, None), |it| (it.attempts, it.faults, it.revision));
        self.failure = Some(ReleaseFailure {
            selection,
            reason: reason.to_owned(),
            attempts: attempts.saturating_add(1),
            faults: faults.saturating_add(u32::from(cause == UpdateFailureCause::Fault)),
            revision,
        });
    }

    /// Accepts the new releases as good, by moving them from `trial` to `confirmed`.
    pub(super) fn confirm_trial(&mut self, configured_keys: &[ReleaseKey]) {
        let Some(ReleaseTrial { selection, .. }) = self.trial.take() else { return };
        for part in ReleasePart::ALL {
            let Some(release) =
                selection.get(part).as_ref().filter(|_| selection.get(part) != self.confirmed.get(part))
            else {
                continue;
            };
            *self.sequences.get_mut(part) = release.sequence;
            let is_newest =
                self.active_key_rotation(configured_keys).is_none_or(|last| last.sequence < release.sequence);
            if is_newest && !release.trusted_keys.is_empty() {
                let replaced = configured_keys.to_vec();
                let keys = release.trusted_keys.clone();
                self.rotation = Some(SigningKeyRotation { replaced, keys, sequence: release.sequence });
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
