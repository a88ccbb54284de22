//! The model of the hub: the releases of a run, whether each release is flawed or forged, and the revisions that assign
//! the releases.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use agent_core::fleet::blob::BlobRef;
use agent_core::fleet::desired::RevisionId;
use agent_core::fleet::release::{
    AssignedReleases, Build, Manifest, Part, PerPart, ReleaseFile, ReleaseKey, Selection, SignedRelease,
};
use agent_core::plugin::signature::SigningKey;

use super::{Flaw, Forgery};

pub(super) const SITE: &str = "shop";
pub(super) const PLATFORM: &str = "aarch64-edge";

/// The key number that identifies a hostile hub's own signing key. The operator's keys are numbered from zero.
pub(super) const HOSTILE_HUB_KEY_NUMBER: u8 = u8::MAX;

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
    pub flaw: Option<Flaw>,
    pub is_forged: bool,
    /// The number of the signing key that nodes must trust next, if this release rotates the key.
    next_key: Option<u8>,
}

/// The release ID for each part.
pub(super) type Releases = PerPart<Option<Digest>>;

pub(super) fn ids(selection: &Selection) -> Releases {
    PerPart { agent: selection.agent.as_ref().map(|it| it.id), config: selection.config.as_ref().map(|it| it.id) }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Revision {
    pub id: RevisionId,
    pub releases: Releases,
}

#[derive(Default)]
pub(super) struct Hub {
    pub releases: BTreeMap<Digest, Release>,
    /// The revision that the site should run.
    pub target: Revision,
    pub stable: Revision,
    /// The releases of the earlier stable revisions.
    formerly_stable: Vec<Releases>,
    last_revision: RevisionId,
    /// The number of the key with which the operator signs.
    key: u8,
}

impl Hub {
    pub fn publish(&mut self, releases: Releases, is_stable: bool) {
        self.last_revision += 1;
        self.target = Revision { id: self.last_revision, releases };
        if is_stable {
            self.formerly_stable.push(std::mem::replace(&mut self.stable, self.target.clone()).releases);
        }
    }

    pub fn is_target_stable(&self) -> bool {
        self.target == self.stable
    }

    pub fn has_been_stable(&self, part: Part, id: Digest) -> bool {
        self.formerly_stable.iter().chain([&self.stable.releases]).any(|releases| *releases.get(part) == Some(id))
    }

    /// Returns a version for a package. The version is higher than those of all existing releases, but lower than the
    /// version that the next release will get.
    pub fn package_version(&self) -> u32 {
        10 * self.releases.len() as u32 + 5
    }

    /// Creates and signs a release. Returns the stable releases, with the new release substituted for each part in
    /// `parts`.
    pub fn release(&mut self, parts: &[Part], flaw: Option<Flaw>, rotates_key: bool) -> Releases {
        let next_key = rotates_key.then_some(self.key + 1);
        let manifest =
            Manifest { trusted_keys: next_key.map(public_key).into_iter().collect(), ..self.manifest(parts) };
        let text = SignedRelease::sign(&manifest, &[signing_key(self.key)]).expect("a valid manifest");
        self.add_release(text, |release| Release { flaw, next_key, ..release })
    }

    /// Creates a release that nodes must reject. Assumes that all nodes have confirmed the sequence number `confirmed`.
    /// Some kinds of `forgery` need an older release or a former key. If the required release or key does not exist,
    /// the hub signs with its own key instead.
    pub fn forge(&mut self, part: Part, forgery: Forgery, confirmed: u64) -> Releases {
        let (mut manifest, mut keys) = (self.manifest(&[part]), vec![self.key]);
        match forgery {
            Forgery::Altered => {}
            Forgery::Unsigned => keys.clear(),
            Forgery::OtherSite => manifest.sites = vec!["depot-*".to_owned()],
            Forgery::Replayed if confirmed > 0 => manifest.sequence = confirmed - 1,
            Forgery::RotatedKey if self.key > 0 => keys = vec![self.key - 1],
            Forgery::WrongKey | Forgery::Replayed | Forgery::RotatedKey => keys = vec![HOSTILE_HUB_KEY_NUMBER],
        }
        let keys: Vec<SigningKey> = keys.into_iter().map(signing_key).collect();
        let text = SignedRelease::sign(&manifest, &keys).expect("a valid manifest");
        let text = if forgery == Forgery::Altered { text.replace(&manifest.name, "altered") } else { text };
        self.add_release(text, |release| Release { is_forged: true, ..release })
    }

    /// Makes the operator sign with the new key that the stable release introduces, if any. Call this after all nodes
    /// have confirmed that release.
    pub fn switch_to_confirmed_key(&mut self) {
        let next_key = self.stable.releases.config.and_then(|id| self.releases[&id].next_key);
        self.key = self.key.max(next_key.unwrap_or(0));
    }

    pub fn texts(&self, releases: &Releases) -> AssignedReleases {
        let text = |id: Option<Digest>| id.map(|id| self.releases[&id].text.clone());
        PerPart { agent: text(releases.agent), config: text(releases.config) }
    }

    pub fn flaw_of(&self, selection: &Selection) -> Option<Flaw> {
        selection.releases().find_map(|release| self.releases[&release.id].flaw)
    }

    fn manifest(&self, parts: &[Part]) -> Manifest {
        let version = self.package_version() + 5;
        let file = ReleaseFile { content: BlobRef::of(b"content"), packages: Vec::new() };
        let build = (PLATFORM.to_owned(), Build { binary: file.clone(), plugins: BTreeMap::new() });
        Manifest {
            name: format!("release-{version}"),
            sequence: version.into(),
            version: version_text(version),
            builds: parts.contains(&Part::Agent).then_some(build).into_iter().collect(),
            config: parts.contains(&Part::Config).then_some(file),
            ..Manifest::default()
        }
    }

    fn add_release(&mut self, text: String, describe: impl FnOnce(Release) -> Release) -> Releases {
        let SignedRelease { id, manifest, .. } = SignedRelease::parse(&text).expect("a valid release");
        let (sequence, version) = (manifest.sequence, self.package_version() + 5);
        let release = Release { text, sequence, version, flaw: None, is_forged: false, next_key: None };
        self.releases.insert(id, describe(release));
        let assigned = |part| manifest.has(part).then_some(id).or(*self.stable.releases.get(part));
        PerPart { agent: assigned(Part::Agent), config: assigned(Part::Config) }
    }
}
