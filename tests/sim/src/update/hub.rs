//! The model of the hub: the releases of a run, whether each release is flawed or forged, and the revisions that assign
//! the releases.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use agent_core::signature::SigningKey;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::release::{
    AssignedReleases, Manifest, PerReleasePart, PlatformBuild, ReleaseFile, ReleaseKey, ReleasePart, SelectedReleases,
    SignedRelease,
};

use super::{ReleaseFlaw, ReleaseForgery};

pub(super) const SITE: &str = "shop";
pub(super) const PLATFORM: &str = "aarch64-edge";

/// The ID of a hostile hub's own signing key. The operator's keys are numbered from zero.
pub(super) const HOSTILE_HUB_KEY_ID: u8 = u8::MAX;

fn signing_key(number: u8) -> SigningKey {
    SigningKey::from_seed(&[number; 32]).0
}

pub(super) fn public_key(number: u8) -> ReleaseKey {
    ReleaseKey(signing_key(number).public())
}

/// Returns the version string for a minor version number. The simulation also uses that number as the feature level.
pub(super) fn version_text(version: u32) -> String {
    format!("0.{version}.0")
}

pub(super) struct Release {
    text: String,
    pub sequence: u64,
    pub version: u32,
    pub flaw: Option<ReleaseFlaw>,
    pub is_forged: bool,
    /// The number of the signing key that nodes must trust next, if this release rotates the key.
    next_key: Option<u8>,
}

/// The optional IDs of two releases: one for the agent binary, and one for the configuration.
pub(super) type ReleaseIdsByPart = PerReleasePart<Option<Digest>>;

pub(super) fn release_ids(selection: &SelectedReleases) -> ReleaseIdsByPart {
    PerReleasePart {
        agent: selection.agent.as_ref().map(|it| it.id),
        config: selection.config.as_ref().map(|it| it.id),
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Revision {
    pub id: RevisionId,
    pub releases: ReleaseIdsByPart,
}

#[derive(Default)]
pub(super) struct Hub {
    pub releases: BTreeMap<Digest, Release>,
    /// The revision that the site should run.
    pub target: Revision,
    pub stable: Revision,
    /// The releases of the earlier stable revisions.
    formerly_stable: Vec<ReleaseIdsByPart>,
    last_revision: RevisionId,
    /// The number that identifies the operator's current signing key.
    key: u8,
}

impl Hub {
    pub fn publish(&mut self, releases: ReleaseIdsByPart, is_stable: bool) {
        self.last_revision += 1;
        self.target = Revision { id: self.last_revision, releases };
        if is_stable {
            self.formerly_stable.push(std::mem::replace(&mut self.stable, self.target.clone()).releases);
        }
    }

    pub fn is_target_stable(&self) -> bool {
        self.target == self.stable
    }

    pub fn has_been_stable(&self, part: ReleasePart, id: Digest) -> bool {
        self.formerly_stable.iter().chain([&self.stable.releases]).any(|releases| *releases.get(part) == Some(id))
    }

    /// Returns the version that a node's package manager would install now. It is newer than every release so far, and
    /// older than the next release that `create_release` will create.
    pub fn next_package_version(&self) -> u32 {
        10 * self.releases.len() as u32 + 5
    }

    /// Creates and signs a release that contains `parts` (the agent, the configuration or both).
    ///
    /// Returns the release IDs for the next revision. The new release provides `parts`. A part that it does not contain
    /// still comes from the stable revision.
    pub fn create_release(
        &mut self,
        parts: &[ReleasePart],
        flaw: Option<ReleaseFlaw>,
        rotates_key: bool,
    ) -> ReleaseIdsByPart {
        let next_key = rotates_key.then_some(self.key + 1);
        let manifest =
            Manifest { trusted_keys: next_key.map(public_key).into_iter().collect(), ..self.manifest(parts) };
        let text = SignedRelease::sign(&manifest, &[signing_key(self.key)]).expect("a valid manifest");
        self.add_release(text, |release| Release { flaw, next_key, ..release })
    }

    /// Creates a forged release, which nodes must reject. `forgery` specifies what is wrong with it. `confirmed` is a
    /// release sequence number that all nodes have already confirmed.
    ///
    /// Two forgeries are not always possible: `ReleaseForgery::Replayed` needs a confirmed release, and
    /// `ReleaseForgery::RotatedKey` needs an earlier key rotation. An impossible forgery is replaced by
    /// `ReleaseForgery::WrongKey`.
    pub fn forge_release(&mut self, part: ReleasePart, forgery: ReleaseForgery, confirmed: u64) -> ReleaseIdsByPart {
        let mut manifest = self.manifest(&[part]);
        let mut keys = vec![self.key];
        match forgery {
            ReleaseForgery::Altered => {}
            ReleaseForgery::Unsigned => keys.clear(),
            ReleaseForgery::OtherSite => manifest.sites = vec!["depot-*".to_owned()],
            ReleaseForgery::Replayed if confirmed > 0 => manifest.sequence = confirmed - 1,
            ReleaseForgery::RotatedKey if self.key > 0 => keys = vec![self.key - 1],
            ReleaseForgery::WrongKey | ReleaseForgery::Replayed | ReleaseForgery::RotatedKey => {
                keys = vec![HOSTILE_HUB_KEY_ID]
            }
        }
        let keys: Vec<SigningKey> = keys.into_iter().map(signing_key).collect();
        let text = SignedRelease::sign(&manifest, &keys).expect("a valid manifest");
        let text = if forgery == ReleaseForgery::Altered { text.replace(&manifest.name, "altered") } else { text };
        self.add_release(text, |release| Release { is_forged: true, ..release })
    }

    /// Switches the operator to the new signing key, if the stable release introduces one. Call this after all nodes
    /// have confirmed that release.
    pub fn switch_to_rotated_signing_key(&mut self) {
        let next_key = self.stable.releases.config.and_then(|id| self.releases[&id].next_key);
        self.key = self.key.max(next_key.unwrap_or(0));
    }

    pub fn signed_releases(&self, releases: &ReleaseIdsByPart) -> AssignedReleases {
        let text = |id: Option<Digest>| id.map(|id| self.releases[&id].text.clone());
        PerReleasePart { agent: text(releases.agent), config: text(releases.config) }
    }

    pub fn flaw_of(&self, selection: &SelectedReleases) -> Option<ReleaseFlaw> {
        selection.releases().find_map(|release| self.releases[&release.id].flaw)
    }

    fn manifest(&self, parts: &[ReleasePart]) -> Manifest {
        let version = self.next_package_version() + 5;
        let file = ReleaseFile { content: BlobRef::of(b"content"), packages: Vec::new() };
        let build =
            (PLATFORM.to_owned(), PlatformBuild { engine: None, binary: file.clone(), plugins: BTreeMap::new() });
        Manifest {
            name: format!("release-{version}"),
            sequence: version.into(),
            version: version_text(version),
            builds: parts.contains(&ReleasePart::Agent).then_some(build).into_iter().collect(),
            config: parts.contains(&ReleasePart::Config).then_some(file),
            ..Manifest::default()
        }
    }

    fn add_release(&mut self, text: String, describe: impl FnOnce(Release) -> Release) -> ReleaseIdsByPart {
        let SignedRelease { id, manifest, .. } = SignedRelease::parse(&text).expect("a valid release");
        let sequence = manifest.sequence;
        let version = self.next_package_version() + 5;
        let release = Release { text, sequence, version, flaw: None, is_forged: false, next_key: None };
        self.releases.insert(id, describe(release));
        let assigned = |part| manifest.has(part).then_some(id).or(*self.stable.releases.get(part));
        PerReleasePart { agent: assigned(ReleasePart::Agent), config: assigned(ReleasePart::Config) }
    }
}
