//! The releases of a bundle that the site has not applied.
//!
//! A site may reject a bundle only because it lacks that bundle's release, such as a fragment that permits a command.
//! Its nodes therefore run the releases of a rejected bundle. They also download those of a bundle that waits for its
//! maintenance window. Each node verifies the signatures, so neither needs the bundle's validation.

use std::collections::BTreeSet;

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Index};
use agent_core::state::{Command, State};
use agent_core::watch::Topic;
use serde::{Deserialize, Serialize};

use super::APPLIED_BUNDLE_DOCUMENT_ID;
use super::confirmation::ConfirmationTimeout;
use super::limits::HubPermissions;
use super::plan::{guarded_apply_command, put_applied_record_op};
use crate::applied::AppliedRecords;
use crate::desired::{ItemKind, Items};
use crate::hub::HubRecords;
use crate::release::{AssignedReleases, PerReleasePart, ReleasePart, SIGNED_RELEASE_BYTES_MAX};

const DOCUMENT_ID: &str = "upcoming-releases";

/// The blobs that hold the signed manifests of a bundle.
pub type ReleaseManifests = PerReleasePart<Option<BlobRef>>;

/// Releases ahead of their bundle. `T` is a manifest's blob or its text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UpcomingReleases<T> {
    /// The revision and its timeout, if nodes should run the releases. Otherwise they only download them.
    pub due: Option<(RevisionId, ConfirmationTimeout)>,
    /// The signed manifests.
    pub releases: PerReleasePart<Option<T>>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoredReleases {
    /// The record counts only until another bundle is applied, even by a leader that does not know the record.
    bundle_index: Index,
    upcoming: Option<UpcomingReleases<BlobRef>>,
}

impl ReleaseManifests {
    /// Finds the manifests among a bundle's items.
    pub fn of(items: &Items) -> ReleaseManifests {
        let [agent, config] = ReleasePart::ALL.map(|part| items.get(&(ItemKind::Key, part.key().to_owned())).copied());
        PerReleasePart { agent, config }
    }

    /// The blobs that are present.
    pub fn blobs(&self) -> BTreeSet<BlobRef> {
        self.agent.into_iter().chain(self.config).collect()
    }

    /// Whether the site should take these releases ahead of their bundle.
    pub fn are_new_and_permitted(&self, state: &State, allowed: &HubPermissions) -> bool {
        let is_permitted = |part: ReleasePart| {
            self.get(part).is_none_or(|blob| {
                blob.size <= SIGNED_RELEASE_BYTES_MAX as u64
                    && allowed.require_write_access(ItemKind::Key, part.key()).is_ok()
            })
        };
        !self.blobs().is_empty()
            && *self != ReleaseManifests::of(&state.applied_bundle().items)
            && ReleasePart::ALL.into_iter().all(is_permitted)
    }

    /// Reads the manifests. One that is missing, too large or not UTF-8 becomes an empty string, which nodes report as
    /// an invalid release.
    pub fn read(&self, state: &State) -> AssignedReleases {
        let read = |blob: BlobRef| {
            let bytes = (blob.size <= SIGNED_RELEASE_BYTES_MAX as u64).then(|| state.blob(&blob)).flatten();
            bytes.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default()
        };
        PerReleasePart { agent: self.agent.map(read), config: self.config.map(read) }
    }
}

/// Returns the topic that signals new upcoming releases. A change of the applied bundle ends them.
pub fn upcoming_releases_topic() -> Topic {
    Topic::document(Collection::Applied, DOCUMENT_ID)
}

fn bundle_index(state: &State) -> Index {
    state.document(Collection::Applied, APPLIED_BUNDLE_DOCUMENT_ID).value.map_or(0, |head| head.modify_index)
}

fn load(state: &State) -> Option<UpcomingReleases<BlobRef>> {
    let stored: StoredReleases =
        serde_json::from_str(&state.document(Collection::Applied, DOCUMENT_ID).value?.text).ok()?;
    (stored.bundle_index == bundle_index(state) && !state.has_left_all_hubs()).then_some(stored.upcoming)?
}

pub(super) fn manifest_blobs(state: &State) -> impl Iterator<Item = Digest> + use<> {
    load(state).into_iter().flat_map(|upcoming| upcoming.releases.blobs()).map(|blob| blob.digest)
}

/// Returns the command that stores or removes the upcoming releases, or `None` if they are unchanged.
pub fn command_to_set_upcoming_releases(state: &State, upcoming: Option<UpcomingReleases<BlobRef>>) -> Option<Command> {
    let is_new = upcoming != load(state);
    let op = is_new
        .then(|| put_applied_record_op(DOCUMENT_ID, &StoredReleases { bundle_index: bundle_index(state), upcoming }));
    guarded_apply_command(state, vec![op?])
}

/// Reads the releases that a site is about to get from the [`State`].
pub trait UpcomingRecords {
    /// The releases of a bundle that the site has not applied.
    fn upcoming_releases(&self) -> Option<UpcomingReleases<String>>;

    /// The last index at which the applied bundle or the upcoming releases changed.
    fn upcoming_releases_index(&self) -> Index;
}

impl UpcomingRecords for State {
    fn upcoming_releases(&self) -> Option<UpcomingReleases<String>> {
        load(self).map(|UpcomingReleases { due, releases }| UpcomingReleases { due, releases: releases.read(self) })
    }

    fn upcoming_releases_index(&self) -> Index {
        let stored = self.document(Collection::Applied, DOCUMENT_ID).value;
        self.applied_bundle_index().max(stored.map_or(0, |stored| stored.modify_index))
    }
}
