//! The rollout state that an agent saves for each plugin: the last good version and the last rejection.
//!
//! A saved plugin file is stored with its signature, and is verified against the current `plugin_trust` every time it
//! is loaded.

use agent_core::digest::Digest;
use agent_core::signature::{self, PublicKey, Signature, SignatureError};
use serde::{Deserialize, Serialize};

use super::release::{EngineVersion, Platform, Variant};

/// The format version of [`SavedPluginState`].
const FORMAT_VERSION: u32 = 1;

/// How many earlier versions an agent remembers.
const EARLIER_VERSIONS_MAX: usize = 8;

/// Where a plugin file came from. Includes any signature that is needed to authorize loading the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileProvenance {
    /// The file came from the `path` in the `plugin` configuration block.
    Path,
    /// The file came from the directory of bundled plugins. Bundled files are not copied, because they are upgraded
    /// together with the agent.
    Bundled,
    /// The file was published to the servers. Holds the file's signature, if any.
    Published(Option<Signature>),
    /// The file is a precompiled variant from a plugin release that was published to the servers. The file is
    /// compressed.
    Variant(Variant),
}

/// One file of a plugin version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginArtifact {
    /// The digest of the plugin file's contents.
    pub digest: Digest,
    /// Whether the file is precompiled code instead of a component.
    pub is_precompiled: bool,
    /// Where the file came from.
    pub provenance: FileProvenance,
}

/// The settings that decide whether a file may be loaded.
#[derive(Clone, Copy, Debug)]
pub struct TrustSettings<'a> {
    /// The keys in `plugin_trust`.
    pub keys: &'a [PublicKey],
    /// Whether the `plugin` block currently has a `path` setting. If so, a file that was read from a configured path
    /// (`FileProvenance::Path`) needs no signature.
    pub has_path: bool,
}

impl PluginArtifact {
    /// Checks that the trust settings permit loading this file. `version` is the digest of the plugin version that the
    /// file belongs to. On success, returns whether the file may also be loaded as native code.
    ///
    /// # Errors
    /// The file needs a trusted signature and has none.
    pub fn check_trust(&self, version: &Digest, trust: TrustSettings<'_>) -> Result<bool, SignatureError> {
        let has_keys = !trust.keys.is_empty();
        match &self.provenance {
            FileProvenance::Bundled => Ok(true),
            FileProvenance::Path if trust.has_path => Ok(true),
            // The file was trusted because the `plugin` block pointed to it with `path`. That setting has since been
            // removed, so the file now counts as an ordinary unsigned file.
            FileProvenance::Path => signature::check_file_signature(&self.digest, None, trust.keys).map(|()| false),
            FileProvenance::Published(signed) => {
                signature::check_file_signature(&self.digest, signed.as_ref(), trust.keys).map(|()| has_keys)
            }
            FileProvenance::Variant(variant) if variant.digest != self.digest => Err(SignatureError::Forged),
            FileProvenance::Variant(variant) => variant.verify(version, trust.keys).map(|()| true),
        }
    }

    /// Whether the file may run on `platform`. Returns `true` for any precompiled file that is not part of a release,
    /// because only the WebAssembly engine can check whether such a file is compatible.
    pub fn runs_on_platform(&self, platform: &Platform) -> bool {
        match &self.provenance {
            FileProvenance::Variant(variant) => variant.runs_on(platform),
            _ => self.is_precompiled || platform.compiles,
        }
    }

    /// The engine that compiled the file, if it is a variant of a release.
    pub fn engine(&self) -> Option<EngineVersion> {
        match &self.provenance {
            FileProvenance::Variant(variant) => Some(variant.engine),
            _ => None,
        }
    }
}

/// A plugin version, with the agent's local files for that version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedVersion {
    /// The digest that identifies the version. If the files come from a plugin release, this is the digest of the
    /// component that they were compiled from.
    pub digest: Digest,
    /// The file to run, followed by any precompiled files for other versions of the WebAssembly engine.
    pub artifacts: Vec<PluginArtifact>,
}

impl SavedVersion {
    /// The file to run on `platform`. Of several, it is the one for the newest engine.
    pub fn artifact_for(&self, platform: &Platform) -> Option<&PluginArtifact> {
        let usable = self.artifacts.iter().filter(|artifact| artifact.runs_on_platform(platform));
        usable.max_by_key(|artifact| artifact.engine())
    }

    /// Adds the variant for the previous engine from `earlier`, which has the same digest. With it, the plugin still runs
    /// if the agent's upgrade is rolled back while no server is reachable.
    pub fn with_previous_engine_of(mut self, earlier: Option<&SavedVersion>, platform: &Platform) -> SavedVersion {
        let current = self.artifact_for(platform).and_then(PluginArtifact::engine);
        let is_previous =
            |one: &&PluginArtifact| one.engine().is_some() && one.engine() < current && one.runs_on_platform(platform);
        let earlier = earlier.filter(|earlier| earlier.digest == self.digest);
        self.artifacts.extend(earlier.and_then(|earlier| earlier.artifacts.iter().find(is_previous)).cloned());
        self
    }

    /// Whether this is a bundled plugin.
    pub fn is_bundled(&self) -> bool {
        self.artifacts.iter().any(|artifact| artifact.provenance == FileProvenance::Bundled)
    }

    /// Whether the version was downloaded from the servers, instead of being bundled or read from a path.
    pub fn is_from_servers(&self) -> bool {
        let is_published =
            |one: &PluginArtifact| matches!(one.provenance, FileProvenance::Published(_) | FileProvenance::Variant(_));
        self.artifacts.iter().any(is_published)
    }
}

/// A plugin version that was rejected in its trial runs, and the reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRejection {
    /// The rejected version.
    pub version: Digest,
    /// The reason, for operators.
    pub reason: String,
    /// A fingerprint of the plugin block and the agent version. When the fingerprint changes, the rejected version is
    /// tested again.
    pub conditions: Digest,
}

/// The saved state of one plugin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedPluginState {
    format: u32,
    /// Where the plugin is loaded from according to its `plugin` block, such as a path.
    pub origin: String,
    /// The last good version.
    pub active: Option<SavedVersion>,
    /// The version that was rejected last. It is kept as long as the plugin's source (`origin`) still offers that
    /// version.
    pub rejection: Option<VersionRejection>,
    /// Whether the plugin was removed from the servers. The active version then runs only until the agent restarts.
    pub is_removed: bool,
    /// The versions that were active before [`SavedPluginState::active`], newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Digest>,
    /// Version 0.11 has stored only one of them.
    #[serde(default, skip_serializing)]
    previous: Option<Digest>,
}

/// Why a state file cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum SavedStateError {
    /// The file has a format that this version does not read.
    #[error("the file has format {0}, but this version reads format {FORMAT_VERSION}")]
    UnknownFormat(u32),
    /// The file is not the expected JSON.
    #[error("the file is damaged: {0}")]
    Damaged(serde_json::Error),
}

impl SavedPluginState {
    /// The state of a plugin that has never run.
    pub fn new(origin: &str) -> SavedPluginState {
        SavedPluginState {
            format: FORMAT_VERSION,
            origin: origin.to_owned(),
            active: None,
            rejection: None,
            is_removed: false,
            earlier: Vec::new(),
            previous: None,
        }
    }

    /// Decodes a state file.
    ///
    /// # Errors
    /// The file is damaged, or has a newer format.
    pub fn decode(bytes: &[u8]) -> Result<SavedPluginState, SavedStateError> {
        match serde_json::from_slice::<SavedPluginState>(bytes) {
            Ok(mut state) if state.format == FORMAT_VERSION => {
                state.earlier.extend(state.previous.take());
                Ok(state)
            }
            Ok(state) => Err(SavedStateError::UnknownFormat(state.format)),
            Err(error) => Err(SavedStateError::Damaged(error)),
        }
    }

    /// Makes `version` the last good version, and remembers the one that it replaces.
    pub fn activate(&mut self, version: SavedVersion) {
        self.earlier.retain(|earlier| *earlier != version.digest);
        if let Some(replaced) = self.active.replace(version) {
            self.earlier.insert(0, replaced.digest);
        }
        self.earlier.truncate(EARLIER_VERSIONS_MAX);
    }

    /// The content of the state file.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the state has no maps or floats, so it always serializes")
    }

    /// Updates the saved state when the agent starts.
    ///
    /// Returns an empty state if the plugin was removed from the servers, or if its source (`origin`) was changed while
    /// the agent was stopped. Otherwise the active version is kept.
    ///
    /// `conditions` is a hash of the `plugin` block and the agent version. If it has changed since a version was
    /// rejected, the rejection is forgotten, so that the version can be tested again.
    pub fn updated_for_startup(self, origin: &str, conditions: &Digest) -> SavedPluginState {
        match self.origin == origin && !self.is_removed {
            true => self.updated_for_reload(origin, conditions),
            false => SavedPluginState::new(origin),
        }
    }

    /// Updates the saved state after a configuration reload. The active version keeps running, even if the plugin's
    /// source (`origin`) has changed.
    ///
    /// A rejected version may work with a different `plugin` block or agent version. `conditions` is a hash of those
    /// two. If it differs from the hash saved with the rejection, the rejection is forgotten, so the version can be
    /// tested again.
    pub fn updated_for_reload(self, origin: &str, conditions: &Digest) -> SavedPluginState {
        let rejection = self.rejection.filter(|rejection| rejection.conditions == *conditions);
        SavedPluginState { origin: origin.to_owned(), rejection, ..self }
    }
}

#[cfg(test)]
mod tests {
    use agent_core::signature::SigningKey;

    use super::*;
    use crate::plugin::release::EngineVersion;

    #[test]
    fn the_previous_version_in_a_file_of_0_11_stays_among_the_earlier_versions() {
        let [one, two, three] = [b"1", b"2", b"3"].map(|bytes| Digest::of(bytes));
        let stored = serde_json::json!({
            "format": 1, "origin": "published", "active": { "digest": two, "artifacts": [] }, "is_removed": false,
            "previous": one,
        });
        let mut state = SavedPluginState::decode(stored.to_string().as_bytes()).unwrap();
        state.activate(SavedVersion { digest: three, artifacts: Vec::new() });
        assert_eq!(SavedPluginState::decode(&state.encode()).unwrap().earlier, [two, one]);
    }

    #[test]
    fn precompiled_code_needs_a_trusted_signature_or_a_configured_path() {
        let key = SigningKey::from_seed(&[1; 32]).0;
        let other = SigningKey::from_seed(&[2; 32]).0;
        let version = Digest::of(b"component");
        let digest = Digest::of(b"code");
        let engine = EngineVersion { wasmtime: 48, revision: 1 };
        let variant = FileProvenance::Variant(Variant::sign(&version, engine, "portable", b"code", &key));
        let other_code = FileProvenance::Variant(Variant::sign(&version, engine, "portable", b"other", &key));
        let signed = FileProvenance::Published(Some(key.sign(&digest)));
        let ours = [key.public()];
        let theirs = [other.public()];
        let revoked = Err(SignatureError::Unknown(key.public()));
        for (provenance, keys, has_path, expected) in [
            (&variant, &ours[..], false, Ok(true)),
            (&variant, &theirs, false, revoked),
            (&variant, &[], true, revoked),
            (&other_code, &ours, false, Err(SignatureError::Forged)),
            (&signed, &ours, false, Ok(true)),
            (&signed, &theirs, false, revoked),
            (&signed, &[], false, Ok(false)),
            (&FileProvenance::Published(None), &ours, false, Err(SignatureError::Unsigned)),
            (&FileProvenance::Path, &ours, true, Ok(true)),
            (&FileProvenance::Path, &ours, false, Err(SignatureError::Unsigned)),
            (&FileProvenance::Path, &[], false, Ok(false)),
        ] {
            let artifact = PluginArtifact { digest, is_precompiled: true, provenance: provenance.clone() };
            assert_eq!(
                artifact.check_trust(&version, TrustSettings { keys, has_path }),
                expected,
                "{provenance:?} {keys:?}"
            );
        }
    }

    #[test]
    fn saved_plugin_state_is_discarded_at_startup_if_the_plugin_source_changed() {
        let (block, edited) = (Digest::of(b"block"), Digest::of(b"edited block"));
        let state = SavedPluginState {
            active: Some(SavedVersion { digest: Digest::of(b"good"), artifacts: Vec::new() }),
            rejection: Some(VersionRejection {
                version: Digest::of(b"bad"),
                reason: "worse".to_owned(),
                conditions: block,
            }),
            ..SavedPluginState::new("a")
        };
        assert_eq!(SavedPluginState::decode(&state.encode()).unwrap().updated_for_startup("a", &block), state);
        assert_eq!(
            state.clone().updated_for_startup("a", &edited),
            SavedPluginState { rejection: None, ..state.clone() }
        );
        assert_eq!(state.clone().updated_for_startup("b", &edited), SavedPluginState::new("b"));
        assert_eq!(
            state.clone().updated_for_reload("b", &edited).updated_for_startup("b", &edited).active,
            state.active
        );
        assert_eq!(
            SavedPluginState { is_removed: true, ..state }.updated_for_startup("a", &block),
            SavedPluginState::new("a")
        );
    }

    #[test]
    fn a_state_file_with_a_newer_format_is_rejected() {
        let newer = SavedPluginState { format: FORMAT_VERSION + 1, ..SavedPluginState::new("a") };
        assert!(SavedPluginState::decode(&newer.encode()).unwrap_err().to_string().contains("has format 2"));
    }
}
