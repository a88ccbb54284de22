//! The signed form of a manifest, and the public keys that nodes pin.
//!
//! The signatures cover the manifest's original text, which is never re-encoded. A release can have several signatures,
//! so that nodes accept it before and after a key rotation.

use std::fmt;
use std::str::FromStr;

use agent_core::digest::Digest;
use agent_core::signature::{PublicKey, Signature, SigningKey};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::{Manifest, ManifestError};

/// The maximum size of a [`SignedRelease`] in JSON.
pub const SIGNED_RELEASE_BYTES_MAX: usize = 256 << 10;

/// A domain separator, so that the signature of a plugin is never accepted as the signature of a release.
const SIGNATURE_DOMAIN: &[u8] = b"lictor release signature v1\0";

/// An Ed25519 public key that may sign releases. Its text form is Base64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ReleaseKey(pub PublicKey);

/// The error for a string that is not a valid [`ReleaseKey`]. The message omits the string, which may be a private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a release key must be the public key that `lictor release keygen` prints, which is 32 bytes in Base64")]
pub struct InvalidReleaseKey;

impl FromStr for ReleaseKey {
    type Err = InvalidReleaseKey;

    fn from_str(text: &str) -> Result<ReleaseKey, InvalidReleaseKey> {
        let bytes = STANDARD.decode(text.trim()).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(|bytes| ReleaseKey(PublicKey(bytes))).ok_or(InvalidReleaseKey)
    }
}

impl TryFrom<String> for ReleaseKey {
    type Error = InvalidReleaseKey;

    fn try_from(text: String) -> Result<ReleaseKey, InvalidReleaseKey> {
        text.parse()
    }
}

impl fmt::Display for ReleaseKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0.0))
    }
}

impl From<ReleaseKey> for String {
    fn from(key: ReleaseKey) -> String {
        key.to_string()
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Envelope {
    manifest: String,
    #[serde(default)]
    signatures: Vec<EncodedSignature>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EncodedSignature {
    key: ReleaseKey,
    signature: String,
}

/// A valid manifest with its signatures, which are not verified yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedRelease {
    /// The digest of the manifest's text. It identifies the release, regardless of its signatures.
    pub id: Digest,
    /// The manifest.
    pub manifest: Manifest,
    signatures: Vec<EncodedSignature>,
}

impl SignedRelease {
    /// Validates a manifest, and returns the text of the release, signed with every key.
    ///
    /// # Errors
    /// The manifest is invalid or too large.
    pub fn sign(manifest: &Manifest, keys: &[SigningKey]) -> Result<String, ManifestError> {
        let manifest = serde_json::to_string(manifest).expect("strings and numbers can be serialized");
        let id = Digest::of(manifest.as_bytes());
        let sign = |key: &SigningKey| EncodedSignature {
            key: ReleaseKey(key.public()),
            signature: STANDARD.encode(key.sign_with_prefix(SIGNATURE_DOMAIN, &id).bytes()),
        };
        let envelope = Envelope { manifest, signatures: keys.iter().map(sign).collect() };
        let text = serde_json::to_string(&envelope).expect("strings can be serialized");
        SignedRelease::parse(&text).map(|_| text)
    }

    /// Decodes the text of a release.
    ///
    /// # Errors
    /// The text is malformed, or the manifest is invalid.
    pub fn parse(text: &str) -> Result<SignedRelease, ManifestError> {
        if text.len() > SIGNED_RELEASE_BYTES_MAX {
            return Err(ManifestError::TooLarge);
        }
        let malformed = |error: serde_json::Error| ManifestError::Malformed(error.to_string());
        let Envelope { manifest: signed_text, signatures } = serde_json::from_str(text).map_err(malformed)?;
        let manifest: Manifest = serde_json::from_str(&signed_text).map_err(malformed)?;
        manifest.check()?;
        Ok(SignedRelease { id: Digest::of(signed_text.as_bytes()), manifest, signatures })
    }

    /// The keys that claim to have signed the release.
    pub fn claimed_signers(&self) -> impl Iterator<Item = ReleaseKey> {
        self.signatures.iter().map(|signature| signature.key)
    }

    /// Whether the release has a valid signature of `key`. Only the first signature of each key is verified.
    pub fn is_signed_by(&self, key: &ReleaseKey) -> bool {
        let encoded = self.signatures.iter().find(|signature| signature.key == *key);
        let signature = encoded.and_then(|encoded| Signature::from_base64(&key.to_string(), &encoded.signature));
        signature.is_some_and(|signature| signature.is_valid_with_prefix(SIGNATURE_DOMAIN, &self.id))
    }
}
