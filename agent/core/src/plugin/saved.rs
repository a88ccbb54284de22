//! The rollout state that an agent saves for each plugin: the last good version and the last rejection.
//!
//! A saved plugin file is stored with its signature, and is verified against the current `plugin_trust` every time it
//! is loaded.

use serde::{Deserialize, Serialize};

use super::release::{Platform, Variant};
use super::signature::{self, PublicKey, Signature, SignatureError};
use crate::digest::Digest;

/// The format version of [`SavedState`].
const FORMAT: u32 = 1;

/// Where a plugin file came from. Includes any signature that is needed to authorize loading the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Provenance {
    /// The file came from the `path` in the `plugin` configuration block.
    Path,
    /// The file came from the directory of bundled plugins. Bundled files are not copied, because they are upgraded
    /// together with the agent.
    Bundled,
    /// The file was published to the servers. Holds the file's signature, if any.
    Published(Option<Signature>),
    /// A variant from the release of a published component. The file is compressed.
    Variant(Variant),
}

/// One file of a plugin version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Artifact {
    /// The digest of the file.
    pub digest: Digest,
    /// Whether the file is precompiled code instead of a component.
    pub is_precompiled: bool,
    /// Where the file came from.
    pub provenance: Provenance,
}

/// The settings that decide whether a file may be loaded.
#[derive(Clone, Copy, Debug)]
pub struct Trust<'a> {
    /// The keys in `plugin_trust`.
    pub keys: &'a [PublicKey],
    /// Whether the plugin block has a `path`.
    pub has_path: bool,
}

impl Artifact {
    /// Checks that the trust settings permit loading this file, which belongs to `version`. On success, returns whether
    /// the file may also be loaded as native code.
    ///
    /// # Errors
    /// The file needs a trusted signature and has none.
    pub fn authorize(&self, version: &Digest, trust: Trust<'_>) -> Result<bool, SignatureError> {
        let has_keys = !trust.keys.is_empty();
        match &self.provenance {
            Provenance::Bundled => Ok(true),
            Provenance::Path if trust.has_path => Ok(true),
            // The plugin block no longer has a `path`, so the file counts as unsigned.
            Provenance::Path => signature::check(&self.digest, None, trust.keys).map(|()| false),
            Provenance::Published(signed) => {
                signature::check(&self.digest, signed.as_ref(), trust.keys).map(|()| has_keys)
            }
            Provenance::Variant(variant) if variant.digest != self.digest => Err(SignatureError::Forged),
            Provenance::Variant(variant) => variant.verify(version, trust.keys).map(|()| true),
        }
    }

    /// Whether the file may run on `platform`. Returns `true` for any precompiled file that is not part of a release,
    /// because only the WebAssembly engine can check whether such a file is compatible.
    pub fn runs_on_platform(&self, platform: &Platform) -> bool {
        match &self.provenance {
            Provenance::Variant(variant) => variant.runs_on(platform),
            _ => self.is_precompiled || platform.compiles,
        }
    }
}

/// A plugin version, with the agent's local files for that version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Identifies the version. For a release, this is the digest of the component.
    pub digest: Digest,
    /// The file to run, followed by variants for newer engines.
    pub artifacts: Vec<Artifact>,
}

impl Version {
    /// Whether this is a bundled plugin.
    pub fn is_bundled(&self) -> bool {
        self.artifacts.iter().any(|artifact| artifact.provenance == Provenance::Bundled)
    }

    /// Whether the version came from the servers.
    pub fn is_published(&self) -> bool {
        let is_published = |one: &Artifact| matches!(one.provenance, Provenance::Published(_) | Provenance::Variant(_));
        self.artifacts.iter().any(is_published)
    }
}

/// A version that failed its trials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejection {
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
pub struct SavedState {
    format: u32,
    /// The source that the plugin block names, such as its path.
    pub origin: String,
    /// The last good version.
    pub active: Option<Version>,
    /// The last rejection. It is kept while the source still offers the rejected version.
    pub rejection: Option<Rejection>,
    /// Whether the plugin was removed from the servers. The active version then runs only until the agent restarts.
    pub is_removed: bool,
    /// The version that was active before [`SavedState::active`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Digest>,
}

/// Why a state file cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum SavedStateError {
    /// The file has a format that this version does not read.
    #[error("the file has format {0}, but this version reads format {FORMAT}")]
    UnknownFormat(u32),
    /// The file is not the expected JSON.
    #[error("the file is damaged: {0}")]
    Damaged(serde_json::Error),
}

impl SavedState {
    /// The state of a plugin that has never run.
    pub fn new(origin: &str) -> SavedState {
        SavedState {
            format: FORMAT,
            origin: origin.to_owned(),
            active: None,
            rejection: None,
            is_removed: false,
            previous: None,
        }
    }

    /// Decodes a state file.
    ///
    /// # Errors
    /// The file is damaged, or has a newer format.
    pub fn decode(bytes: &[u8]) -> Result<SavedState, SavedStateError> {
        match serde_json::from_slice::<SavedState>(bytes) {
            Ok(state) if state.format == FORMAT => Ok(state),
            Ok(state) => Err(SavedStateError::UnknownFormat(state.format)),
            Err(error) => Err(SavedStateError::Damaged(error)),
        }
    }

    /// The content of the state file.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the state has no maps or floats, so it always serializes")
    }

    /// Returns the state that applies when the agent starts. The saved state is discarded if the plugin was removed, or
    /// if the plugin's source was changed while the agent was stopped.
    pub fn adjusted_for_startup(self, origin: &str, conditions: &Digest) -> SavedState {
        match self.origin == origin && !self.is_removed {
            true => self.adjusted_for_reload(origin, conditions),
            false => SavedState::new(origin),
        }
    }

    /// The state that applies after a reload. The active version keeps running, even if the source has changed.
    pub fn adjusted_for_reload(self, origin: &str, conditions: &Digest) -> SavedState {
        let rejection = self.rejection.filter(|rejection| rejection.conditions == *conditions);
        SavedState { origin: origin.to_owned(), rejection, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plugin::release::EngineVersion;
    use crate::plugin::signature::SigningKey;

    #[test]
    fn precompiled_code_is_accepted_only_from_a_configured_path_or_a_currently_trusted_signer() {
        let (key, other) = (SigningKey::from_seed(&[1; 32]).0, SigningKey::from_seed(&[2; 32]).0);
        let (version, digest) = (Digest::of(b"component"), Digest::of(b"code"));
        let engine = EngineVersion { wasmtime: 48, revision: 1 };
        let variant = Provenance::Variant(Variant::sign(&version, engine, "portable", b"code", &key));
        let other_code = Provenance::Variant(Variant::sign(&version, engine, "portable", b"other", &key));
        let signed = Provenance::Published(Some(key.sign(&digest)));
        let (ours, theirs, revoked) = ([key.public()], [other.public()], Err(SignatureError::Unknown(key.public())));
        for (provenance, keys, has_path, expected) in [
            (&variant, &ours[..], false, Ok(true)),
            (&variant, &theirs, false, revoked),
            (&variant, &[], true, revoked),
            (&other_code, &ours, false, Err(SignatureError::Forged)),
            (&signed, &ours, false, Ok(true)),
            (&signed, &theirs, false, revoked),
            (&signed, &[], false, Ok(false)),
            (&Provenance::Published(None), &ours, false, Err(SignatureError::Unsigned)),
            (&Provenance::Path, &ours, true, Ok(true)),
            (&Provenance::Path, &ours, false, Err(SignatureError::Unsigned)),
            (&Provenance::Path, &[], false, Ok(false)),
        ] {
            let artifact = Artifact { digest, is_precompiled: true, provenance: provenance.clone() };
            assert_eq!(artifact.authorize(&version, Trust { keys, has_path }), expected, "{provenance:?} {keys:?}");
        }
    }

    #[test]
    fn stale_saved_state_is_discarded_at_startup_after_a_config_change() {
        let (block, edited) = (Digest::of(b"block"), Digest::of(b"edited block"));
        let state = SavedState {
            active: Some(Version { digest: Digest::of(b"good"), artifacts: Vec::new() }),
            rejection: Some(Rejection { version: Digest::of(b"bad"), reason: "worse".to_owned(), conditions: block }),
            ..SavedState::new("a")
        };
        assert_eq!(SavedState::decode(&state.encode()).unwrap().adjusted_for_startup("a", &block), state);
        assert_eq!(state.clone().adjusted_for_startup("a", &edited), SavedState { rejection: None, ..state.clone() });
        assert_eq!(state.clone().adjusted_for_startup("b", &edited), SavedState::new("b"));
        assert_eq!(
            state.clone().adjusted_for_reload("b", &edited).adjusted_for_startup("b", &edited).active,
            state.active
        );
        assert_eq!(SavedState { is_removed: true, ..state }.adjusted_for_startup("a", &block), SavedState::new("a"));
    }

    #[test]
    fn a_state_file_with_a_newer_format_is_rejected() {
        let newer = SavedState { format: FORMAT + 1, ..SavedState::new("a") };
        assert!(SavedState::decode(&newer.encode()).unwrap_err().to_string().contains("has format 2"));
    }
}
